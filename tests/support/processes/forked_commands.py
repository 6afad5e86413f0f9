"""Programs in ranks that run already: scripts, and what they say."""

import os
import runpy
import sys
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout
from io import StringIO
from typing import Any


def said_by(function: Callable[..., Any], *arguments: Any) -> tuple[Any, str, str]:
    """Call a function, as a rank; give its result and what it said on both streams."""
    with redirect_stdout(StringIO()) as said, redirect_stderr(StringIO()) as errors:
        result = function(*arguments)
    return result, said.getvalue(), errors.getvalue()


def run_script(script: str, folder: str, *words: str) -> None:
    """Run a script as a program, in a folder."""
    os.chdir(folder)
    sys.argv = [script, *words]
    runpy.run_path(script, run_name="__main__")
