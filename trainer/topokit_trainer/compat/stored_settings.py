"""Convert the settings that earlier versions have stored. The command's help imports this, so it needs no NumPy."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

# Up to topokit 0.16, a run that was not given one of these settings had this value.
FORMER_DEFAULTS = {"lr": 0.1, "batch_size": 32, "rounds_per_step": 1, "validate": False}
UNUSED_SLOWMO_DEFAULTS = {"outer_every": 0, "outer_lr": 1.0, "outer_momentum": 0.5}


def todays_settings(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a run's config.json, identity.json or checkpoint in today's form."""
    if not stored:
        return {}
    settings = {"rounds_per_step": 1} | without_unused_slowmo_defaults(stored)  # topokit 0.11 added this setting
    if settings.get("partition", "dirichlet") != "dirichlet":  # up to 0.17, a run stored an alpha that it ignored
        settings["alpha"] = 0.1
    return settings


def without_unused_slowmo_defaults(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Replace SlowMo's defaults by None if they stand beside ``outer_every = 0``, as the first releases wrote them.

    DiLoCo would otherwise treat them as values that the user chose.
    """
    if all(stored.get(name) == value for name, value in UNUSED_SLOWMO_DEFAULTS.items()):
        return {**stored, "outer_lr": None, "outer_momentum": None}
    return dict(stored)


def version_of_run(stored: Mapping[str, Any]) -> str:
    """Return the version that a run's config.json records. Those up to topokit 0.11 recorded none."""
    return str(stored.get("topokit_version", "0.11 or earlier"))


def release_of(version: str) -> list[int]:
    """Return the first two numbers of a version, by which releases can be compared."""
    return [int(number) for number in re.findall(r"\d+", version)[:2]]


def defaults_of_old_run(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that a run without ``identity.json`` has, if its command leaves them out."""
    settings = todays_settings(stored)
    return {name: value for name, value in FORMER_DEFAULTS.items() if settings.get(name) == value}
