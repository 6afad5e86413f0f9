"""PyTorch's ways to watch a run change nothing, whenever they begin or end, and on whichever ranks."""

import sys
from unittest import mock

import networkx as nx
import pytest
import torch
import torch.distributed as dist

from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.transport import distributed

from support.gossip.early_receives import RANKS, through_sockets
from support.gossip.watched import METHODS, debugged, dtypes_sent, in_unequal_groups, watched
from support.processes.ranks import run_ranks

pytestmark = [
    pytest.mark.dist,
    pytest.mark.integration,
    pytest.mark.skipif(sys.platform != "linux", reason="early receives need Linux"),
]


def run(tool, launch=through_sockets):
    """Return the weights and the recorded events of all methods, beginning with those of rank 0."""
    ranks = run_ranks(launch, RANKS, [(watched, method, tool) for method in METHODS])
    return list(zip(*(result for results in ranks for result in results), strict=True))


@pytest.fixture(scope="module")
def unwatched():
    return run("none")[0]


def test_the_profiler_sees_the_waits_and_no_operation_that_may_outlive_it(unwatched):
    weights, events = run("profiler")
    assert weights == unwatched
    for names in events[: len(METHODS)]:
        assert names & {"topokit: a round of gossip", "topokit: an all-reduce"}
        assert not names & {"gloo:send", "gloo:recv", "gloo:all_reduce"}


@pytest.mark.slow
@pytest.mark.parametrize("tool", ["autograd profiler", "flops", "communication"])
def test_other_tools_change_nothing(unwatched, tool):
    assert run(tool)[0] == unwatched


def test_the_debug_mode_and_the_flight_recorder_change_nothing(unwatched):
    assert run("none", debugged)[0] == unwatched


def test_the_debug_mode_allows_subgroups_and_the_transfer_of_checkpoints():
    assert run_ranks(debugged, RANKS, [(in_unequal_groups,)]) == [[7]] * RANKS


def test_a_check_for_nan_finds_no_floats_in_packed_messages():
    int8 = {"message_dtype": "int8"}
    methods = [int8, int8 | {"overlap": True}, {"correct_drift": True}, {"compressor": "sign", "consensus_step": 0.1}]
    for found in run_ranks(through_sockets, RANKS, [(dtypes_sent, options) for options in methods]):
        assert found == [{"torch.uint8"}] * len(methods)


def test_nccl_may_run_a_batch_one_message_at_a_time(monkeypatch):
    monkeypatch.setattr(distributed, "message_group", lambda group: group)
    monkeypatch.setattr(dist, "P2POp", lambda act, _, peer, *__: (act, peer))
    order = nx.DiGraph()
    for rank in range(RANKS):
        messages = [(peer, torch.zeros(1)) for peer in range(RANKS) if peer != rank]
        with mock.patch.object(dist, "batch_isend_irecv") as post:
            distributed.PendingTransfers(World(rank, RANKS, backend="nccl"), messages, messages)
        nx.add_path(order, [(rank, peer) if act is dist.isend else (peer, rank) for act, peer in post.call_args[0][0]])
    assert nx.is_directed_acyclic_graph(order)
