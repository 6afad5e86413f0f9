"""A rank's error file, in torchrun's format. The launcher reads it to report why the rank failed."""

from __future__ import annotations

import json
import os
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from topokit_trainer.common.ranks.world import CollectiveFailedError

ERROR_FILE_VARIABLE = "TORCHELASTIC_ERROR_FILE"


def write_error_reason(reason: str) -> bool:
    """Write the reason for an error to the file that the launcher reads, and return whether that succeeded."""
    if path := os.environ.get(ERROR_FILE_VARIABLE):
        with suppress(OSError):
            details = {"py_callstack": reason, "timestamp": str(int(time.time()))}
            Path(path).write_text(json.dumps({"message": {"message": reason, "extraInfo": details}}))
            return True
    return False


def read_error_reason(path: Path) -> str:
    """Return the reason in an error file, or an empty string if there is none."""
    with suppress(OSError, ValueError):
        return str(json.loads(path.read_text())["message"]["message"])
    return ""


def install_error_hook() -> None:
    """Install a hook that records the reason when an uncaught exception ends this process."""
    hook = sys.excepthook
    if ERROR_FILE_VARIABLE in os.environ and getattr(hook, "func", None) is not _recording_excepthook:
        sys.excepthook = partial(_recording_excepthook, hook)


def _recording_excepthook(previous_hook: Any, kind: type[BaseException], error: BaseException, trace: Any) -> None:
    # If another rank caused the error, that rank reports it. A reason already in the file is more specific: keep it.
    if not isinstance(error, CollectiveFailedError) and not Path(os.environ[ERROR_FILE_VARIABLE]).exists():
        write_error_reason(f"{kind.__name__}: {error}")
    previous_hook(kind, error, trace)
