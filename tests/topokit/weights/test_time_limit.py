"""Solvers start no work that would end after twice their time limit."""

import time
from itertools import islice

import networkx as nx
import numpy as np
import pytest

from topokit import Schedule, design, recommend
from topokit.errors import InputWarning
from topokit.network import Network
from topokit.system.search import Search
from topokit.weights.optimal import admm, certificate, weight_problem
from topokit.weights.optimal.recheck import check_optimality
from topokit.weights.optimal.time_limit import NoTimeError, SolverSeconds, require_time

from support.cases.directed_graphs import kautz

DENSE = nx.gnp_random_graph(20, 0.5, seed=1)


def design_without_time(monkeypatch, *what, **options):
    monkeypatch.setattr("topokit.system.search.NEGLIGIBLE_SECONDS", 0)
    with pytest.warns(InputWarning, match="too short for one step"):
        schedule = design(*what, weights="fmmc", weight_options={"time_limit": 1e-9, **options})
    assert schedule.origin.was_stopped_by("time")
    return schedule


@pytest.mark.parametrize(
    ("graph", "options"),
    [
        *(
            (DENSE, {"method": name})
            for name in ("auto", "closed-form", "interior-point", "first-order", "admm", "sdp")
        ),
        (DENSE, {"upper": 0.05}),
        (DENSE, {"self_loops": False}),
        (kautz(12), {}),
    ],
)
def test_without_time_for_a_step_the_weights_are_valid_and_claim_no_bound(monkeypatch, graph, options):
    schedule = design_without_time(monkeypatch, graph, **options)
    proof = check_optimality(Schedule.loads(schedule.dumps()))
    assert proof.lower == 0
    assert proof.slem == pytest.approx(np.linalg.norm(np.asarray(schedule) - 1 / len(graph), 2))
    if options.keys() <= {"method"}:
        assert proof.slem <= design(graph).claims.period_contraction + 1e-12


def test_periods_and_networks_keep_their_default_weights_without_time(monkeypatch):
    period = design_without_time(monkeypatch, "one-peer-exponential", 6)
    assert period.content_hash == design("one-peer-exponential", 6).content_hash
    on_network = design_without_time(monkeypatch, DENSE, network=Network.uniform(20, "1Gbit/s"), message_bytes="1MB")
    np.testing.assert_allclose(on_network, design(DENSE))


def test_the_last_step_begins_early_enough(monkeypatch):
    monkeypatch.setattr(time, "monotonic", lambda: 100.0)
    search = Search(deadline=110.0)
    require_time(search, "admm", SolverSeconds(setup=1, step=3, finish=4))
    assert search.deadline == 110
    require_time(search, "admm", SolverSeconds(setup=1, step=9, finish=4))
    assert search.deadline == 107
    with pytest.raises(NoTimeError):
        require_time(search, "admm", SolverSeconds(setup=8, step=9, finish=4))


def test_admm_reads_the_clock_after_each_step(monkeypatch):
    steps = []
    monkeypatch.setattr(admm._AndersonAcceleration, "record", lambda *step: steps.append(step))
    list(islice(admm.admm_iterates(weight_problem(DENSE, "fdla"), deadline=0), 2))
    assert len(steps) == 1


def test_the_bound_from_a_dense_product_equals_that_from_the_edges(monkeypatch):
    schedule = design(DENSE, weights="fmmc")
    by_edge = check_optimality(schedule).lower
    monkeypatch.setattr(certificate, "MIN_TERMS_FOR_PRODUCT", 0)
    monkeypatch.delattr(certificate.Certificate, "_gains_by_edge")
    assert check_optimality(schedule).lower == pytest.approx(by_edge, abs=1e-12)


@pytest.mark.slow
@pytest.mark.timed
@pytest.mark.filterwarnings("ignore:the time limit is too short")
@pytest.mark.parametrize("method", ["auto", "interior-point", "first-order", "admm"])
@pytest.mark.parametrize(("name", "nodes"), [("half-random", 900), ("star", 3000), ("grid", 900)])
def test_twice_the_limit_suffices(name, nodes, method):
    def seconds(**keywords):
        begin = time.process_time()
        design(name, nodes, **keywords)
        return time.process_time() - begin

    assert seconds(weights="fdla", weight_options={"time_limit": 2, "method": method}) <= 4 + seconds()


def test_a_ranking_that_has_used_up_its_default_time_still_optimises_weights(monkeypatch):
    monkeypatch.setattr("topokit.system.search.NEGLIGIBLE_SECONDS", 0)
    monkeypatch.setattr("topokit.request.judge.DEFAULT_SEARCH_SECONDS", 1e-9)
    monkeypatch.setattr("topokit.request.judge.MIN_SEARCH_SECONDS", 1e-9)
    monkeypatch.setattr("topokit.request.on_links.MIN_DEFAULT_SOLVER_SECONDS", 1000)  # however busy the machine is
    ranking = recommend(nx.star_graph(4), goal="agreement")
    rounds = {candidate.parameters.get("weights"): candidate.rounds for candidate in ranking.candidates}
    assert (rounds["fdla"], rounds["metropolis-hastings"]) == (18, 31)  # the SLEMs are 2/3 and 4/5
