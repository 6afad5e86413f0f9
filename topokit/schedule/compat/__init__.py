"""Recognize the hashes that topokit 0.1.0 stored in schedule files, runs and states.

`Schedule.load` needs this, so it cannot be in `topokit.compat`, which imports the classes that it converts.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from topokit.schedule.origin import RECIPE_KEY


def is_hash_of(schedule: Any, stored: str | None) -> bool:
    """Return whether a stored hash is a schedule's ``content_hash``, or the one that topokit 0.1.0 gave it.

    That version hashed all of the content, including its own version number in the provenance.

    Examples
    --------
    >>> from topokit import design
    >>> ring = design("ring", 4)
    >>> is_hash_of(ring, ring.content_hash), is_hash_of(ring, None)
    (True, False)
    """
    if stored == schedule.content_hash:
        return True
    if stored is None:
        return False
    from topokit.schedule.files import hash_content  # it loads pydantic

    provenance = {key: value for key, value in schedule.provenance.items() if key != RECIPE_KEY}
    as_of_first_release = replace(schedule, provenance={**provenance, "topokit": "0.1.0"})
    return any(stored == hash_content(each.content) for each in (schedule, as_of_first_release))
