"""Write commands for the shell of this system: ``cmd.exe`` on Windows, and a POSIX shell elsewhere."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Iterable, Mapping

IS_WINDOWS = sys.platform == "win32"
PLAIN_WINDOWS_WORD_PATTERN = re.compile(r"[\w@%+=:,./\\-]+")


def quote(word: str) -> str:
    """Return a word with the quotes that it needs to reach a program unchanged."""
    if not IS_WINDOWS:
        return shlex.quote(word)
    # cmd.exe expands %NAME% even within quotes, but no variable has quotes in its name.
    if word.count("%") > 1:
        return "%".join(_in_double_quotes(part) if part else "" for part in word.split("%"))
    return word if PLAIN_WINDOWS_WORD_PATTERN.fullmatch(word) else _in_double_quotes(word)


def _in_double_quotes(word: str) -> str:
    # Backslashes are escapes only before a quote. A doubled quote, unlike \", does not end the quoting for cmd.exe.
    escaped = re.sub(r'(\\+)(?="|\Z)', r"\1\1", word).replace('"', '""')
    return f'"{escaped}"'


def join(words: Iterable[str]) -> str:
    """Return the command that consists of these words.

    Examples
    --------
    >>> join(["topokit", "analyze", "ring"])
    'topokit analyze ring'
    """
    return " ".join(map(quote, words))


def split(text: str) -> list[str]:
    """Return the words of a command that the user typed. Raise `ValueError` if a quote is not closed."""
    lexer = shlex.shlex(text, posix=True)
    lexer.whitespace_split = True
    lexer.commenters = ""
    if IS_WINDOWS:
        lexer.escape = ""  # backslashes separate folders
    return list(lexer)


def set_variable(name: str, value: str) -> str:
    """Return the command that sets an environment variable for all later commands."""
    if IS_WINDOWS:
        return f'set "{name}={value}"'
    return f"export {name}={quote(value)}"


def with_variables(variables: Mapping[str, str], command: str) -> str:
    """Return a line that runs a command with these environment variables."""
    if IS_WINDOWS:
        return " && ".join([*(set_variable(name, value) for name, value in variables.items()), command])
    return " ".join([*(f"{name}={quote(value)}" for name, value in variables.items()), command])


def continue_lines(lines: Iterable[str]) -> str:
    """Return the lines of one long command, with the sign that continues it after each but the last."""
    separator = " ^\n" if IS_WINDOWS else " \\\n"
    return separator.join(lines)
