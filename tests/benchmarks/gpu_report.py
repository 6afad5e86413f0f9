"""The text of the report of `bench_gpu`. This module imports only the standard library."""

import getpass
import re
import socket
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def installed_version(package: str) -> str | None:
    try:
        return version(package)
    except PackageNotFoundError:
        return None


def anonymous(text: str) -> str:
    """Remove folders, addresses, and the names of this host and this user from a message."""
    text = re.sub(r"(?<![\w.])/(?:[^/\s'\"]+/)+", ".../", text.replace(f"{ROOT}/", ""))
    text = re.sub(r"\b\d{1,3}(\.\d{1,3}){3}\b|\[[\da-f]*(:[\da-f]*){2,}\]", "ADDRESS", text)
    for name, stand_in in ((socket.gethostname(), "HOST"), (getpass.getuser(), "USER")):
        text = re.sub(rf"\b{re.escape(name)}\b", stand_in, text)
    return text


def last_lines(message: str) -> str:
    """Return the end of an error message or of a traceback, as a block of Markdown."""
    return "\n".join(["```", *anonymous(message).strip().splitlines()[-12:], "```"])


def error_cell(error: Exception) -> str:
    """Return the beginning of an error's message, for a cell of a table."""
    message = " ".join(str(error).replace("|", " ").split())
    return f"FAILED: {type(error).__name__}: {message[:200]}"


def print_row(*cells: object) -> None:
    print(f"| {' | '.join(map(str, cells))} |")


def print_header(*titles: str) -> None:
    print_row(*titles)
    print_row(*["---"] * len(titles))


def against_target(ratio: float, target: float) -> str:
    """Return a ratio of times, and whether it is at most its target."""
    verdict = "met" if ratio <= target else "missed"
    return f"{ratio:.2f} ({verdict})"
