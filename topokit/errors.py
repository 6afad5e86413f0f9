"""The exceptions of topokit, one for each kind of user error, and helpers that format numbers and lists.

Every message states what is wrong, where, and what was expected. The command line prints only the message, so the
message must be understandable without a traceback.
"""

from __future__ import annotations

import json
import re
import sys
import warnings
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from traceback import walk_stack

__all__ = [
    "CheckError",
    "ConvergenceError",
    "EdgeWeightsWarning",
    "GraphError",
    "InputError",
    "InputWarning",
    "LinkError",
    "ScheduleError",
    "TopokitError",
    "by_name",
    "count",
    "factor",
]

INTERNAL_MODULE_PREFIXES = ("topokit", "functools")  # cached properties are called through functools


class TopokitError(Exception):
    """Base class of all errors that a user of topokit can fix."""


class InputError(TopokitError, ValueError):
    """An argument or an option has a value that cannot be used."""


class GraphError(InputError):
    """A graph cannot be built, read or weighted, for example because it is disconnected or has an unsupported size."""


class LinkError(InputError):
    """A message needs a link that the network does not have."""


class ScheduleError(InputError):
    """A mixing schedule is malformed, or one of its claims is false."""


class CheckError(TopokitError):
    """A property that the user asked for (``--require``, ``--min-gap``, ``--max-contraction``) does not hold."""


class ConvergenceError(TopokitError):
    """An iterative solver did not converge. This is raised instead of returning an unreliable number."""


class EdgeWeightsWarning(UserWarning):
    """A graph has edge weights, but they were replaced by weights that the caller did not choose."""


class InputWarning(UserWarning):
    """Input was used in a way that the caller should check, such as rows that were matched with nodes by position."""


class MissingRowWarning(InputWarning):
    """A row was left out of a comparison. The comparison itself names it too."""


def warn_user(message: str, category: type[Warning] = InputWarning, *, every_time: bool = False) -> None:
    """Warn at the user's line. Ignore an empty message.

    Python shows a warning only once for each line, unless `every_time` is true.
    """
    if not message:
        return
    stack = walk_stack(sys._getframe())
    places = [(frame.f_code.co_filename, line, frame.f_globals.get("__name__", "")) for frame, line in stack]
    modules = (module for _, _, module in places)
    depth = next((depth for depth, module in enumerate(modules) if not module.startswith(INTERNAL_MODULE_PREFIXES)), 0)
    if every_time:
        warnings.warn_explicit(message, category, *places[depth])
    else:
        warnings.warn(message, category, stacklevel=depth + 1)


@contextmanager
def prefixing_errors(place: str, kind: type[InputError] = InputError) -> Iterator[None]:
    """Re-raise any `InputError` from the block as `kind`, with `place` (a file or line) prefixed to its message."""
    try:
        yield
    except InputError as error:
        raise kind(f"{place}: {error}") from None


def by_name(message: str, labels: Sequence[int | str] | None) -> str:
    """Replace the numbers in "node 1" and "1 -> 2" by the labels of these nodes.

    >>> by_name("node 0 sends to node 1", ["oslo", "7"])
    'oslo sends to node 7'
    """

    def label_of(number: str) -> int | str:
        index = int(number)
        if not labels or index >= len(labels):
            return index
        if labels.count(labels[index]) > 1:
            return f"{labels[index]} (rank {index})"
        return labels[index]

    def replace_match(match: re.Match[str]) -> str:
        node, source, target = match.groups()
        if node is None:
            return f"{label_of(source)} -> {label_of(target)}"
        node_label = label_of(node)
        if isinstance(node_label, int) or node_label.isdigit():
            return f"node {node_label}"
        return node_label

    return re.sub(r"\bnode ([0-9]+)\b|\b([0-9]+) -> ([0-9]+)\b", replace_match, message)


def did_you_mean(name: object, known: Iterable[str]) -> str:
    """Suggest the known name that is closest to an unknown one. Return an empty string if none is close.

    Examples
    --------
    >>> did_you_mean("FDAL", ["fdla", "fmmc"]), did_you_mean("best", ["fdla", "fmmc"])
    ("did you mean 'fdla'?", '')
    """
    from difflib import get_close_matches

    typed = str(name).lower()
    names = list(known)
    completions = []  # the names that have a word which begins with the typed text
    if len(typed) > 2:
        completions = [each for each in names if re.search(rf"(^|[-_]){re.escape(typed)}", each)]
    suggestions = sorted(completions, key=len) or get_close_matches(typed, names)
    if not suggestions:
        return ""
    return f"did you mean {suggestions[0]!r}?"


def describe_choices(name: object, known: Collection[str], label: str = "known") -> str:
    """Return the end of a message about an unknown name: all known names, and the closest one if there is one."""
    text = f"{label}: {', '.join(known) or 'none'}"
    if suggestion := did_you_mean(name, known):
        text += f"; {suggestion}"
    return text


def how_to_install(extra: str) -> str:
    """Return the advice for a missing optional dependency.

    The advice names the wheel, repository or folder that topokit was installed from, because the name topokit on PyPI
    belongs to another project.

    Examples
    --------
    >>> "[plot]" in how_to_install("plot")
    True
    """
    from importlib import metadata

    origin = {}
    with suppress(metadata.PackageNotFoundError, ValueError):
        origin = json.loads(metadata.distribution(__package__).read_text("direct_url.json") or "{}")
    if origin.get("dir_info", {}).get("editable"):
        return f'run pip install -e ".[{extra}]" in your clone of topokit'
    if "url" not in origin:
        return f"install topokit again from the same source, with the extra [{extra}]"
    url = origin["url"]
    if repository := origin.get("vcs_info"):
        url = f"{repository['vcs']}+{url}@{repository['commit_id']}"
    return f'run pip install "{__package__}[{extra}] @ {url}"'


def count(number: int, noun: str) -> str:
    """Format a number with its noun: "1 round", "4 rounds"."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def join_with_and(items: Iterable[object], most: int | None = None) -> str:
    """Join items as in a sentence. With `most`, a longer list ends in the number of items that are left out.

    Examples
    --------
    >>> join_with_and("a"), join_with_and("abc"), join_with_and("abcdefg", most=4)
    ('a', 'a, b and c', 'a, b, c and 4 more')
    """
    names = [str(item) for item in items]
    if most is not None and len(names) > most:
        names[most - 1 :] = [f"{len(names) - most + 1} more"]
    all_but_last = ", ".join(names[:-1])
    return " and ".join(filter(None, (all_but_last, *names[-1:])))


def factor(value: float) -> str:
    """Format a contraction factor with four digits. A factor just below 1 is written as ``1 - gap``, not as 1.

    Examples
    --------
    >>> factor(0.5), factor(1.0), factor(1 - 2.2e-5)
    ('0.5', '1', '1 - 2.2e-05')
    """
    text = f"{value:.4g}"
    gap = 1 - value
    if text == "1" and gap > 1e-13:
        return f"1 - {gap:.2g}"
    return text
