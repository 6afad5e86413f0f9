"""Parse ``--problem``, and refuse the settings that do not work with it, without loading PyTorch."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from reprlib import repr as brief
from typing import Any

from topokit.errors import InputError, join_with_and
from topokit_trainer.runner.config.settings import option_flag

USER_PROBLEM_NAME = "own"  # the stored value of --problem, if a script passed its own
LINEAR_PROBLEMS = ("least-squares", "logistic")
PROBLEM_SETTINGS = {
    "quadratic": ("dimension", "smoothness", "sigma", "zeta"),
    **dict.fromkeys(LINEAR_PROBLEMS, ("dimension", "samples", "batch", "l2", "sigma", "zeta")),
}
INTEGER_SETTINGS = ("dimension", "samples", "batch")
POSITIVE_SETTINGS = (*INTEGER_SETTINGS, "smoothness")
# Several values for one key, as in sigma=0,1,3.
VALUE_LIST_PATTERN = re.compile(r"(?P<key>\w+)=(?P<first>[^,]*), *(?P<second>[-+.\d][^,]*)(, *[-+.\d][^,]*)*")
MAX_SETTING_VALUE = 1e100  # the square of a setting must be finite
# These pass vectors through unchanged, so they would silently become other methods.
MATRIX_ONLY_METHODS = {
    "algorithm": ("power-gossip", "isotropic", "isoloco", "gossip-isoloco", "sparse-isoloco"),
    "optimizer": ("muon",),
    "compressor": ("low-rank",),
    "outer_compressor": ("low-rank",),
}


def parse_problem(text: str) -> tuple[str, dict[str, Any]]:
    """Return a problem's name and settings. The name of a user's problem is the whole text.

    Examples
    --------
    >>> parse_problem("quadratic:dimension=5,sigma=3")
    ('quadratic', {'dimension': 5, 'sigma': 3.0})
    """
    name, _, rest = text.partition(":")
    is_import_path = name and name not in PROBLEM_SETTINGS and rest and "=" not in rest
    if text == USER_PROBLEM_NAME or is_import_path:
        return text, {}
    if name not in PROBLEM_SETTINGS:
        raise InputError(
            f"--problem must be one of {', '.join(PROBLEM_SETTINGS)}, or package.module:name; got {brief(name)}"
        )
    settings: dict[str, Any] = {}
    if listing := VALUE_LIST_PATTERN.search(rest):
        before = f"{name}:{rest[: listing.start('first')]}"
        after = rest[listing.end() :]
        first = before + listing["first"] + after
        second = before + listing["second"] + after
        raise InputError(
            f"--problem: {listing['key']} takes one value; to compare several, repeat the whole problem, as in "
            f"--problem {first},{second}, or pass a list to sweep()"
        )
    if not rest:
        return name, settings
    for word in rest.split(","):
        key, _, value = map(str.strip, word.partition("="))
        if key not in PROBLEM_SETTINGS[name] or key in settings:
            raise InputError(
                f"--problem {name} takes {join_with_and(PROBLEM_SETTINGS[name])}, each at most once, as in "
                f"{name}:dimension=10,sigma=1; got {brief(word)}"
            )
        settings[key] = _parse_numeric_setting(key, value)
    return name, settings


def check_problem_settings(passed: Mapping[str, Any]) -> None:
    """Raise `InputError` if one of the passed settings chooses a method that does not work with a problem."""
    for name, value in passed.items():
        if name in MATRIX_ONLY_METHODS and value.partition(":")[0] in MATRIX_ONLY_METHODS[name]:
            raise InputError(
                f"{option_flag(name)} {value} needs matrices, but a --problem has one vector of parameters"
            )
    if passed.get("clock") == "real":
        raise InputError("a problem's gradients are too quick for --clock real; use --clock simulated")


def _parse_numeric_setting(key: str, text: str) -> float:
    with suppress(ValueError):
        value = int(text) if key in INTEGER_SETTINGS else float(text)
        if 0 < value < MAX_SETTING_VALUE or (value == 0 and key not in POSITIVE_SETTINGS):
            return value
    kind = "a whole number" if key in INTEGER_SETTINGS else "a finite number"
    bound = "above 0" if key in POSITIVE_SETTINGS else "of at least 0"
    raise InputError(f"--problem: {key} must be {kind} {bound}, got {brief(text)}")
