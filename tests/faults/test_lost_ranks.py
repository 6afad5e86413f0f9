"""Every wait for another rank ends with an error that names a killed rank, and outlasts a slow one."""

import re

import pytest

from support.devices.gpus import REAL_GPUS
from support.devices.waits import killed_peer
from support.processes import lost_ranks
from support.processes.lost_ranks import MIXER_WAITS, SIZE, TRAIN_WAITS
from support.processes.ranks import mortal_ranks, run_ranks

pytestmark = [pytest.mark.dist, pytest.mark.integration]

IN_THE_STORE = ["averaged", "save_average", "join", "exploded_update", "rollback", "reload", "unfreeze"]


def errors_of_survivors(function, wait, victim, hosts_store=False):
    with mortal_ranks(function, SIZE, wait, victim, hosts_store, timeout=120) as ranks:
        return ranks.results(*(rank for rank in range(SIZE) if rank != victim))


def blames(error, rank):
    return re.search(rf"rank {rank}( is lost| was lost first|, which (has ended|failed))", error) is not None


@pytest.mark.parametrize("wait", MIXER_WAITS)
def test_the_mixer_names_a_killed_rank(wait):
    errors = errors_of_survivors(lost_ranks.mixer_with_a_kill, wait, victim=2)
    assert all(blames(error, 2) for error in errors), errors
    if wait in IN_THE_STORE:  # no message of gloo has ended this wait
        assert any("its process was killed" in error for error in errors), errors


@pytest.mark.parametrize("wait", ["averaged", "rollback", "reload", "asynchronous"])
def test_the_mixer_names_a_killed_rank_that_hosted_the_store(wait):
    errors = errors_of_survivors(lost_ranks.mixer_with_a_kill, wait, victim=0, hosts_store=True)
    assert all(blames(error, 0) for error in errors), errors


@pytest.mark.parametrize(
    ("wait", "victim", "hosts_store"), [*((wait, 2, False) for wait in TRAIN_WAITS), ("idle rank", 0, True)]
)
def test_train_names_a_killed_rank(wait, victim, hosts_store):
    errors = errors_of_survivors(lost_ranks.train_with_a_kill, wait, victim, hosts_store)
    assert all(blames(error, victim) for error in errors), errors


@pytest.mark.gpu
def test_a_gpu_that_waits_for_a_killed_rank_is_released():
    if REAL_GPUS:
        pytest.skip("NCCL may notice the closed connection first, and end the process")
    with mortal_ranks(killed_peer, 2, gpus=2, timeout=120) as ranks:
        (error,) = ranks.results(0)
    assert "waited for rank 1, which has ended or does not answer (its process was killed" in error


def test_neither_a_busy_rank_nor_a_forked_child_hides_a_kill():
    with mortal_ranks(lost_ranks.killed_beside_a_busy_rank, SIZE, timeout=120) as ranks:
        (error,) = ranks.results(0)
    assert error == (
        "a meeting of all ranks failed: rank 2 is lost (its process was killed, or its host is unreachable); restart "
        "all ranks, and resume from a checkpoint"
    )


def test_the_mixer_waits_for_a_rank_that_holds_the_gil():
    assert run_ranks(lost_ranks.mixer_with_a_slow_rank, SIZE) == [dict.fromkeys(MIXER_WAITS, "")] * SIZE


def test_train_waits_for_a_rank_that_holds_the_gil():
    *_, steps_of_slow_rank = run_ranks(lost_ranks.train_with_a_slow_rank, SIZE)
    assert all(steps_of_slow_rank[wait] >= 2 for wait in TRAIN_WAITS), steps_of_slow_rank


def test_a_rank_may_exit_abruptly_once_it_has_done_its_part():
    with mortal_ranks(lost_ranks.finished_beside_a_slow_rank, SIZE, timeout=120) as ranks:
        assert ranks.results(0) == [[1, 2]]
