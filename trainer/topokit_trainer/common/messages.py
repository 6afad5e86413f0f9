"""How the trainer talks to the user: events go to the logger ``topokit``, and warnings name the user's own line."""

from __future__ import annotations

import inspect
import logging
import sys
import warnings

from tqdm import tqdm

# A warning skips the frames of these packages. Decorators and hooks put the last two between topokit's frames.
NOT_THE_CALLER = frozenset({"topokit_trainer", "torch", "contextlib"})


class _AboveProgressBars(logging.Handler):
    """Prints to stderr. Progress bars, such as the Trainer's, are cleared first and redrawn below the line."""

    def emit(self, record: logging.LogRecord) -> None:
        tqdm.write(self.format(record), file=sys.stderr)


logger = logging.getLogger("topokit")
if logger.level == logging.NOTSET:  # a script may have configured the logger before this import
    logger.setLevel(logging.INFO)
if not logger.handlers:
    logger.addHandler(_AboveProgressBars())
    logger.propagate = False  # a handler of the root logger would print each event again


def warn(message: str) -> None:
    """Give a `RuntimeWarning` at the line that called into topokit."""
    level = 1
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals.get("__name__", "").partition(".")[0] in NOT_THE_CALLER:
        frame = frame.f_back
        level += 1
    warnings.warn(message, RuntimeWarning, stacklevel=level)
