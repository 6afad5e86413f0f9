"""The switch for all checks of a user's script."""

import os

from topokit.errors import InputError


def checks_are_on() -> bool:
    """Return False if the environment has ``TOPOKIT_CHECKS=0``. Ranks may differ in this."""
    value = os.environ.get("TOPOKIT_CHECKS") or "1"
    if value not in ("0", "1"):
        raise InputError(f"TOPOKIT_CHECKS is {value!r}; set it to 0 to turn the checks of the script off, or to 1")
    return value == "1"
