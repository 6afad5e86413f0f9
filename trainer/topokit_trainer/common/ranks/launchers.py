"""Read the variables that srun and mpirun give to their tasks, and set those of torchrun."""

from __future__ import annotations

import os
import re
import sys
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from topokit.errors import InputError

LOOPBACK = "127.0.0.1"
MAX_PORT = 65535

# The variables for a task's rank, the number of tasks, and the same two on its host.
OPEN_MPI = ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_SIZE")
MPICH = ("PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID", "MPI_LOCALNRANKS")
# The shell of a batch script has the job's variables too, such as SLURM_NTASKS. Only srun sets those of a step.
SLURM_STEP = ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_LOCALID")


class Task(NamedTuple):
    """One of the processes that srun or mpirun has started."""

    launcher: str
    rank: int
    size: int
    local_rank: int
    local_size: int


def current_task() -> Task | None:
    """Return this process's task, or None if it is alone or ``WORLD_SIZE`` is set."""
    if "WORLD_SIZE" in os.environ:
        return None
    # mpirun comes first, because it starts its own helpers with srun, and the tasks inherit their variables.
    if _are_set(OPEN_MPI):
        task = Task("mpirun", *map(_read_number, OPEN_MPI))
    elif _are_set(MPICH):
        task = Task("mpirun", *map(_read_number, MPICH))
    elif _are_set(SLURM_STEP) and not _is_in_interactive_step() and not _is_in_batch_script():
        rank, size, local_rank = map(_read_number, SLURM_STEP)
        task = Task("srun", rank, size, local_rank, _count_local_slurm_tasks())
    else:
        return None
    return task if task.size > 1 else None


def set_torchrun_variables(task: Task, host: str, port: int) -> None:
    """Make this process a rank of the group whose store is at `host` and `port`."""
    os.environ.update(
        RANK=str(task.rank),
        WORLD_SIZE=str(task.size),
        LOCAL_RANK=str(task.local_rank),
        LOCAL_WORLD_SIZE=str(task.local_size),
        MASTER_ADDR=host,
        MASTER_PORT=str(port),
    )


def given_port() -> int | None:
    """Return the port that the user has chosen, if any."""
    if not os.environ.get("MASTER_PORT"):
        return None
    port = _read_number("MASTER_PORT")
    if port > MAX_PORT:
        raise InputError(f"the environment variable MASTER_PORT must be at most {MAX_PORT}; got {port}")
    return port


def possible_hosts(task: Task) -> list[str]:
    """Return the hosts on which task 0 may run. It is usually on the first."""
    if address := os.environ.get("MASTER_ADDR"):
        return [address]
    if task.local_size == task.size:
        return [LOOPBACK]
    if host_list := os.environ.get("SLURM_STEP_NODELIST" if task.launcher == "srun" else "SLURM_JOB_NODELIST"):
        return expand_host_list(host_list)
    options = "-x MASTER_ADDR=HOST" if _are_set(OPEN_MPI) else "-genv MASTER_ADDR HOST -genv MASTER_PORT 29500"
    raise InputError(
        f"mpirun does not tell its tasks on which host task 0 runs; pass that host's name, as in: mpirun {options} ..."
    )


def launch_name(task: Task) -> str:
    """Return a name that the tasks of one call of srun or mpirun share, and that other calls do not have."""
    if _are_set(OPEN_MPI) and "PMIX_NAMESPACE" in os.environ:
        return f"Open MPI {os.environ['PMIX_NAMESPACE']}"
    if task.launcher == "mpirun" and task.local_size == task.size:
        return f"mpirun {_mpirun_process()}"
    if "SLURM_STEP_ID" in os.environ:
        return f"Slurm {os.environ.get('SLURM_JOB_ID')}.{os.environ['SLURM_STEP_ID']}"
    if port := given_port():
        return f"port {port}"
    raise InputError(
        "this mpirun gives its tasks no name by which they can find each other; pass a port that is free on the host "
        "of task 0, as in: mpirun -genv MASTER_PORT 29500 ..."
    )


def expand_host_list(host_list: str) -> list[str]:
    """Return the names in one of Slurm's lists of hosts.

    Examples
    --------
    >>> expand_host_list("gpu[08-10,12],rack[1-2]n1")
    ['gpu08', 'gpu09', 'gpu10', 'gpu12', 'rack1n1', 'rack2n1']
    """
    patterns = re.findall(r"(?:\[.*?\]|[^,])+", host_list)  # a comma between brackets does not end a pattern
    return [name for pattern in patterns for name in _expand_brackets(pattern)]


def _expand_brackets(pattern: str) -> list[str]:
    prefix, bracket, rest = pattern.partition("[")
    if not bracket:
        return [pattern]
    ranges, _, suffix = rest.partition("]")
    names = []
    for span in ranges.split(","):
        first, _, last = span.partition("-")
        for number in range(int(first), int(last or first) + 1):
            names += [f"{prefix}{number:0{len(first)}}{end}" for end in _expand_brackets(suffix)]
    return names


def _are_set(names: tuple[str, ...]) -> bool:
    return all(name in os.environ for name in names)


def _read_number(name: str) -> int:
    text = os.environ.get(name, "")
    if not text.isdecimal():
        raise InputError(f"the environment variable {name} must be a whole number; got {text!r}")
    return int(text)


def _count_local_slurm_tasks() -> int:
    """Read this host's entry of a list such as ``4(x2),3``, which stands for 4, 4 and 3 tasks."""
    counts = []
    for count, repeats in re.findall(r"(\d+)(?:\(x(\d+)\))?", os.environ["SLURM_STEP_TASKS_PER_NODE"]):
        counts += [int(count)] * int(repeats or 1)
    return counts[_read_number("SLURM_NODEID")]


def _is_in_interactive_step() -> bool:
    """Return whether the user has typed this command after ``srun --pty``, so that no other task runs it."""
    if "SLURM_PTY_PORT" not in os.environ:
        return False
    is_started_by_srun = os.environ.get("SLURM_TASK_PID") == str(os.getpid())
    if is_started_by_srun and not hasattr(sys, "ps1"):  # Python's own prompt has this attribute
        return False
    # The tasks of a further srun inherit SLURM_PTY_PORT from the shell, but not its terminal.
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY))
    except OSError:
        return False
    return True


def _is_in_batch_script() -> bool:
    """Return whether the step's variables are only inherited, from the step in which sbatch was called."""
    try:
        daemon = _parent_of(int(os.environ["SLURM_TASK_PID"]))
        title = Path(f"/proc/{daemon}/cmdline").read_bytes()
    except (KeyError, ValueError, OSError):
        return False
    return title.startswith(b"slurmstepd") and b".batch]" in title  # as in "slurmstepd: [4711.batch]"


def _mpirun_process() -> int:
    """Return the ID of the process that has started this host's tasks, even if a shell script lies in between."""
    rank_variable = OPEN_MPI[0] if _are_set(OPEN_MPI) else MPICH[0]
    process = os.getppid()
    with suppress(OSError):  # only Linux has these files
        while f"\0{rank_variable}=".encode() in b"\0" + Path(f"/proc/{process}/environ").read_bytes():
            process = _parent_of(process)
    return process


def _parent_of(process: int) -> int:
    after_name = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2]
    return int(after_name.split()[1])
