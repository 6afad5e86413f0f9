"""Convert exceptions to an exit status and a short message."""

from __future__ import annotations

import re
from typing import Any

from topokit.errors import CheckError, TopokitError, did_you_mean, how_to_install

BAD_INPUT = 1
BAD_USAGE = 2
CHECK_FAILED = 3
INTERRUPTED = 130
TERMINATED = 143

EXTRA_BY_PACKAGE = {"cvxpy": "sdp", "matplotlib": "plot", "numba": "train", "sklearn": "train", "torch": "train"}
COMMAND_SUGGESTIONS = {  # tasks that sound like commands
    **dict.fromkeys(("gap", "spectral-gap", "check", "prove", "verify"), "analyze"),
    **dict.fromkeys(("spectra", "spectrum"), "plot --spectra"),
    **dict.fromkeys(("rank", "recommend"), "design"),
    "learn": "design --learn",
    "weights": "design --weights",
    "teleportation": "active-nodes",
    "help": "--help",
}
EXACT_FLAG_HINTS = {  # what each command offers instead of --exact
    "design": "omit it: the ranking has a column 'exact', and --learn --period auto searches for an exact schedule",
    "analyze": "did you mean '--require exact'?",
}
# Replacements that make pydantic's messages about option values read like ours.
MESSAGE_REPLACEMENTS = {
    "Value error, ": "",
    "Input should be a valid integer.*": "expected a whole number, such as 16",
    "(?<='--time-limit': )Input should be a valid number.*": "expected seconds as a number without a unit, such as 60",
    "Input should be a valid number.*": "expected a number without a unit",
    "Input should be greater than or equal to": "expected at least",
    "Input should be less than or equal to": "expected at most",
}


class InterruptedWithResultError(Exception):
    """Ctrl-C ended a search, whose best result so far has been shown and saved."""


def explain_error(error: BaseException) -> tuple[int, str] | None:
    """Return the exit status and message for an error that the user can fix, or None for a bug."""
    if isinstance(error, CheckError):
        return CHECK_FAILED, str(error)
    if isinstance(error, TopokitError):
        return BAD_INPUT, str(error)
    if isinstance(error, OSError):
        reason = error.strerror or error
        if error.filename is None:
            return BAD_INPUT, str(reason)
        return BAD_INPUT, f"{error.filename}: {reason}"
    if isinstance(error, MemoryError):
        detail = f": {error}" if str(error) else ""
        return BAD_INPUT, f"not enough memory{detail}; try fewer nodes"
    if isinstance(error, ModuleNotFoundError) and error.name:
        package = error.name.partition(".")[0]
        if package in EXTRA_BY_PACKAGE:
            return (
                BAD_INPUT,
                f"this needs {package}, which is not installed; {how_to_install(EXTRA_BY_PACKAGE[package])}",
            )
    return _explain_usage_error(error)


def _explain_usage_error(error: BaseException) -> tuple[int, str] | None:
    # Recognize usage errors by their `format_message` method, because the supported versions of Typer export no common
    # base class for these errors.
    format_message = getattr(error, "format_message", None)
    if format_message is None:
        return None
    context = getattr(error, "ctx", None)
    command = "topokit" if context is None else context.command_path
    message = " ".join(str(format_message()).split())
    for pattern, replacement in MESSAGE_REPLACEMENTS.items():
        message = re.sub(pattern, replacement, message)
    message = _with_suggestion(message, context)
    help_flag = "--help"
    if context is not None and hasattr(context.command, "help_flag_for"):
        help_flag = context.command.help_flag_for(message)
    return getattr(error, "exit_code", BAD_USAGE), f"{message}\nsee: {command} {help_flag}"


def _with_suggestion(message: str, context: Any) -> str:
    """Add the closest choice, option or command to a message about an unknown one."""
    hint = ""
    if match := re.search(r"'([^']*)' is not one of (.*)", message):
        choices = re.findall(r"'([^']*)'", match[2])
        hint = did_you_mean(match[1], choices)
    elif context is not None and (match := re.match(r"No such option: (--quiet|-q)\b", message)):
        message = match[0]
        hint = f"it belongs before the command: topokit {match[1]} {context.command.name} ..."
    elif context is not None and (match := re.match(r"No such option: --(\S+)", message)):
        message = match[0]
        hint = _hint_for_unknown_option(match[1], context.command)
    elif (match := re.match(r"No such command '(.*?)'", message)) and match[1] in COMMAND_SUGGESTIONS:
        message = match[0]
        hint = f"did you mean {COMMAND_SUGGESTIONS[match[1]]!r}?"
    elif (match := re.search(r"unexpected extra arguments?\S* \((\d+)\)", message)) and _takes_nodes(context):
        hint = f"for the number of nodes, pass -n {match[1]}"
    elif context is not None and context.command.name == "analyze" and "'-n': expected a whole number" in message:
        hint = "for several node counts, use `topokit compare`"
    if not hint:
        return message
    return f"{message.removesuffix('.')}; {hint}"


def _takes_nodes(context: Any) -> bool:
    return context is not None and any("-n" in parameter.opts for parameter in context.command.params)


def _hint_for_unknown_option(name: str, command: Any) -> str:
    """Return what to pass instead of ``--name``, or an empty string."""
    if name in ("exact", "exact-averaging") and command.name in EXACT_FLAG_HINTS:
        return EXACT_FLAG_HINTS[command.name]
    if name == "seeds" and command.name == "train":
        return "to train with several seeds, list them, as in --seed 0,1,2"
    if name == "active" and command.name in ("analyze", "compare", "train"):
        return "pass the number with the name, as in teleportation:active=8:inner=ring"
    if name == "matrix" and command.name in ("design", "analyze"):
        return "on a terminal, --all shows the matrix of a small static schedule"
    # Compare the names without their dashes, which would make all short names look alike.
    known_names = [flag[2:] for parameter in command.params for flag in parameter.opts if flag.startswith("--")]
    return did_you_mean(name, known_names).replace("'", "'--", 1)
