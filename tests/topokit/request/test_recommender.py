"""`topokit.recommend`: the ranking follows from its rule, recomputed here from dense matrices."""

from functools import cache
from math import ceil, log

import numpy as np
import pytest

from topokit import design
from topokit.analysis.comparison import compare
from topokit.errors import GraphError, InputError, InputWarning
from topokit.kinds import Drawn
from topokit.network import Host, Link, Network, allreduce_seconds, round_seconds
from topokit.registry import TOPOLOGIES, TopologyRegistry
from topokit.request import candidate_sources, for_agreement, on_any_links
from topokit.request.recommender import Candidate, Recommendation, recommend
from topokit.schedule import Schedule

recommended = cache(recommend)  # by all families: not for tests that use `periodic`
designed = cache(design)


@pytest.fixture
def periodic(monkeypatch):
    """Leave out what takes most of the time: the families that draw their rounds, and the search."""
    chosen = TopologyRegistry("topology")
    for entry in TOPOLOGIES.values():
        if entry.kind != "random":
            chosen.add(entry)
    monkeypatch.setattr(on_any_links, "TOPOLOGIES", chosen)
    monkeypatch.setattr(candidate_sources, "MAX_NODES_FOR_SEQUENCE_SEARCH", 0)
    monkeypatch.setattr(on_any_links, "design", designed)


def count_by_brute_force(schedule):
    """Messages of the busiest node until every error has shrunk 1000 times, from nothing but dense matrices."""
    if schedule.period is None:
        expected = schedule.claims.expected_contraction
        sent = np.mean([W.to_dense()[~np.eye(W.nodes, dtype=bool)] != 0 for W in map(schedule.round, range(100))])
        # Two nodes that always meet agree after one round.
        rounds = ceil(log(1e-6) / log(expected)) if expected > 1e-12 else 1
        return pytest.approx((schedule.nodes - 1) * sent * rounds)
    rounds = [W.to_dense() for W in schedule.rounds]
    nodes = len(rounds[0])
    sends = [(W != 0).sum(axis=0) - (W.diagonal() != 0) for W in rounds]
    state, t, sent = np.eye(nodes), 0, np.zeros(nodes, dtype=int)
    while np.linalg.norm(state - 1 / nodes, 2) > 1e-3 * (1 + 1e-9):
        state, sent, t = rounds[t % len(rounds)] @ state, sent + sends[t % len(rounds)], t + 1
    return int(sent.max())


@pytest.mark.integration
@pytest.mark.parametrize("nodes", [12, pytest.param(16, marks=pytest.mark.slow)])
def test_scores_and_order_follow_from_the_rule(nodes):
    recommendation = recommended(nodes)
    ranked = [c for c in recommendation.candidates if c.ranked]
    for candidate in ranked:
        assert candidate.score == count_by_brute_force(candidate.schedule)
        built = design(candidate.name, nodes, **candidate.parameters)
        assert built.content_hash == candidate.schedule.content_hash
    costly = [c.max_degree == nodes - 1 and c.rounds == 1 and nodes > 3 for c in ranked]
    assert costly == sorted(costly)  # all-to-all exchanges come last
    scores = [c.score for c, last in zip(ranked, costly, strict=True) if not last]
    assert scores == sorted(scores)
    assert recommendation.best is ranked[0]


def every_exact_schedule(nodes):
    """All registered sequences and graphs that average exactly, whether ranked or not, with up to four peers."""
    for entry in TOPOLOGIES.values():
        if entry.kind == "random" or entry.name == "circulant":
            continue
        numbers = [{key: value} for key in ("peers", "degree") if key in entry.parameters for value in range(1, 5)]
        for parameters in numbers or [{}]:
            try:
                schedule = designed(entry.name, nodes, **parameters)
            except (GraphError, InputError):
                continue
            if schedule.claims.exact_averaging and schedule.copies == 1 and schedule.mixing == "doubly-stochastic":
                yield schedule


@pytest.mark.integration
@pytest.mark.parametrize("nodes", [7, *(pytest.param(n, marks=pytest.mark.slow) for n in (12, 25, 60, 64))])
def test_no_named_schedule_needs_fewer_messages_than_the_recommended_one(periodic, nodes):
    counts = [(s.rounds, count_by_brute_force(s)) for s in every_exact_schedule(nodes)]
    peers = [
        max(max((W.to_dense() != 0).sum(axis=a).max() for a in (0, 1)) - 1 for W in rounds) for rounds, _ in counts
    ]
    for limit in (1, 2, 3, 4):
        recommendation = recommend(nodes, max_degree=limit)
        best = recommendation.best
        fewest = min(count for (_, count), most in zip(counts, peers, strict=True) if most <= limit)
        assert count_by_brute_force(best.schedule) == best.score <= fewest
        for candidate in recommendation.candidates:
            if candidate.ranked and candidate.score < 2 * fewest:
                assert candidate.score == count_by_brute_force(candidate.schedule)


def test_fewest_selects_the_metric_of_the_ranking(periodic):
    found = recommend(12, fewest="rounds")
    ranked = [c.rounds for c in found.candidates if c.ranked and c.name != "complete"]
    assert ranked == sorted(ranked)
    assert "in the fewest rounds" in found.sentence()
    assert recommend(12).best.rounds > found.best.rounds
    known = {"network": Network.uniform(2, "1Gbit/s"), "message_bytes": "100MB"}
    assert recommend(2, fewest="messages", **known).fewest == "messages"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"nodes": 1}, "at least 2 nodes, got 1"),
        ({"nodes": 8, "max_degree": 0}, "max_degree must be at least 1, got 0"),
        ({"nodes": 8, "fewest": "seconds"}, "fewest: predicting seconds requires a network"),
        ({"nodes": 8, "fewest": "bytes"}, "expected one of rounds, messages, seconds"),
    ],
)
def test_refusals(arguments, message):
    with pytest.raises(InputError, match=message):
        recommend(**arguments)


@pytest.mark.slow
def test_a_short_search_beats_the_named_topologies(periodic, monkeypatch):
    monkeypatch.setattr(candidate_sources, "MAX_NODES_FOR_SEQUENCE_SEARCH", 7)
    best = recommend(7, max_degree=2).best
    assert (best.name, best.parameters) == ("learned-sequence", {"period": 3, "max_degree": 2, "seed": 0})
    assert (best.score, best.exact) == (count_by_brute_force(best.schedule), True) == (4, True)


@pytest.mark.parametrize("nodes", [2, 12])
def test_every_topology_is_listed_once_and_unranked_ones_have_a_reason(nodes):
    candidates = [c for c in recommended(nodes).candidates if c.name not in ("learned-sequence", "tree-packing")]
    names = [TOPOLOGIES.resolve(c.name)[0].name for c in candidates]
    assert sorted(names) == sorted(entry.name for entry in TOPOLOGIES.values() if entry.ranked)
    for candidate in candidates:
        assert candidate.why
        if candidate.schedule is not None and candidate.schedule.copies > 1:
            assert not candidate.ranked
            assert "which plain D-SGD cannot use" in candidate.why
        entry, preset = TOPOLOGIES.resolve(candidate.name)
        if entry.obstacle(nodes, **preset, **candidate.parameters) is not None:
            assert not candidate.ranked
            assert "needs" in candidate.why


@pytest.mark.parametrize("limits", [{"max_degree": 1}, {"max_degree": 3, "undirected": True}])
def test_ranked_candidates_respect_the_limits(limits):
    ranked = [c for c in recommended(12, **limits).candidates if c.ranked]
    assert ranked
    for candidate in ranked:
        for t in range(20):
            W = candidate.schedule.round(t)
            dense = W.to_dense()
            peers = (dense != 0).sum(axis=0).max() - 1
            assert peers <= limits["max_degree"]
            assert "undirected" not in limits or (dense == dense.T).all()


def test_if_nothing_fits_the_sentence_names_the_smallest_degree():
    out = (
        Candidate("torus", {}, False, "too much", max_degree=4),
        Candidate("ring", {}, False, "too much", max_degree=2),
        Candidate("petersen", {}, False, "has 10 nodes"),
    )
    recommendation = Recommendation(12, out)
    assert recommendation.best is None
    assert (
        recommendation.sentence() == "no topology fits: the smallest degree of any candidate for 12 nodes is 2 (ring)"
    )
    assert Recommendation(12, out[2:]).sentence() == "no topology fits: petersen has 10 nodes"


def test_the_complete_graph_is_not_built_where_it_is_large(periodic, monkeypatch):
    built = next(c for c in recommend(12).candidates if c.name == "complete")
    monkeypatch.setattr(on_any_links, "MAX_NODES_TO_BUILD_COMPLETE", 10)
    known = next(c for c in recommend(12).candidates if c.name == "complete")
    assert known.schedule is None
    assert known.to_dict() == built.to_dict()


def test_a_network_with_shared_cards_prefers_messages_inside_hosts(periodic):
    network = Network.uniform(8, "1Gbit/s", nodes_per_host=4)
    found = recommend(8, network=network, message_bytes="100MB", trees=False)
    assert found.best.name == "two-level"  # one of its two rounds stays inside hosts
    assert found.best.seconds == next(c.seconds for c in found.candidates if c.name == "one-peer-hypercube")
    for candidate in found.candidates:
        if candidate.ranked:
            seconds = round_seconds(candidate.schedule, network, "100MB").seconds
            assert candidate.seconds == pytest.approx(candidate.rounds * seconds)
    seconds = [c.seconds for c in found.candidates if c.ranked and c.name != "complete"]
    assert seconds == sorted(seconds)
    assert found.all_reduce == allreduce_seconds(network, "100MB")
    assert "in the least time" in found.sentence()
    assert f"ring all-reduce: {found.all_reduce:.4g} s" in found.sentence()


@pytest.mark.integration
def test_topologies_that_need_a_missing_link_are_unranked(periodic):
    hosts = tuple(Host(f"h{k}", (k,)) for k in range(4))
    both_ways = [(k, (k + step) % 4) for k in range(4) for step in (1, 3)]
    ring = Network(hosts, tuple(Link(*ends, 1e8) for ends in both_ways))
    found = recommend(4, network=ring, message_bytes="100MB")
    why = {c.name: None if c.ranked else c.why for c in found.candidates}
    assert why["ring"] is None
    assert why["complete"] == "the network has no link from h2 to h0, which a message needs"
    with pytest.warns(InputWarning, match=r"all-reduce \(tree\) left out"):
        table = compare("ring", 4, network=ring, message_bytes="100MB")
    assert [row["name"] for row in table.rows] == ["ring-4", "all-reduce (ring)", "all-reduce (tree-packing)"]
    assert table.left_out == ("all-reduce (tree) left out: it needs a link that the network does not have",)
    with pytest.raises(InputError, match="the network has no link from h2 to h0"):
        compare("complete", 4, network=ring, message_bytes="100MB")
    one_way = Network(hosts, (Link(0, 1, 1e8), Link(1, 2, 1e8), Link(2, 3, 1e8)))
    assert (
        "uses only links that exist in both directions"
        in recommend(4, network=one_way, message_bytes="100MB").sentence()
    )


SLOW_ROUNDS = [pytest.param(*case, marks=pytest.mark.slow) for case in ((35, None), (36, 5), (42, 4))]


@pytest.mark.parametrize(("nodes", "limit"), [(24, None), (35, 6), *SLOW_ROUNDS])
def test_no_exact_family_needs_fewer_rounds(periodic, nodes, limit):
    most = nodes - 2 if limit is None else limit
    best = recommend(nodes, max_degree=limit, fewest="rounds").best
    for entry in TOPOLOGIES.values():
        least = entry.parameters.get("peers")
        for given in [{}] if least is None else [{"peers": peers} for peers in range(least, most + 1)]:
            if entry.promise is not None and entry.obstacle(nodes, **given) is None:
                promise = entry.promise(nodes, **given)
                if promise.exact and promise.period and promise.degree <= most:
                    assert best.rounds <= promise.period, (entry.name, given)


@pytest.mark.integration
def test_a_large_ranking_builds_the_schedules_of_the_losers_again(monkeypatch):
    kept = recommended(12)
    monkeypatch.setattr(for_agreement, "MAX_NODES_TO_KEEP_SCHEDULES", 11)
    released = recommend(12)
    assert sum(isinstance(vars(c)["schedule"], Schedule) for c in released.candidates) == 1
    for one, other in zip(kept.candidates, released.candidates, strict=True):
        assert one.to_dict() == other.to_dict()
        assert (one.schedule and one.schedule.content_hash) == (other.schedule and other.schedule.content_hash)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("nodes", "limits"),
    [
        (24, {}),
        (23, {"max_degree": 1}),
        (27, {"fewest": "rounds", "max_degree": 2}),
        (18, {"undirected": True}),
        (
            15,
            {
                "max_degree": 2,
                "network": Network.uniform(15, latency="1ms", bandwidth="1Gbit/s"),
                "message_bytes": "1MB",
                "trees": False,
            },
        ),
    ],
)
def test_bounds_drop_only_candidates_that_lose_the_exhaustive_ranking(monkeypatch, nodes, limits):
    monkeypatch.setattr(on_any_links, "design", designed)
    monkeypatch.setattr(Drawn, "round", cache(Drawn.round))  # both rankings draw the same rounds
    exhaustive = recommend(nodes, **limits)
    monkeypatch.setattr(on_any_links, "DENSE_LIMIT", 0)
    monkeypatch.setattr(for_agreement, "_is_slow_to_measure", lambda s: s.period and s.copies == 1)
    bounded = recommend(nodes, **limits)
    assert bounded.best.to_dict() == exhaustive.best.to_dict()
    assert any(c.why.startswith("cannot win") for c in bounded.candidates)
    assert len(bounded.candidates) == len(exhaustive.candidates)
    measured = [c.to_dict() for c in exhaustive.candidates]
    assert all(c.to_dict() in measured for c in bounded.candidates if c.ranked)


@pytest.mark.integration
def test_a_large_ranking_names_what_it_drops_and_reports_its_progress(periodic):
    news = []
    found = recommend(1280, progress=news.append)
    dropped = {c.name: c.why for c in found.candidates if c.why.startswith("cannot win")}
    assert dropped == {"inner-outer-exponential": "cannot win: it needs more than the 11 messages of euclid"}
    assert found.best.name == "euclid"
    assert news[0].text == f"ranking 1 of {len(news)}: base"


def test_a_sequence_that_is_too_large_to_prove_still_wins(monkeypatch):
    chosen = TopologyRegistry("topology")
    for name in ("euclid", "random-regular"):
        chosen.add(TOPOLOGIES[name])
    monkeypatch.setattr(on_any_links, "TOPOLOGIES", chosen)
    monkeypatch.setattr("topokit.schedule.claims.MAX_PROOF_WORK", 1e6)  # give up the proof sooner
    euclid, ring = (c for c in recommend(10_007, max_degree=2).candidates if c.name in chosen)
    assert (euclid.name, euclid.exact, euclid.rounds) == ("euclid", None, TOPOLOGIES["euclid"].promise(10_007).period)
    assert ring.why.startswith("not measured: it is a ring")
