"""The trainer's logging and warnings: events go to the logger ``topokit``, and warnings name the user's own line."""

from __future__ import annotations

import inspect
import logging
import sys
import warnings

from tqdm import tqdm

from topokit_trainer.common.notes import Note

# A warning skips the frames of these packages. Decorators and hooks put the last three between the trainer's frames.
SKIPPED_PACKAGES = frozenset({"topokit_trainer", "topokit", "torch", "contextlib"})


class _ProgressBarSafeHandler(logging.Handler):
    """Prints to stderr. Progress bars, such as the Trainer's, are cleared first and redrawn below the line."""

    def emit(self, record: logging.LogRecord) -> None:
        if not _is_printed_by_script(record):
            tqdm.write(self.format(record), file=sys.stderr)


def _is_printed_by_script(record: logging.LogRecord) -> bool:
    """Return whether one of the script's handlers prints the record, as that of ``logging.basicConfig()`` does."""
    handlers = list(logger.handlers)
    if logger.propagate:
        handlers += logging.root.handlers
    # A progress bar may have replaced sys.stderr since the script created its handler.
    terminal = [stream for stream in (sys.stderr, sys.stdout, sys.__stderr__, sys.__stdout__) if stream is not None]
    return any(_stream_of(handler) in terminal for handler in handlers if record.levelno >= handler.level)


def _stream_of(handler: logging.Handler) -> object:
    """Return where a handler of the standard library or of rich writes. Return None for other handlers."""
    if hasattr(handler, "console"):
        return getattr(handler.console, "file", None)
    return getattr(handler, "stream", None)


logger = logging.getLogger("topokit")
if logger.level == logging.NOTSET:  # a script may have configured the logger before this import
    logger.setLevel(logging.INFO)
if not logger.handlers:
    logger.addHandler(_ProgressBarSafeHandler())


def warn(message: str, category: type[Warning] = RuntimeWarning) -> None:
    """Give a warning at the line that called into topokit."""
    level = 1
    frame = inspect.currentframe()
    while frame is not None:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package not in SKIPPED_PACKAGES:
            break
        frame = frame.f_back
        level += 1
    warnings.warn(message, category, stacklevel=level)


class NoteLogger:
    """Takes the lines of a run that has no ``report``, and logs each distinct note once."""

    def __init__(self) -> None:
        self._logged: set[str] = set()

    def __call__(self, line: str) -> None:
        """Log the line if it is a new note."""
        if isinstance(line, Note) and line not in self._logged:
            self._logged.add(line)
            logger.info(line)
