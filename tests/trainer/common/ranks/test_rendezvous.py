"""Processes with the variables of srun or mpirun form one group, or remain separate runs where they should."""

import socket

import pytest
import torch

from topokit_trainer.runner.folder.stored_run import read_metrics

from support.processes import task_programs as programs
from support.processes.tasks import LAUNCHERS, cray, mpich, new_job, open_mpi, run_tasks, srun

pytestmark = pytest.mark.dist

QUADRATIC = "ring -n 4 --steps 4 --problem quadratic"
HUGGING_FACE = {"loaded": ["topokit_trainer.callbacks.hugging_face"]}


@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_the_mixer_joins_the_tasks_and_says_so_once(launcher):
    results, logs = zip(*run_tasks(launcher, 3, programs.mix), strict=True)
    assert results == tuple((rank, 3, pytest.approx(3.0)) for rank in range(3))
    name = "srun" if launcher is srun else "mpirun"
    assert logs == (f"topokit: the 3 tasks of {name} form one process group\n", "", "")


def test_a_world_size_of_one_keeps_the_tasks_apart():
    assert run_tasks(srun, 2, programs.mix, {"WORLD_SIZE": "1"}) == [((0, 1, 0.0), ""), ((0, 1, 3.0), "")]


def test_an_existing_group_is_used(tmp_path):
    results = run_tasks(srun, 2, programs.mix_in_own_group, tmp_path / "store")
    assert results == [((1, 2, 1.5), False), ((0, 2, 1.5), False)]


@pytest.mark.integration
def test_init_process_group_leaves_an_existing_group_as_it_is(tmp_path):
    for rank, (mixed, is_same, warnings) in enumerate(run_tasks(srun, 2, programs.join_again, tmp_path / "store")):
        assert (mixed, is_same) == ((1 - rank, 2, 1.5), True)
        assert warnings == ["the backend 'nccl' is not used, because a process group with gloo exists already"]


@pytest.mark.integration
def test_an_exported_world_size_joins_the_tasks_of_a_mixer_and_of_a_run():
    results = run_tasks(srun, 2, programs.mix, {"WORLD_SIZE": "2"})
    assert [result for result, _ in results] == [(0, 2, 1.5), (1, 2, 1.5)]
    first, second = run_tasks(srun, 2, programs.train_with_variables, {"WORLD_SIZE": "2"})
    assert first == second > 0


@pytest.mark.integration
def test_under_another_launcher_every_task_stops():
    for errors in run_tasks(cray, 2, programs.errors_of_group_and_mixer):
        assert ["would train separate models" in error for error in errors] == [True, True]


def test_init_process_group_sets_the_variables_of_torchrun_with_the_given_port():
    with socket.create_server(("127.0.0.1", 0)) as free:
        given = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free.getsockname()[1])}
    for rank, (total, variables) in enumerate(run_tasks(open_mpi, 2, programs.variables_of_group, given)):
        assert total == 2
        ranks = {"RANK": str(rank), "LOCAL_RANK": str(rank), "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"}
        assert variables == given | ranks


@pytest.mark.integration
@pytest.mark.parametrize("difference", ["SLURM_JOB_ID", "SLURM_STEP_ID"])
def test_two_launches_that_get_the_same_ports_do_not_mix(difference):
    results = run_tasks(srun, 4, programs.mix_in_two_launches, new_job(), difference)
    assert results == [(0, 2, 0.5), (1, 2, 0.5), (0, 2, 2.5), (1, 2, 2.5)]


@pytest.mark.integration
@pytest.mark.parametrize(("absent", "reporter"), [(0, 1), (2, 0)])
def test_a_task_says_for_whom_it_waits_and_gives_up(absent, reporter):
    results = run_tasks(srun, 3, programs.wait_for_absent, absent)
    assert f"rank {reporter} of the 3 tasks of srun is waiting for rank {absent}" in results[reporter][1]
    assert results[reporter][1].count("WORLD_SIZE=1") == 1
    for error, _, has_world_size in filter(None, results):
        assert f"in vain for rank {absent}" in error
        assert "WORLD_SIZE=1" in error
        assert not has_world_size


@pytest.mark.integration
def test_the_tasks_of_the_module_are_one_run(tmp_path):
    results = run_tasks(srun, 2, programs.run_module, tmp_path, f"{QUADRATIC} --out run")
    assert [status for status, _, _ in results] == [0, 0]
    assert results[0][2].startswith("the 2 tasks of srun form one process group\n")
    assert results[1][2] == ""
    steps = [row["step"] for row in read_metrics(tmp_path / "run")]
    assert steps == sorted(set(steps))
    assert steps[-1] == 4


@pytest.mark.integration
def test_the_tasks_of_one_run_may_name_their_own_nodes(tmp_path):
    words = "complete -n 2 --steps 4 --problem quadratic --out run --node {rank}"
    results = run_tasks(srun, 2, programs.run_module, tmp_path, words)
    assert [status for status, _, _ in results] == [0, 0]
    assert results[0][2].startswith("the 2 tasks of srun form one process group\n")


@pytest.mark.integration
@pytest.mark.parametrize(
    ("folder", "options", "difference"),
    [
        ("0", "--seed {rank}", "--seed"),
        ("0", "--seed {rank} --out run{rank}", "--seed and --out"),
        ("{rank}", "--out run", "--out"),
        ("{rank}", "", "the working directory"),
    ],
)
def test_tasks_of_the_module_that_differ_are_separate_runs(tmp_path, folder, options, difference):
    for rank in "01":
        (tmp_path / rank).mkdir()
    results = run_tasks(mpich, 2, programs.run_module, tmp_path / folder, f"{QUADRATIC} {options}")
    assert [(status, "step" in log) for status, _, log in results] == [(0, True)] * 2
    note = f"note: the 2 tasks of mpirun are separate runs, because they differ in {difference}\n"
    assert [note in log for _, _, log in results] == [True, False]


@pytest.mark.integration
def test_the_command_and_the_function_train_once_in_each_task(tmp_path):
    results = run_tasks(srun, 2, programs.run_command, tmp_path, f"train {QUADRATIC} --out run{{rank}}")
    assert [(status, log.count("python -m topokit_trainer")) for status, _, log in results] == [(0, 1), (0, 0)]
    assert [read_metrics(tmp_path / f"run{rank}")[-1]["step"] for rank in range(2)] == [4, 4]
    (first, has_joined), (second, _) = run_tasks(srun, 2, programs.simulate)
    assert first != second
    assert not has_joined


@pytest.mark.integration
def test_measure_joins_the_tasks(tmp_path):
    results = run_tasks(srun, 2, programs.run_command, tmp_path, "measure --size 10kB --repeats 1")
    assert [(status, "2 ranks on 1 host" in log) for status, _, log in results] == [(0, True), (0, False)]
    assert (tmp_path / "links.csv").exists()


@pytest.mark.gpu
@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_the_lines_of_the_readme_give_each_task_its_own_gpu(launcher, tmp_path):
    assert run_tasks(launcher, 2, programs.readme_on_gpus, tmp_path, gpus=2) == [(0, "nccl", False), (1, "nccl", False)]


@pytest.mark.gpu
def test_the_lines_of_the_readme_take_the_only_gpu_that_a_task_can_see(tmp_path):
    assert [index for index, _, _ in run_tasks(srun, 2, programs.readme_on_gpus, tmp_path, gpus=1)] == [0, 0]


@pytest.mark.gpu
def test_the_tasks_of_the_module_have_their_own_gpus(tmp_path):
    results = run_tasks(srun, 2, programs.run_module, tmp_path, "ring -n 2 --steps 2 --backend nccl", gpus=2)
    assert [status for status, _, _ in results] == [0, 0]  # NCCL refuses ranks that share a GPU


@pytest.mark.integration
def test_hugging_face_gossips_only_if_its_trainer_knows_the_ranks(tmp_path):
    pytest.importorskip("transformers")
    train = programs.train_with_hugging_face
    assert run_tasks(srun, 2, train, tmp_path, True, **HUGGING_FACE) == [(2, 2)] * 2
    for error in run_tasks(srun, 2, train, tmp_path, False, **HUGGING_FACE):
        assert "srun has started 2 tasks, but the Trainer believes that it is alone" in error
        assert "init_process_group()" in error


@pytest.mark.integration
@pytest.mark.skipif(torch.accelerator.is_available(), reason="with a GPU, the Trainer finds the ranks")
def test_hugging_face_without_a_gpu_is_told_to_use_the_cpu(tmp_path):
    pytest.importorskip("transformers")
    for error in run_tasks(srun, 2, programs.train_with_hugging_face, tmp_path, True, False, **HUGGING_FACE):
        assert "there are 2 ranks, but the Trainer believes that it is alone" in error
        assert "use_cpu=True" in error


@pytest.mark.integration
def test_lightning_on_one_device_stops_in_each_task(tmp_path):
    pytest.importorskip("lightning")
    results = run_tasks(srun, 2, programs.fit_on_one_device, tmp_path, loaded=["topokit_trainer.callbacks.lightning"])
    assert ["would train separate models" in error for error in results] == [True, True]
