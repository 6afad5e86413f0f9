"""The variables of srun and mpirun say which task a process is, and where it finds the others."""

import os
from unittest import mock

import pytest

from topokit.errors import InputError
from topokit_trainer.common.ranks import ancestors, exported
from topokit_trainer.common.ranks.exported import has_own_rank, remove_inherited
from topokit_trainer.common.ranks.launchers import (
    Task,
    current_task,
    given_port,
    given_ranks,
    launch_name,
    possible_hosts,
    refuse_separate_tasks,
    set_torchrun_variables,
)

from support.processes.ranks import error_of
from support.processes.tasks import LAUNCHERS, TORCHRUN, batch_shell, mpich, open_mpi, srun, use_variables

TWO_NODES = {"SLURM_JOB_NODELIST": "n[1-3]", "SLURM_STEP_NODELIST": "n[2-3]", "SLURM_STEP_NUM_NODES": "2"}


@pytest.fixture(autouse=True)
def own_environment():
    # The terminal on which pytest may run is not the task's.
    with mock.patch.dict(os.environ), mock.patch.object(ancestors, "has_terminal", return_value=False):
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


@pytest.mark.parametrize("has_terminal", [True, False])
@pytest.mark.parametrize("is_prompt", [True, False])
def test_under_srun_pty_only_pythons_prompt_trains_alone_unasked(monkeypatch, is_prompt, has_terminal):
    monkeypatch.setattr("sys.ps1", ">>> ", raising=False)
    if not is_prompt:
        monkeypatch.delattr("sys.ps1")
    monkeypatch.setattr(ancestors, "has_terminal", lambda _: True)
    variables = srun(0, 4) | {"SLURM_PTY_PORT": "35063", "SLURM_TASK_PID": str(os.getppid())}
    with mock.patch("os.open", side_effect=None if has_terminal else OSError), mock.patch("os.close"):
        assert task_with(variables) is None
        assert ("would train alone" in error_of(refuse_separate_tasks)) != is_prompt
        assert task_with(variables | {"WORLD_SIZE": "1"}) is None
        assert error_of(refuse_separate_tasks) == ""


@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_a_child_of_multiprocessing_is_no_task(monkeypatch, launcher):
    monkeypatch.setattr("multiprocessing.parent_process", object)
    assert task_with(launcher(0, 2)) is None
    assert "a child of one of the 2 tasks" in error_of(refuse_separate_tasks)


@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_a_world_size_without_a_rank_may_be_the_number_of_tasks(launcher):
    assert task_with(launcher(1, 2) | {"WORLD_SIZE": "2"}).rank == 1
    assert task_with(launcher(1, 2) | {"WORLD_SIZE": "2", "RANK": "0"}) is None


@pytest.mark.parametrize(
    ("rank_variable", "size_variable"),
    [("PMI_RANK", "PMI_SIZE"), ("FLUX_TASK_RANK", "FLUX_JOB_SIZE"), ("PMI_ID", "UNKNOWN"), ("PALS_RANKID", "UNKNOWN")],
)
def test_the_tasks_of_another_launcher_stop_and_name_the_variables_to_set(rank_variable, size_variable):
    def errors_of(size, **more):
        texts = []
        for rank in range(size):
            assert task_with({rank_variable: str(rank), size_variable: str(size), **more}) is None
            texts.append(error_of(refuse_separate_tasks))
        return texts

    named = [f"RANK=${rank_variable}, WORLD_SIZE" in text for text in errors_of(3)]
    assert named == [size_variable != "UNKNOWN", True, True]
    assert errors_of(1) == [""]
    assert errors_of(3, WORLD_SIZE="1") == [""] * 3


def inherited_from(variables):
    """Return the environment that a task passes on after it has joined its group, and act as another process."""
    task = task_with(variables)
    with mock.patch("os.getpid", return_value=os.getpid() + 1):
        set_torchrun_variables(task, os.environ.get("MASTER_ADDR", "n1"), given_port() or 40001)
    return dict(os.environ)


@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_a_task_that_has_joined_is_a_rank_and_its_children_are_alone(launcher):
    set_torchrun_variables(task_with(launcher(1, 2)), "n1", 40001)
    assert (current_task(), given_ranks(), given_port()) == (None, 2, 40001)
    assert task_with(inherited_from(launcher(0, 2))) is None
    assert given_ranks() == 1
    assert "would train alone" in error_of(refuse_separate_tasks)


@pytest.mark.parametrize("port", [{}, {"MASTER_PORT": "29500"}])
def test_an_exported_world_size_does_not_make_children_and_single_jobs_ranks(monkeypatch, port):
    first = srun(0, 2) | {"WORLD_SIZE": "2"} | port
    for variables in (inherited_from(first), inherited_from(first) | srun(0, 1, "3")):
        assert (task_with(variables), given_ranks()) == (None, 1)
    assert (task_with(inherited_from(first) | srun(1, 2, "3")).rank, given_ranks()) == (1, 2)
    monkeypatch.setattr("multiprocessing.parent_process", object)
    assert (task_with(first), given_ranks()) == (None, 1)
    assert "would train alone" in error_of(refuse_separate_tasks)


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("exports", [(), ("MASTER_PORT",), ("WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")])
@pytest.mark.parametrize("has_exported_before", [False, True])
def test_the_tasks_of_the_next_job_have_their_own_ranks_and_port(size, exports, has_exported_before):
    first = {"WORLD_SIZE": "2", "MASTER_ADDR": "n1", "MASTER_PORT": "29500"}
    second = {"WORLD_SIZE": str(size), "MASTER_ADDR": "n2", "MASTER_PORT": "29501"}
    inherited = inherited_from(srun(0, 2) | {name: first[name] for name in exports if has_exported_before})
    for rank in range(size):
        task = task_with(inherited | srun(rank, size, "3") | {name: second[name] for name in exports})
        assert (task.rank, task.size) == (rank, size)
        assert given_port() == (29501 if exports else None)
        assert exported.given("MASTER_ADDR") == ("n2" if "MASTER_ADDR" in exports else None)
        assert possible_hosts(task) == ["127.0.0.1"]


def test_the_next_job_may_have_more_tasks_than_the_first_has_exported():
    inherited = inherited_from(srun(0, 2) | {"WORLD_SIZE": "2"})
    assert [task_with(inherited | srun(rank, 3, "3"))[1:3] for rank in range(3)] == [(0, 3), (1, 3), (2, 3)]
    assert given_ranks() == 3


def test_a_child_that_sets_a_world_size_of_one_does_not_join_with_its_parents_rank():
    assert task_with(inherited_from(srun(1, 2)) | {"WORLD_SIZE": "1"}) is None
    assert (has_own_rank(), given_ranks(), error_of(refuse_separate_tasks)) == (False, 1, "")


def test_the_next_job_keeps_the_port_that_the_user_had_set():
    task_with(inherited_from(srun(0, 2) | {"MASTER_PORT": "29500"}) | srun(1, 2, "3"))
    assert given_port() == 29500


def test_a_next_job_of_one_task_is_alone():
    assert task_with(inherited_from(srun(1, 2)) | srun(0, 1, "3")) is None
    assert given_ranks() == 1
    remove_inherited()
    assert not os.environ.keys() & TORCHRUN


@pytest.mark.parametrize(
    ("tasks", "variables", "ranks"),
    [
        (2, {"WORLD_SIZE": "1"}, 1),
        (2, {"RANK": "0", "WORLD_SIZE": "2", "TORCHELASTIC_RESTART_COUNT": "0"}, 2),
        (2, {"RANK": "0", "WORLD_SIZE": "8"}, 8),
        (1, {"RANK": "0", "WORLD_SIZE": "2", "MASTER_PORT": "29500"}, 2),
    ],
    ids=["apart", "torchrun", "more ranks", "a loop in the shell"],
)
def test_in_the_next_job_the_variables_of_the_user_and_of_torchrun_win(tasks, variables, ranks):
    assert task_with(inherited_from(srun(0, 2)) | srun(0, tasks, "3") | variables) is None
    assert given_ranks() == ranks


@pytest.mark.parametrize("launcher", [open_mpi, mpich])
def test_a_slurm_job_does_not_take_the_rank_of_the_mpirun_that_has_submitted_it(monkeypatch, launcher):
    monkeypatch.setattr(ancestors, "first_environment", lambda _: launcher(0, 2))
    assert task_with(launcher(0, 2) | srun(2, 3))[:3] == ("srun", 2, 3)
    assert task_with(launcher(0, 2) | batch_shell(3)) is None
    assert error_of(refuse_separate_tasks) == ""
