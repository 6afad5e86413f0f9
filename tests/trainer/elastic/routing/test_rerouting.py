"""Trees that follow measured rates: the decisions on made-up reports, and a change of trees in a real run."""

import random
import threading
from collections import Counter
from fractions import Fraction
from itertools import permutations

import numpy as np
import pytest

from topokit.network import Host, Link, Network
from topokit.trees import Tree, even_trees
from topokit_trainer.elastic.monitoring.activity import Activity
from topokit_trainer.elastic.quorum.log import Entry, read_log
from topokit_trainer.elastic.quorum.reports import SiteReport, Transfer
from topokit_trainer.elastic.quorum.roles import Quorum
from topokit_trainer.elastic.routing.links import relayed_pairs
from topokit_trainer.elastic.routing.rerouting import Rerouter
from topokit_trainer.elastic.routing.schedules import QuorumSchedules

from support.elastic.threads import EVERY, LR, are_equal, assert_replays, events, run_sites, two_layers

pytestmark = pytest.mark.integration

SIZE = 10**7
RATE = 1e6
AB = {("a", "b"), ("b", "a")}


def loads(trees, sites):
    """Return the share of the vector that crosses each link, in each direction."""
    found = Counter()
    for tree in trees:
        for node, parent in enumerate(tree.parents):
            if parent >= 0:
                found[sites[node], sites[parent]] += tree.share
                found[sites[parent], sites[node]] += tree.share
    return found


def gather_loads(trees, sites):
    """Return the messages that cross each link in a gather: those of the sites behind it."""
    found = Counter()
    for tree in trees:
        for node, parent in enumerate(tree.parents):
            if parent >= 0:
                below = subtree_size(tree, node)
                found[sites[node], sites[parent]] += tree.share * below
                found[sites[parent], sites[node]] += tree.share * (len(sites) - below)
    return found


def subtree_size(tree, root):
    return 1 + sum(subtree_size(tree, node) for node, parent in enumerate(tree.parents) if parent == root)


def one_is_slow(pair):
    return RATE / 10 if pair in AB else RATE


def all_are_fast(_):
    return RATE


class Simulation:
    """Sites whose links carry their bytes independently of each other."""

    def __init__(self, sites, network=None, size=SIZE, gathers=False):
        self.sites = tuple(sites)
        self.relayed = {}
        self.unforeseen = 0.0  # seconds that trees other than the even ones lose, besides those on their links
        self.history = []
        self.trees = []
        self.news = []
        self._size = size
        self._loads = gather_loads if gathers else loads
        self._schedules = QuorumSchedules("tree-packing", network, size, gathers)
        self._rerouters = {site: Rerouter(site, self._schedules) for site in "abcde"}
        self._received = {}
        self._seconds = 0.0

    def rounds(self, count, rate):
        """Return the seconds of the next exchanges."""
        return [self._round(rate) for _ in range(count)]

    def resume(self):
        """Restart all sites from a checkpoint, which has the history."""
        self._rerouters = {site: Rerouter(site, self._schedules) for site in self._rerouters}

    def _round(self, rate):
        reports = [self._report(site) for site in self.sites]
        quorum = Quorum(reports)
        self.news += [what for _, what in quorum.events(self.sites)]
        self.history.append(Entry(time=0, round=0, step=0, events=[], reports=reports).model_dump_json())
        trees = self._schedules.rerouted(quorum) or self._schedules.trees(self.sites, relayed_pairs(reports))
        self.trees.append(trees)
        sizes = {pair: int(share * self._size) for pair, share in self._loads(trees, self.sites).items()}
        self._received = {pair: Transfer(size, size / rate(pair)) for pair, size in sizes.items()}
        self._seconds = max(transfer.seconds for transfer in self._received.values())
        if trees != even_trees(len(self.sites)):
            self._seconds += self.unforeseen
        return self._seconds

    def _report(self, site):
        return SiteReport(
            site=site,
            replica=site,
            steps=1,
            exchange_seconds=self._seconds,
            quorums=len(self.history),
            received={pair[0]: transfer for pair, transfer in self._received.items() if pair[1] == site},
            relayed=self.relayed.get(site, {}),
            routes=self._rerouters[site].propose(self.history),
        )


def least_seconds(sites):
    """A tree has n - 1 edges, so no trees are faster than those that fill all links."""
    pairs = sites * (sites - 1) // 2
    return (sites - 1) * SIZE / (RATE * (pairs - 0.9))


def described(sites):
    return Network(tuple(Host(name, (k,)) for k, name in enumerate(reversed(sites))), (Link(None, None, RATE),))


@pytest.mark.parametrize(("sites", "network"), [("abc", None), ("abcd", None), ("abcd", described("abcd"))])
def test_the_trees_avoid_a_link_that_falls_to_a_tenth(sites, network):
    run = Simulation(sites, network)
    run.rounds(4, all_are_fast)
    seconds = run.rounds(15, one_is_slow)
    assert seconds[0] > 4 * least_seconds(len(sites))
    assert max(seconds[3:]) <= 1.15 * least_seconds(len(sites))
    assert len(set(run.trees)) == 2
    assert len(run.news) == 1


@pytest.mark.slow
def test_a_link_that_recovers_is_used_again():
    run = Simulation("abc")
    run.rounds(5, one_is_slow)
    run.rounds(70, all_are_fast)
    assert set(run.trees[-5:]) == {even_trees(3)}


@pytest.mark.slow
def test_retries_of_a_link_that_stays_slow_cost_a_tenth():
    run = Simulation("abc")
    seconds = run.rounds(130, one_is_slow)[3:]
    assert run.trees[3:].count(even_trees(3)) == 2
    assert np.mean(seconds) <= 1.11 * np.median(seconds)
    assert len(run.news) == 1


def test_trees_that_turn_out_slower_are_dropped_and_not_tried_again_soon():
    run = Simulation("abc")
    run.unforeseen = 100.0
    run.rounds(30, one_is_slow)
    assert [number for number, trees in enumerate(run.trees) if trees != even_trees(3)] == [3, 4, 5]
    assert run.news[1:] == ["restored the default trees, because the adapted ones were slower"]


def one_is_very_slow(pair):
    return RATE / 100 if pair in AB else RATE


def test_a_resumed_run_remembers_a_slow_link_that_its_trees_no_longer_use():
    run = Simulation("abc")
    before = run.rounds(30, one_is_very_slow)
    run.resume()
    assert set(run.rounds(8, one_is_very_slow)) == {before[-1]}


@pytest.mark.slow
def test_a_bad_successor_of_adapted_trees_is_not_replaced_by_default_trees_that_are_worse(monkeypatch):
    monkeypatch.setattr("topokit_trainer.elastic.routing.rerouting.CATCH_UP", 3)  # so that the slow link is forgotten
    run = Simulation("abc")
    before = run.rounds(8, one_is_very_slow)
    run.resume()
    seconds = run.rounds(8, one_is_very_slow)
    assert seconds[0] > 10 * before[-1]
    assert max(seconds[3:]) <= 1.15 * before[-1]


@pytest.mark.parametrize("latency", [None, 0.1])
def test_rates_beyond_one_tcp_window_per_round_trip_count(latency):
    hosts = described("abc").hosts
    network = None if latency is None else Network(hosts, (Link(None, None, 1000 * RATE, latency),))
    run = Simulation("abc", network, size=1000 * SIZE)
    seconds = run.rounds(6, lambda pair: 1000 * one_is_slow(pair))
    assert max(seconds[3:]) <= 1.15 * least_seconds(3)


def test_the_speedup_for_sparse_messages_is_predicted_from_the_loads_of_a_gather():
    run = Simulation("abcd", gathers=True)
    seconds = run.rounds(4, one_is_slow)
    (news,) = run.news
    assert float(news.split()[-1]) == pytest.approx(seconds[0] / seconds[-1], rel=0.05)


def test_noise_and_single_hiccups_change_nothing():
    generator = random.Random(0)
    run = Simulation("abc")
    for _ in range(5):
        run.rounds(5, lambda _: RATE * generator.uniform(0.75, 1.25))
        run.rounds(1, one_is_slow)
    assert set(run.trees) == {even_trees(3)}


def test_small_messages_change_nothing():
    run = Simulation("abc", size=30_000)
    seconds = run.rounds(10, lambda pair: 20_000 if pair in AB else RATE)
    assert min(seconds) == pytest.approx(1)
    assert set(run.trees) == {even_trees(3)}


def test_small_messages_count_on_a_very_slow_link():
    run = Simulation("abc", size=90_000)
    seconds = run.rounds(6, lambda pair: 10_000 if pair in AB else RATE)
    assert seconds[0] == pytest.approx(6)
    assert max(seconds[3:]) < 0.5


def test_the_next_site_designs_the_trees_when_the_first_one_leaves():
    def rate(pair):
        return RATE / 10 if set(pair) == {"b", "c"} else RATE

    run = Simulation("abcd")
    run.rounds(5, rate)
    run.sites = tuple("bcd")
    seconds = run.rounds(4, rate)
    assert run.trees[5] == even_trees(3)
    assert max(seconds[1:]) <= 1.15 * least_seconds(3)


@pytest.mark.parametrize("network", [None, described("abcd")])
def test_relayed_links_are_not_used_however_slow_the_others_are(network):
    run = Simulation("abcd", network)
    run.relayed = {"c": {"d": "a"}}
    run.rounds(5, lambda pair: RATE / 10 if set(pair) == {"a", "c"} else RATE)
    assert len(set(run.trees)) == 2
    assert not any(loads(trees, "abcd")["c", "d"] for trees in run.trees)


def test_designed_trees_are_dropped_at_once_when_one_of_their_links_becomes_relayed():
    run = Simulation("abc")
    run.rounds(5, one_is_slow)
    run.relayed = {"a": {"c": "b"}}
    run.rounds(1, one_is_slow)
    assert run.trees[-1] == (Tree(Fraction(1), (1, -1, 1)),)


def test_relayed_links_join_what_direct_links_do_not():
    schedules = QuorumSchedules("tree-packing", None, SIZE)
    assert schedules.trees(tuple("abc"), frozenset(permutations("abc", 2))) == even_trees(3)
    direct = {frozenset("ab"), frozenset("bc")}
    relayed = frozenset(pair for pair in permutations("abcd", 2) if frozenset(pair) not in direct)
    used = {frozenset(pair) for pair in loads(schedules.trees(tuple("abcd"), relayed), "abcd")}
    assert frozenset("ac") not in used
    assert frozenset("bd") in used


@pytest.fixture
def slow_link(monkeypatch):
    """Make all sites report that the link between a and b is slow, and let a small model count as large."""
    take = Activity.take
    create = QuorumSchedules.__init__

    def made_up(self):
        fields = take(self)
        site = threading.current_thread().name
        rates = {peer: one_is_slow((peer, site)) for peer in fields["received"]}
        return fields | {"received": {peer: Transfer(SIZE, SIZE / rate) for peer, rate in rates.items()}}

    monkeypatch.setattr(Activity, "take", made_up)
    monkeypatch.setattr(QuorumSchedules, "__init__", lambda self, name, links, *_: create(self, name, links, SIZE))


def test_a_change_of_trees_loses_nothing_of_what_compression_held_back(slow_link, tmp_path):
    """With plain averaging, the weights have moved by the mean of all local steps, less the errors that remain."""
    moved = []

    def hook(site):
        gradient = np.random.default_rng([ord(site.name), site.step]).normal(size=(8, 8)).astype(np.float32)
        site.model[0].weight.grad = site.model[0].weight.new_tensor(gradient)
        site.optimizer.step()
        moved.append(LR * gradient)

    options = {"outer": "average", "compressor": "int:2", "hook": hook, "learns": (), "steps": 6 * EVERY}
    sites = run_sites("abc", log=tmp_path, **options)
    assert sum("adapted the trees" in event for event in events(tmp_path)) == 1
    assert Quorum(read_log(tmp_path)[-3].reports).routes.trees
    errors = sum(site.mixer._state.outer.errors[0][0, :64].numpy() for site in sites.values())
    start = two_layers()[0].weight.detach().numpy().ravel()
    assert np.abs(errors).max() > 1e-2
    np.testing.assert_allclose(3 * (start - sites["a"].last[:64]) + errors, sum(moved).ravel(), atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("outer", ["diloco", "sparseloco"])
def test_a_joiner_and_a_replay_use_the_trees_of_the_reports(slow_link, tmp_path, monkeypatch, outer):
    def hook(site):
        if site.at("a", 4 * EVERY):
            site.run.start("d")

    options = {"outer": outer, "hook": hook, "steps": 7 * EVERY}
    sites = run_sites("abc", log=tmp_path, **options)
    routes = [Quorum(entry.reports).routes for entry in read_log(tmp_path)]
    assert {"".join(found.sites) for found in routes if found} == {"abc", "abcd"}
    assert not any("got no" in event for event in events(tmp_path))
    assert are_equal(sites.values(), 7 * EVERY)
    monkeypatch.setattr("topokit_trainer.elastic.routing.rerouting.pack_trees", None)  # a replay needs no solver
    assert_replays(tmp_path, sites, **options)
