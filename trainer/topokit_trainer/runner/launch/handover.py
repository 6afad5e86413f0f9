"""Pass a schedule from the launcher to its ranks, through a temporary folder that only the user can write to."""

from __future__ import annotations

import pickle
from pathlib import Path

from topokit.schedule import Schedule

PICKLE_NAME = "schedule-with-function.pickle"


def write_for_ranks(schedule: Schedule, folder: str | Path) -> str:
    """Write a schedule, and return its path. A schedule file holds no code, so a function's schedule is pickled."""
    if not schedule.has_function:
        path = Path(folder, "schedule.json")
        schedule.save(path)
        return str(path)
    import cloudpickle

    path = Path(folder, PICKLE_NAME)
    path.write_bytes(cloudpickle.dumps(schedule))
    return str(path)


def is_pickled(path: str) -> bool:
    """Return whether `write_for_ranks` has pickled a schedule under this path."""
    return Path(path).name == PICKLE_NAME


def read_from_launcher(path: str) -> Schedule:
    """Read what `write_for_ranks` has written. This can run code, so the path must come from the launcher."""
    if not is_pickled(path):
        return Schedule.load(path)
    schedule: Schedule = pickle.loads(Path(path).read_bytes())
    return schedule
