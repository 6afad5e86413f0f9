"""Tell the variables that topokit has exported in another process from those that the user or torchrun has set.

A task of srun or mpirun that joins a group keeps ``RANK``, ``WORLD_SIZE``, ``LOCAL_RANK``, ``LOCAL_WORLD_SIZE``,
``MASTER_ADDR`` and ``MASTER_PORT``, because libraries read them. Its children inherit them, and so do the jobs that it
submits. One more variable, ``TOPOKIT_EXPORTED``, records the values and their process. In any other process, a
variable that still has its recorded value counts as not set.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import NamedTuple
from zlib import crc32

# Its value is like 4711/1c291ca3/2/RANK:0/WORLD_SIZE:2, because some schedulers cannot pass on commas and quotes.
RECORD_VARIABLE = "TOPOKIT_EXPORTED"
TORCHRUN_VARIABLE = "TORCHELASTIC_RESTART_COUNT"  # --processes sets it too
# A task's children have the same values of these variables, and another job, step or task has not.
LAUNCH_VARIABLES = (
    "SLURM_JOB_ID",
    "SLURM_STEP_ID",
    "PBS_JOBID",
    "LSB_JOBID",
    "JOB_ID",
    "PMIX_NAMESPACE",
    "PMI_RANK",
    "PMI_SIZE",
)


class _Record(NamedTuple):
    launch: str
    size: str
    variables: dict[str, str]


def export(variables: Mapping[str, str]) -> None:
    """Set torchrun's variables. Record the rank, and the others unless the user has set them to the same value."""
    own = [f"{name}:{value}" for name, value in variables.items() if name == "RANK" or given(name) != value]
    os.environ.update(variables)
    os.environ[RECORD_VARIABLE] = "/".join([str(os.getpid()), _current_launch(), variables["WORLD_SIZE"], *own])


def given(name: str) -> str | None:
    """Return an environment variable, or None if it is missing or only inherited from a task."""
    return None if name in _inherited_names() else os.environ.get(name)


def has_own_rank() -> bool:
    """Return whether ``RANK`` is set, and not only inherited from a task."""
    record = _inherited_record()
    if record is None or "RANK" not in os.environ:
        return "RANK" in os.environ
    # A new rank may equal the inherited one. Then another size, or a port in place of topokit's, shows that it is new.
    has_new_size = os.environ.get("WORLD_SIZE") not in (record.size, "1")  # a size of 1 only keeps a process apart
    has_new_port = "MASTER_PORT" in record.variables and given("MASTER_PORT") is not None
    return given("RANK") is not None or has_new_size or has_new_port


def inherited_size() -> str | None:
    """Return the size of the group whose variables this process has inherited, if any."""
    record = _inherited_record()
    return None if record is None else record.size


def is_inherited() -> bool:
    """Return whether this process has variables that topokit has exported in another process."""
    return _inherited_record() is not None


def is_child_of_rank() -> bool:
    """Return whether this process belongs to a task in which another process has joined the group."""
    record = _inherited_record()
    return record is not None and record.launch == _current_launch()


def remove_inherited() -> None:
    """Remove the inherited variables, so that other libraries do not take this process for a rank."""
    for name in _inherited_names():
        del os.environ[name]


def _inherited_names() -> list[str]:
    record = _inherited_record()
    if record is None:
        return []
    return [name for name, value in record.variables.items() if os.environ.get(name) == value]


def _inherited_record() -> _Record | None:
    """Return the record of another process, unless torchrun has since set all of its variables."""
    fields = os.environ.get(RECORD_VARIABLE, "").split("/")
    if len(fields) < 3 or TORCHRUN_VARIABLE in os.environ:
        return None
    process, launch, size, *entries = fields
    if process == str(os.getpid()) and launch == _current_launch():
        return None
    pairs = (entry.partition(":") for entry in entries)
    return _Record(launch, size, {name: value for name, _, value in pairs})


def _current_launch() -> str:
    values = [os.environ.get(name) for name in LAUNCH_VARIABLES]
    return f"{crc32(ascii(values).encode()):08x}"
