"""Ranks that wait for one another outside the network, for as long as it takes."""

import threading
import time
from datetime import timedelta

import pytest
import torch.distributed as dist

from topokit_trainer.common.ranks import world as worlds
from topokit_trainer.common.ranks.world import (
    CollectiveFailedError,
    PeerLostError,
    World,
    backend_error_reason,
    is_lost_contact,
)
from topokit_trainer.runner.ranks import process_group

from support.processes.ranks import KILL, STOP, error_of, mortal_ranks, run_ranks
from support.runner.script_workers import sum_with_a_loss
from support.runner.workers import LATE, PATIENCE, wait_for_the_late

pytestmark = pytest.mark.integration


@pytest.mark.slow  # it waits
@pytest.mark.dist
@pytest.mark.timed
def test_waits_in_the_store_outlast_the_process_group_time_out():
    assert LATE > PATIENCE
    seconds = run_ranks(wait_for_the_late, 3)
    assert all(LATE - 0.5 < rank["meet"] < LATE + 5 for rank in seconds), "none leaves before all are there"
    assert LATE - 0.5 < seconds[0]["word"] < LATE + 5
    assert seconds[1]["word"] < 1, "who is not concerned does not wait"


def open_store():
    return dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False, timeout=timedelta(seconds=20))


def client(server):
    return dist.TCPStore("127.0.0.1", server.port, is_master=False, timeout=timedelta(seconds=20))


def test_a_notification_wakes_only_one_wait(monkeypatch):
    monkeypatch.setattr(worlds, "WAIT_SLICE_SECONDS", 0.05)
    server = open_store()
    speaker, listener = (World(rank, 2, store=client(server)) for rank in range(2))
    speaker.notify("word")
    listener.wait_for("word")
    heard = []
    thread = threading.Thread(target=lambda: heard.append(listener.wait_for("word")))
    thread.start()
    time.sleep(0.3)
    assert not heard, "the first word was forgotten when it had been heard"
    speaker.notify("word")
    thread.join(timeout=10)
    assert heard == [None]


def test_a_lost_store_ends_the_wait(monkeypatch):
    monkeypatch.setattr(worlds, "WAIT_SLICE_SECONDS", 0.2)
    server = open_store()
    listener = World(1, 2, store=client(server))
    del server
    with pytest.raises(PeerLostError, match="waiting for another rank failed: a rank is lost"):
        listener.wait_for("never")


@pytest.mark.dist
def test_a_rank_that_is_only_slow_is_not_taken_for_lost():
    # Rank 0 says nothing while the others look for who is lost: it comes long after them.
    with mortal_ranks(error_of, 4, sum_with_a_loss, 2, KILL, 0, 2.0, timeout=40) as group:
        errors = group.results(0, 1, 3)
    assert all("an all-reduce failed: rank 2 is lost (" in error for error in errors), errors


@pytest.mark.slow  # it waits
@pytest.mark.dist
@pytest.mark.timed
def test_a_rank_that_hangs_is_named_as_one_that_does_not_answer():
    with mortal_ranks(error_of, 4, sum_with_a_loss, 2, STOP, 0, 0.0, 3.0, timeout=40) as group:
        errors = group.results(0, 1, 3)
    assert all("an all-reduce failed: rank 2 does not answer (" in error for error in errors), errors


@pytest.mark.parametrize(
    ("here", "reason", "cause"),
    [
        ([1, 2], "Connection closed by peer", "a connection between ranks broke"),
        ([1, 2], "Timed out waiting 60000ms for recv", "a rank took longer than --timeout"),
        ([], "Connection closed by peer", "ranks 1, 2 do not answer"),
    ],
)
def test_the_error_states_only_the_known_cause_of_a_failure(monkeypatch, here, reason, cause):
    monkeypatch.setattr(process_group, "ROLL_CALL_SECONDS", 0.1)
    server = open_store()
    for rank in here:
        server.set(f"here {rank}", "")
    with (
        pytest.raises(CollectiveFailedError) as raised,
        process_group.explain_failures(World(0, 3, store=client(server))),
    ):
        raise PeerLostError("a round", RuntimeError(reason), peer=1)
    assert str(raised.value).startswith(f"a round failed: {cause} ({reason}); start the same command again")


def nccl(what, advice, cause):
    """Make an error as NCCL's process group raises it."""
    return dist.DistBackendError(
        f"NCCL error in: x.cpp:77, {what}, NCCL version 2.27.3\n{advice}\nLast error:\n{cause}"
    )


@pytest.mark.parametrize(
    ("error", "lost", "reason"),
    [
        (RuntimeError("[/gloo/tcp/pair.cc:538] Connection closed by peer [::1]:1"), True, "Connection closed"),
        (RuntimeError("[/gloo/tcp/buffer.cc:72] Timed out waiting 1000ms for recv"), True, "Timed out"),
        (RuntimeError("[enforce fail at /gloo/tcp/pair.cc:446] length <= nbytes. 48 vs 40"), False, "48 vs 40"),
        (dist.DistNetworkError("The client socket has failed to connect to x:1"), True, "The client socket"),
        (nccl("remote process exited", "ncclRemoteError: advice", "closed by peer x<1>"), True, "closed by peer"),
        (nccl("system error", "ncclSystemError: (e.g. socket)", "no shared memory"), False, "no shared memory"),
        (dist.DistBackendError("NCCL communicator was aborted on rank 1."), True, "NCCL communicator was aborted"),
    ],
)
def test_a_lost_rank_is_distinguished_from_other_backend_errors(error, lost, reason):
    assert is_lost_contact(error) == lost
    assert reason in backend_error_reason(error)
