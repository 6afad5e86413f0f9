"""Ranks that have the variables of srun's or mpirun's tasks, in place of torchrun's.

The variables were recorded from Slurm 22.05, Open MPI 4.1 and MPICH 4.0. Those that say nothing about the tasks or
their hosts are left out.
"""

import multiprocessing
import os
from uuid import uuid4

from support.processes.ranks import run_ranks

TORCHRUN = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
LAUNCHER_PREFIXES = ("SLURM", "OMPI_", "PMI", "MPI_", "FLUX_", "PALS_", "TORCHELASTIC_", "TOPOKIT_EXPORTED")


def batch_shell(size, job="2"):
    """Return the variables of the script of ``sbatch -n SIZE``."""
    return {
        "ENVIRONMENT": "BATCH",
        "SLURMD_NODENAME": "n1",
        "SLURM_GTIDS": "0",
        "SLURM_JOB_ID": job,
        "SLURM_JOB_NODELIST": "n1",
        "SLURM_JOB_NUM_NODES": "1",
        "SLURM_LOCALID": "0",
        "SLURM_NODEID": "0",
        "SLURM_NODELIST": "n1",
        "SLURM_NPROCS": str(size),
        "SLURM_NTASKS": str(size),
        "SLURM_PROCID": "0",
        "SLURM_TASKS_PER_NODE": str(size),
        "SLURM_TASK_PID": str(os.getpid()),
    }


def srun(rank, size, job="2"):
    return batch_shell(size, job) | {
        "SLURM_GTIDS": ",".join(map(str, range(size))),
        "SLURM_LOCALID": str(rank),
        "SLURM_PROCID": str(rank),
        "SLURM_STEP_ID": "0",
        "SLURM_STEP_NODELIST": "n1",
        "SLURM_STEP_NUM_NODES": "1",
        "SLURM_STEP_NUM_TASKS": str(size),
        "SLURM_STEP_TASKS_PER_NODE": str(size),
    }


def open_mpi(rank, size, job="1526988801"):
    return {
        "OMPI_COMM_WORLD_LOCAL_RANK": str(rank),
        "OMPI_COMM_WORLD_LOCAL_SIZE": str(size),
        "OMPI_COMM_WORLD_NODE_RANK": str(rank),
        "OMPI_COMM_WORLD_RANK": str(rank),
        "OMPI_COMM_WORLD_SIZE": str(size),
        "PMIX_NAMESPACE": job,
        "PMIX_RANK": str(rank),
    }


def mpich(rank, size, job=""):  # it gives the job no name
    return {
        "MPI_LOCALNRANKS": str(size),
        "MPI_LOCALRANKID": str(rank),
        "PMI_FD": "6",
        "PMI_RANK": str(rank),
        "PMI_SIZE": str(size),
    }


def cray(rank, size, job=""):
    """Return variables like those of Cray's mpiexec. They were not recorded from a real one."""
    return {"PALS_APID": job, "PALS_RANKID": str(rank), "PMI_RANK": str(rank), "PMI_SIZE": str(size)}


LAUNCHERS = [srun, open_mpi, mpich]


def new_job():
    """Return a job ID that tests which run at the same time do not have."""
    return str(uuid4().int % 10**9)


def use_variables(variables):
    """Replace the variables of all launchers."""
    for name in list(os.environ):
        if name in TORCHRUN or name.startswith(LAUNCHER_PREFIXES):
            del os.environ[name]
    os.environ.update(variables)


def as_task(launcher, job, function, *arguments):
    """Turn this rank into a task, and call a function with its rank."""
    rank = int(os.environ["RANK"])
    use_variables(launcher(rank, int(os.environ["WORLD_SIZE"]), job))
    multiprocessing.parent_process = lambda: None  # a launcher's task is no child of `multiprocessing`
    if launcher is mpich:  # the ranks of all tests have the same parent
        os.getppid = lambda: 10**9 + int(job)
    return function(rank, *arguments)


def run_tasks(launcher, size, function, *arguments, **options):
    """Return the results of ``function(rank, *arguments)`` in the tasks of one launch."""
    return run_ranks(as_task, size, launcher, new_job(), function, *arguments, **options)
