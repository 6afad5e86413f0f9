"""`train` in a user's script: several runs, a process group that is there, the same result on every rank."""

import socket
from datetime import timedelta

import pytest
import torch

from topokit import design
from topokit_trainer import train

from support.cases.problems import blobs, linear, settings
from support.processes.ranks import KILL, mortal_ranks, run_ranks
from support.runner.script_workers import (
    break_off_and_go_on,
    check_refusals,
    meet_again,
    train_in_order,
    train_in_own_group,
)

pytestmark = pytest.mark.integration

RING, EXPONENTIAL = design("ring", 4), design("one-peer-exponential", 4)
CONFIG = settings(eval_every=10, timeout=10)


@pytest.fixture(scope="module")
def alone():
    """What two runs come to in one process."""
    return train_in_order([(RING, CONFIG), (EXPONENTIAL, CONFIG)])


def without_rounds(folder, steps=10):
    """An asynchronous run on two ranks."""
    config = settings(algorithm="async-gossip", timeout=10, lost_after=5, steps=steps, out=folder / str(steps))
    return design("pairwise", 2, rate=steps / 10), config


def check_same(found, expected):
    """Compare what a run came to on all ranks, and with what it comes to in one process."""
    assert all(rank == found[0] for rank in found), "every rank has the same result"
    (rows, parameters), (other_rows, other_parameters) = found[0], expected
    assert [row["step"] for row in rows] == [row["step"] for row in other_rows]
    assert rows[-1]["loss"] == pytest.approx(other_rows[-1]["loss"], rel=1e-12)
    for mine, other in zip(parameters, other_parameters, strict=True):
        assert mine == pytest.approx(other, abs=1e-12)


def slurm():
    """The environment of ranks without a launcher's store: rank 0 holds it."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        return {"MASTER_PORT": str(free.getsockname()[1]), "TORCHELASTIC_USE_AGENT_STORE": "False"}


@pytest.mark.dist
@pytest.mark.parametrize(
    "environment",
    [
        pytest.param(lambda: {"TORCHELASTIC_RUN_ID": "one"}, id="torchrun"),
        pytest.param(dict, id="processes", marks=pytest.mark.slow),  # as in the test of a run that goes on
        pytest.param(slurm, id="slurm", marks=pytest.mark.slow),
    ],
)
def test_a_script_trains_several_times(tmp_path, alone, environment):
    runs = [(RING, CONFIG), without_rounds(tmp_path), (EXPONENTIAL, CONFIG), without_rounds(tmp_path, 20)]
    first, second = run_ranks(train_in_order, 2, runs, environment())
    check_same([first[0], second[0]], alone[0])
    check_same([first[2], second[2]], alone[1])
    for number, steps in ((1, 10), (3, 20)):
        assert first[number] == second[number]
        assert first[number][0][-1]["step"] == steps


@pytest.mark.dist
def test_restarted_ranks_read_nothing_from_the_previous_attempt():
    with mortal_ranks(meet_again, 3, timeout=40) as group:
        group.word("met 0", "met 1", "met 2")
        group.store.set("again", "")
        for rank in range(3):
            group.signal(rank, KILL)
        for rank in range(3):
            group.start(rank)
        assert group.results() == [[0, 1, 2]] * 3


@pytest.mark.dist
def test_resumed_and_finished_runs_return_the_whole_result(tmp_path, alone):
    config = settings(eval_every=10, timeout=10, checkpoint_every=5, out=tmp_path / "run")
    ranks = run_ranks(break_off_and_go_on, 2, RING, config, 15)
    check_same([went_on for went_on, _ in ranks], alone[0])
    assert all(finished == went_on for went_on, finished in ranks)


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.parametrize(
    ("group", "asked"),
    [
        ({"backend": "gloo", "timeout": timedelta(seconds=20)}, {"timeout": 20}),
        ({"init_method": "file://{}/group"}, {"backend": "gloo"}),
    ],
    ids=["time-out", "file"],
)
def test_a_process_group_of_the_script_is_used_and_left_open(tmp_path, alone, group, asked):
    group = {name: value.format(tmp_path) if name == "init_method" else value for name, value in group.items()}
    runs = [(RING, settings(eval_every=10, **asked)), without_rounds(tmp_path)]
    (first, total), (second, _) = run_ranks(train_in_own_group, 2, group, runs)
    check_same([first[0], second[0]], alone[0])
    assert first[1] == second[1]
    assert total == 2


@pytest.mark.dist
def test_settings_that_the_process_group_of_the_script_cannot_support_are_refused():
    of_gloo = {
        "--backend nccl cannot be set in a program whose process group has gloo": {"backend": "nccl"},
        "--timeout 7 cannot be set in a program whose process group has its own time-out": {"timeout": 7},
        "--on-failure reweight creates new process groups": {"on_failure": "reweight"},
    }
    of_cuda = {"the process group of this program does not support tensors on --device cpu; use --device cuda": {}}
    # On new ranks: a second group can find the first's addresses in the store.
    for backend, cases in (("gloo", of_gloo), ("cuda:gloo", of_cuda)):
        run_ranks(check_refusals, 2, backend, RING, {words: settings(**asked) for words, asked in cases.items()})


def test_the_thread_count_of_the_script_is_kept():
    torch.set_num_threads(2)
    try:
        train(RING, settings(steps=1, threads=1), model=linear, data=blobs())
        assert torch.get_num_threads() == 2
    finally:
        torch.set_num_threads(1)
