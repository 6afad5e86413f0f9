"""Read the variables that srun and mpirun give to their tasks, and set those of torchrun."""

from __future__ import annotations

import multiprocessing
import os
import re
import sys
from typing import NamedTuple

from topokit.errors import InputError
from topokit_trainer.common.addresses import LOOPBACK
from topokit_trainer.common.ranks import ancestors, exported

MAX_PORT = 65535
JOIN_TIMEOUT_SECONDS = 600.0  # for the tasks of srun or mpirun to start, which may load PyTorch from a busy disk

# The variables for a task's rank, the number of tasks, and the same two on its host.
OPEN_MPI = ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_SIZE")
MPICH = ("PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID", "MPI_LOCALNRANKS")
# The shell of a batch script has the job's variables too, such as SLURM_NTASKS. Only srun sets those of a step.
SLURM_STEP = ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_LOCALID")
# The variables for the rank and, if there is one, for the number of tasks, of launchers whose tasks are not joined.
OTHER_LAUNCHERS = (
    ("PMI_RANK", "PMI_SIZE"),  # Cray's mpiexec and Flux
    ("FLUX_TASK_RANK", "FLUX_JOB_SIZE"),
    ("MV2_COMM_WORLD_RANK", "MV2_COMM_WORLD_SIZE"),  # MVAPICH's mpirun_rsh
    ("PALS_RANKID", ""),  # Cray's mpiexec without PMI
    ("ALPS_APP_PE", ""),  # Cray's aprun
    ("PMI_ID", ""),  # MPICH's mpirun -pmi-port
    ("PMIX_RANK", ""),  # jsrun and prun
)
APART_ADVICE = "If each task should run by itself, set WORLD_SIZE=1"


class Task(NamedTuple):
    """One of the processes that srun or mpirun has started."""

    launcher: str
    rank: int
    size: int
    local_rank: int
    local_size: int


def current_task() -> Task | None:
    """Return this process's task, or None if it is alone, or if the user or torchrun has set its rank."""
    task = _launched_task()
    if task is None or _is_child_of_task():
        return None
    if task.launcher == "srun" and _is_in_interactive_step():
        return None
    return task


def given_ranks() -> int:
    """Return ``WORLD_SIZE``, or 1 if it is missing, or if it counts tasks of which this process is none."""
    if exported.has_own_rank():
        return int(os.environ.get("WORLD_SIZE", "1"))
    given_size = exported.given("WORLD_SIZE")
    if task := current_task():
        return task.size if given_size else 1
    if exported.is_inherited() or _launched_task() is not None:
        return 1
    return int(given_size or "1")


def _launched_task() -> Task | None:
    """Return the task to which this process belongs, if there are several, and the variables leave them to join."""
    # mpirun comes first, because it starts its own helpers with srun, and the tasks inherit their variables.
    if _are_from_launcher(OPEN_MPI):
        task = Task("mpirun", *map(_read_number, OPEN_MPI))
    elif _are_from_launcher(MPICH):
        task = Task("mpirun", *map(_read_number, MPICH))
    elif _are_set(SLURM_STEP) and not _is_in_batch_script():
        rank, size, local_rank = map(_read_number, SLURM_STEP)
        task = Task("srun", rank, size, local_rank, _count_local_slurm_tasks())
    else:
        return None
    given_size = exported.given("WORLD_SIZE")
    # In a job that a task has submitted, one task cannot tell whether its RANK is new, and all must decide alike.
    has_rank = "RANK" in os.environ and not exported.is_inherited()
    fitting_sizes = (str(task.size), exported.inherited_size())  # the submitting job may have exported its own size
    if given_size is not None and (has_rank or given_size not in fitting_sizes):
        return None
    return task if task.size > 1 else None


def refuse_separate_tasks() -> None:
    """Raise `InputError` if a process without `current_task` would train apart from the other tasks of its launch."""
    task = _launched_task()
    if task is None:
        if "WORLD_SIZE" not in os.environ:
            _refuse_other_launcher()
        return
    if task.launcher == "srun" and _is_in_interactive_step() and _is_python_prompt():
        return
    if _is_child_of_task():
        raise InputError(
            f"this process would train alone, because it is a child of one of the {task.size} tasks of "
            f"{task.launcher}. To train one model, let {task.launcher} start every rank, or create a process group in "
            "the children. If each child should run by itself, set WORLD_SIZE=1 for it"
        )
    raise InputError(
        f"this process would train alone, and not on the {task.size} tasks of srun, because a shell or another program "
        "has started it under --pty. To train one model, type srun --overlap before the command; in a wrapper script, "
        "start Python with exec. To train alone, set WORLD_SIZE=1"
    )


def _refuse_other_launcher() -> None:
    for rank_variable, size_variable in OTHER_LAUNCHERS:
        names = (rank_variable, size_variable) if size_variable else (rank_variable,)
        if not _are_from_launcher(names):
            continue
        # If the launcher does not tell the size, task 0 cannot know that there are others.
        may_be_alone = os.environ[size_variable] == "1" if size_variable else os.environ[rank_variable] == "0"
        if may_be_alone:
            return
        size = f"=${size_variable}" if size_variable else ""
        raise InputError(
            "the tasks of this launcher would train separate models, because topokit cannot join them. To train one, "
            f"set RANK=${rank_variable}, WORLD_SIZE{size}, LOCAL_RANK, MASTER_ADDR and MASTER_PORT in each task. "
            f"{APART_ADVICE}"
        )


def set_torchrun_variables(task: Task, host: str, port: int) -> None:
    """Make this process a rank of the group whose store is at `host` and `port`."""
    exported.export(
        {
            "RANK": str(task.rank),
            "WORLD_SIZE": str(task.size),
            "LOCAL_RANK": str(task.local_rank),
            "LOCAL_WORLD_SIZE": str(task.local_size),
            "MASTER_ADDR": host,
            "MASTER_PORT": str(port),
        }
    )


def given_port() -> int | None:
    """Return the port that the user has chosen, if any."""
    if not exported.given("MASTER_PORT"):
        return None
    port = _read_number("MASTER_PORT")
    if port > MAX_PORT:
        raise InputError(f"the environment variable MASTER_PORT must be at most {MAX_PORT}; got {port}")
    return port


def possible_hosts(task: Task) -> list[str]:
    """Return the hosts on which task 0 may run. It is usually on the first."""
    if task.local_size == task.size:  # even with a MASTER_ADDR, no other machine needs to reach these tasks
        return [LOOPBACK]
    if address := exported.given("MASTER_ADDR"):
        return [address]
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


def _are_from_launcher(names: tuple[str, ...]) -> bool:
    """Return whether these variables are set, and not only inherited from a task that has submitted this Slurm job."""
    if not _are_set(names):
        return False
    # Variables that an mpirun of one task has left behind would make each task of a later srun train alone.
    from_slurm = ancestors.first_environment(_slurm_task_process())
    if any(from_slurm.get(name) != os.environ.get(name) for name in (*names, "PMIX_NAMESPACE")):
        return True
    # MPICH gives a launch no name, so its helper may have set the very values that it has inherited.
    return any(_is_mpich_helper(process) for process in ancestors.ancestors())


def _is_mpich_helper(process: int) -> bool:
    program, *_ = ancestors.command_of(process) or [""]
    return program.endswith("pmi_proxy")


def _is_child_of_task() -> bool:
    return multiprocessing.parent_process() is not None or exported.is_child_of_rank()


def _slurm_task_process() -> int:
    """Return the ID of the process that Slurm has started as the task or as the batch script, or 0."""
    text = os.environ.get("SLURM_TASK_PID", "")
    return int(text) if text.isdecimal() else 0


def _is_in_interactive_step() -> bool:
    """Return whether this process was started from within ``srun --pty``, so that no other task need run it."""
    if "SLURM_PTY_PORT" not in os.environ:
        return False
    if _slurm_task_process() == os.getpid() and not _is_python_prompt():
        return False
    # The tasks of a further srun inherit SLURM_PTY_PORT from the shell, but not its terminal. A notebook's kernel has
    # no terminal of its own.
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY))
    except OSError:
        return ancestors.has_terminal(_slurm_task_process())
    return True


def _is_python_prompt() -> bool:
    """Return whether this process is Python's prompt, IPython or a notebook's kernel."""
    return hasattr(sys, "ps1")


def _is_in_batch_script() -> bool:
    """Return whether the step's variables are only inherited, from the step in which sbatch was called."""
    # No variable tells such a script from task 0 of a step, so it would wait for the other tasks until the time-out.
    title = " ".join(ancestors.command_of(ancestors.parent_of(_slurm_task_process())))
    return title.startswith("slurmstepd") and ".batch]" in title  # as in "slurmstepd: [4711.batch]"


def _mpirun_process() -> int:
    """Return the ID of the process that has started this host's tasks, even if a shell script lies in between."""
    rank_variable = OPEN_MPI[0] if _are_set(OPEN_MPI) else MPICH[0]
    for process in ancestors.ancestors():
        if rank_variable not in ancestors.first_environment(process) or _is_mpich_helper(process):
            return process
    return 0
