"""The variables of srun and mpirun say which task a process is, and where it finds the others."""

import os
from unittest import mock

import pytest

from topokit.errors import InputError
from topokit_trainer.common.ranks.launchers import Task, current_task, given_port, launch_name, possible_hosts

from support.processes.tasks import LAUNCHERS, batch_shell, mpich, open_mpi, srun, use_variables

TWO_NODES = {"SLURM_JOB_NODELIST": "n[1-3]", "SLURM_STEP_NODELIST": "n[2-3]", "SLURM_STEP_NUM_NODES": "2"}


@pytest.fixture(autouse=True)
def own_environment():
    with mock.patch.dict(os.environ):
        yield


def task_with(variables):
    use_variables(variables)
    return current_task()


@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_tasks_on_one_host_need_no_address(launcher):
    task = task_with(launcher(2, 3))
    assert task == Task("srun" if launcher is srun else "mpirun", rank=2, size=3, local_rank=2, local_size=3)
    assert possible_hosts(task) == ["127.0.0.1"]


@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_a_single_task_and_a_given_world_size_are_left_alone(launcher):
    assert task_with(launcher(0, 1)) is None
    assert task_with(launcher(1, 2) | {"WORLD_SIZE": "1"}) is None
    assert task_with(launcher(1, 2) | {"WORLD_SIZE": "8"}) is None


def test_a_batch_script_is_no_task():
    assert task_with(batch_shell(4)) is None


@pytest.mark.parametrize(("node", "local_size"), [(0, 4), (1, 4), (2, 3), (3, 1), (12, 1)])
def test_slurm_counts_the_tasks_of_each_node(node, local_size):
    layout = {"SLURM_STEP_TASKS_PER_NODE": "4(x2),3,1(x10)", "SLURM_NODEID": str(node)}
    assert task_with(srun(0, 21) | layout).local_size == local_size


def test_the_hosts_are_those_of_the_step_unless_the_user_names_one():
    task = task_with(srun(0, 4) | TWO_NODES | {"SLURM_STEP_TASKS_PER_NODE": "2(x2)"})
    assert possible_hosts(task) == ["n2", "n3"]
    os.environ["MASTER_ADDR"] = "n2-ib"
    assert possible_hosts(task) == ["n2-ib"]


def test_jobs_and_steps_have_different_names():
    launches = [srun(0, 2), srun(0, 2, "3"), srun(0, 2) | {"SLURM_STEP_ID": "1"}, open_mpi(0, 2), open_mpi(0, 2, "7")]
    assert len({launch_name(task_with(variables)) for variables in launches}) == len(launches)


@pytest.mark.parametrize("launcher", [open_mpi, mpich])
def test_mpirun_takes_precedence_over_the_step_of_its_helpers(launcher):
    assert task_with(srun(1, 2) | launcher(3, 4))[:3] == ("mpirun", 3, 4)
    assert task_with(srun(1, 2) | launcher(0, 1)) is None


def test_srun_with_pmi_is_not_mpich():
    assert task_with(srun(1, 2) | {"PMI_FD": "12", "PMI_RANK": "1", "PMI_SIZE": "2"}).launcher == "srun"


def test_mpirun_on_several_hosts_says_which_variables_to_pass():
    with pytest.raises(InputError, match="mpirun -x MASTER_ADDR=HOST"):
        possible_hosts(task_with(open_mpi(0, 4) | {"OMPI_COMM_WORLD_LOCAL_SIZE": "2"}))
    task = task_with(mpich(0, 4) | {"MPI_LOCALNRANKS": "2"})
    with pytest.raises(InputError, match="mpirun -genv MASTER_ADDR HOST -genv MASTER_PORT"):
        possible_hosts(task)
    with pytest.raises(InputError, match="mpirun -genv MASTER_PORT"):
        launch_name(task)


@pytest.mark.parametrize("text", ["http", "-1", "65536"])
def test_a_wrong_port_is_named(text):
    use_variables({"MASTER_PORT": text})
    with pytest.raises(InputError, match=f"MASTER_PORT must be .*{text}"):
        given_port()


@pytest.mark.parametrize(
    ("has_terminal", "is_started_by_srun", "is_task"), [(True, False, False), (True, True, True), (False, False, True)]
)
def test_only_a_command_that_is_typed_after_srun_pty_is_alone(has_terminal, is_started_by_srun, is_task):
    process = os.getpid() if is_started_by_srun else os.getppid()
    variables = srun(0, 4) | {"SLURM_PTY_PORT": "35063", "SLURM_TASK_PID": str(process)}
    with mock.patch("os.open", side_effect=None if has_terminal else OSError), mock.patch("os.close"):
        assert (task_with(variables) is not None) == is_task
