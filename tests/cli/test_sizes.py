"""Requests beyond a limit of size are refused before they allocate memory, and those below it fit."""

import json
import sys

import numpy as np
import pytest

import topokit
from topokit.errors import InputError
from topokit.learned import Limits
from topokit.network import Network
from topokit.registry import TOPOLOGIES
from topokit.system import sizes

from support.pages import marked_rows

NETWORK = "--bandwidth 1Gbit/s --model-size 1MB"
LIMITS = [limit for limit in vars(sizes).values() if isinstance(limit, sizes.SizeLimit)]
TOO_LARGE = {
    "design -t ring -n 1000000000": sizes.SCHEDULE_NODES_LIMIT,
    "design -t base-2 -n 100000000000": sizes.SCHEDULE_NODES_LIMIT,
    "design -t base-2 -n 19999999": sizes.PERIOD_NONZEROS_LIMIT,
    "design -t complete -n 1000000": sizes.PERIOD_NONZEROS_LIMIT,
    "design -t half-random -n 1000000": sizes.PERIOD_NONZEROS_LIMIT,
    "design -t null-cascade -n 1000003": sizes.PERIOD_NONZEROS_LIMIT,
    "design -t erdos-renyi -n 1000000 -p probability=0.1": sizes.PERIOD_NONZEROS_LIMIT,
    "design -t pairwise -n 1000000 -p graph=complete": sizes.PERIOD_NONZEROS_LIMIT,
    "design -t teleportation -n 1000000 --active 500000 -p inner=complete": sizes.PERIOD_NONZEROS_LIMIT,
    "design -t matcha -n 1000000": sizes.MATCHA_NODES_LIMIT,
    "design -n 1000000000": sizes.RANKING_NODES_LIMIT,
    "design --learn -n 1000000 --max-degree 3": sizes.SEARCH_NODES_LIMIT,
    f"plan -n 1000000 {NETWORK} --step-time 1s": sizes.PLAN_NODES_LIMIT,
    f"design -t ring -n 1000000 {NETWORK} --place": sizes.PLACEMENT_NODES_LIMIT,
    f"compare ring -n 10000000 {NETWORK}": sizes.NETWORK_NODES_LIMIT,
    "compare ring -n 2:1000000000:1": sizes.SCHEDULE_NODES_LIMIT,
    "compare ring -n 2:10000000:1": sizes.SWEEP_SIZE_LIMIT,
    "compare random-regular -n 8 --seeds 1000000000": sizes.SWEEP_SIZE_LIMIT,
    "active-nodes -n 1000000000 -T 5": sizes.ACTIVE_NODE_CHOICE_LIMIT,
    "design --graph vertices.net": sizes.SCHEDULE_NODES_LIMIT,
    "design --graph shape.mtx": sizes.SCHEDULE_NODES_LIMIT,
    "design --links ids.csv --model-size 1MB": sizes.PAIRWISE_LINKS_NODES_LIMIT,
    "design --links all.csv --model-size 1MB -t ring -n 10000000 --weights fmmc": sizes.LINKS_FILE_NODES_LIMIT,
}
# Runs commands with some megabytes of address space beyond what the imports need, and some seconds of processor time.
CAPPED = """
import contextlib, io, json, resource, sys
import numpy, scipy.io, scipy.linalg, topokit.analysis.comparison, topokit.request.recommender
from topokit_cli.main import main

scipy.linalg.eigh(numpy.ones((300, 300)) @ numpy.ones((300, 300)))  # BLAS reserves its buffers
with open("/proc/self/statm") as file:
    cap = int(file.read().split()[0]) * resource.getpagesize() + int(sys.argv[1]) * 10**6
resource.setrlimit(resource.RLIMIT_AS, (cap, cap))
resource.setrlimit(resource.RLIMIT_CPU, (int(sys.argv[2]),) * 2)
outcomes = []
for line in sys.argv[3:]:
    with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()) as errors:
        outcomes.append((main(line.split()), errors.getvalue()))
print(json.dumps(outcomes))
"""
linux = pytest.mark.skipif(sys.platform != "linux", reason="the cap on memory is Linux's")


def capped(start, megabytes, seconds, lines):
    stdout, stderr = start(str(megabytes), str(seconds), *lines, code=CAPPED).communicate(timeout=20 * seconds)
    assert stdout, stderr
    return json.loads(stdout)


@pytest.mark.slow
@linux
def test_oversized_requests_are_refused_before_allocating_memory(start, tmp_path):
    (tmp_path / "vertices.net").write_text("*Vertices 1000000000\n*Edges\n1 2\n")
    banner = "%%MatrixMarket matrix coordinate pattern symmetric"
    (tmp_path / "shape.mtx").write_text(f"{banner}\n1000000000 1000000000 1\n2 1\n")
    (tmp_path / "all.csv").write_text("from,to,bandwidth,latency\n*,*,1Gbit/s,1ms\n")
    (tmp_path / "ids.csv").write_text("from,to,bandwidth,latency\n900001,900002,1Gbit/s,1ms\n")
    for (line, limit), (status, message) in zip(TOO_LARGE.items(), capped(start, 100, 60, TOO_LARGE), strict=True):
        assert status == 1, line
        assert f"{limit.request} is limited to {limit.most:,} {limit.unit}" in message, line


@linux
@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("line", "megabytes"), [("design -n 10000", 400), ("design -t ring -n 1000000", 1500)])
def test_large_requests_fit_their_memory(start, line, megabytes):
    ((status, message),) = capped(start, megabytes, 400, [line])
    assert status == 0, message


@pytest.mark.parametrize(
    "request_too_much",
    [
        lambda: topokit.design("ring", 10**9),
        lambda: topokit.recommend(10**9),
        lambda: Limits(10**9, max_degree=3),
        lambda: Network.uniform(10**9, "1Gbit/s"),
    ],
)
def test_python_has_the_same_limits(request_too_much):
    with pytest.raises(InputError, match=r"is limited to [0-9,]+ nodes, got 1,000,000,000"):
        request_too_much()


@pytest.mark.parametrize(
    "name",
    ["ring", "star", "tree", "exponential", "hypercube", "base", "erdos-renyi", "random-geometric", "epidemic-local"],
)
def test_sparse_topologies_of_a_million_nodes_are_within_the_limits(name):
    assert TOPOLOGIES[name].promise(2**20).nonzeros(2**20) < sizes.PERIOD_NONZEROS_LIMIT.most / 2
    TOPOLOGIES[name].require(2**20)


@pytest.mark.parametrize(
    "name",
    ["star", "tree", "barbell", "lollipop", "erdos-renyi", "half-random", "random-geometric", "two-level", "base"],
)
def test_the_estimate_of_a_period_is_near_its_nonzero_weights(name):
    built = sum(np.count_nonzero(W.to_dense()) for W in topokit.design(name, 100).rounds)
    assert 0.9 * built <= TOPOLOGIES[name].promise(100).nonzeros(100) <= 1.5 * built


def test_every_limit_is_stated_by_its_error():
    for limit in LIMITS:
        limit.check(limit.most)
        with pytest.raises(limit.error, match=f"{limit.request} is limited to {limit.most:,} {limit.unit}"):
            limit.check(limit.most + 1)


def test_the_limits_in_the_docs_are_those_of_the_code():
    stated = {request: limit for request, limit in marked_rows("install.md", "limits") if request.startswith("a ")}
    assert stated
    assert stated.items() <= {limit.request: f"{limit.most:,} {limit.unit}" for limit in LIMITS}.items()
