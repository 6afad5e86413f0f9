"""When `save_average` returns on any rank, the file is whole. Otherwise all ranks raise an error."""

import pytest

from support.gossip import saving
from support.processes.ranks import run_ranks

pytestmark = [pytest.mark.dist, pytest.mark.integration]

WITH_PEERS = [method for method in saving.METHODS if method != "one site"]


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    return run_ranks(saving.all_cases, saving.RANKS, tmp_path_factory.mktemp("saved"))


@pytest.mark.parametrize("method", saving.METHODS)
def test_every_rank_finds_the_averaged_model(ranks, method):
    assert all(rank[method]["found"] and rank[method]["is average"] for rank in ranks)


@pytest.mark.parametrize("idle_node", [0, 1])
@pytest.mark.parametrize("method", WITH_PEERS)
def test_the_file_is_written_while_a_node_waits_in_join(ranks, method, idle_node):
    assert all(rank[method][f"found without {idle_node}"] for rank in ranks)


@pytest.mark.parametrize("method", saving.METHODS)
def test_every_rank_raises_if_the_file_cannot_be_written(ranks, method):
    assert all(rank[method]["error"].startswith("rank 0: cannot write") for rank in ranks)


@pytest.mark.parametrize("method", WITH_PEERS)
def test_ranks_in_join_raise_too(ranks, method):
    assert all(rank[method]["error in join"].startswith("rank 0: cannot write") for rank in ranks)


def test_every_rank_raises_an_error_of_torch_save(ranks):
    assert all("<lambda>" in rank["odd object"] for rank in ranks)


def test_every_rank_finds_the_file_when_hooks_gossip(ranks):
    assert all(rank["hooks"] for rank in ranks)


def test_writing_may_take_longer_than_the_timeout(tmp_path):
    assert all(run_ranks(saving.save_for_longer_than_the_timeout, 2, tmp_path))


def test_a_rank_that_does_not_call_it_is_named_as_the_cause(tmp_path):
    error, _ = run_ranks(saving.save_only_on_rank_0_of_a_site, 2, tmp_path)
    assert "a rank has not called it" in error
    assert "call it on all 2 ranks" in error
    assert "If some have no mixer, save the result of average_state_dict()" in error
