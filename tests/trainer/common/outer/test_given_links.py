"""On a user's graph, outer steps overlap, and their results do not depend on the number of ranks."""

import networkx as nx
import pytest

from support.gossip import given_links as workers
from support.gossip.workers import run_all
from support.processes.ranks import caught, error_of, mortal_ranks, run_ranks

pytestmark = [pytest.mark.dist, pytest.mark.integration]

DILOCO = {"algorithm": "diloco", "local_steps": 3}
TOP_K = DILOCO | {"outer_compressor": "top-k:0.1"}
RUNS = {
    "top-k": (workers.PATH, TOP_K),
    "two nodes per rank": (nx.lollipop_graph(3, 5), TOP_K),
    "all ranks linked": (nx.circulant_graph(8, [1, 4]), TOP_K),
    "directed": (nx.cycle_graph(4, nx.DiGraph), TOP_K),
    "int:4": (workers.PATH, DILOCO | {"outer_compressor": "int:4"}),
    "sparse": (workers.PATH, DILOCO | {"algorithm": "sparseloco"}),
    "overlap": (workers.PATH, DILOCO | {"outer_overlap": 2}),
}


@pytest.fixture(scope="module")
def found():
    calls = {name: (workers.loss_of, *run) for name, run in RUNS.items()}
    calls |= {("mixer", inference): (workers.overlapped, inference) for inference in (False, True)}
    return run_all(4, calls | {"warnings": (caught, workers.compressed)})


@pytest.mark.parametrize("name", RUNS)
def test_ranks_equal_the_simulation(found, name):
    assert found[name] == pytest.approx([workers.loss_of(*RUNS[name])] * 4, rel=1e-7)


@pytest.mark.parametrize("inference", [False, True])
def test_the_exchange_runs_during_the_local_steps(found, inference):
    assert found["mixer", inference] == (102.5,) * 4


def test_one_warning_says_which_overlap_hides_a_compressed_mean(found):
    assert sum("raise the overlap to 6" in text for _, texts in found["warnings"] for text in texts) == 1


@pytest.mark.gpu
def test_the_exchange_runs_with_nccl():
    assert run_ranks(workers.on_gpus, 4, gpus=4) == [102.5] * 4


@pytest.mark.slow
def test_a_lost_rank_ends_all_others():
    with mortal_ranks(error_of, 4, workers.lose_the_root) as ranks:
        assert all(ranks.results(1, 2, 3))
