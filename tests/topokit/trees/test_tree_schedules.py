"""Schedules of trees: their file, their analysis, their place in comparisons and rankings, and their picture."""

import json
from fractions import Fraction

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import topokit
from topokit import InputError, Schedule, ScheduleError
from topokit.kinds import Trees
from topokit.learned.placement.renumbering import renumbered
from topokit.network import Host, Link, Network, Site, bytes_per_node, round_seconds
from topokit.trees import Tree, even_trees, prove_trees, stored_design, tree_seconds, trees_among

pytestmark = pytest.mark.integration

NAMES = ("oslo1", "oslo2", "bern1", "bern2", "rome1", "rome2")
TWO = (Tree(Fraction(1, 3), (-1, 0, 1)), Tree(Fraction(2, 3), (2, 2, -1)))


def three_sites(oslo=1e6, bern=1.6e6):
    hosts = tuple(Host(name, (k,), 1e8, 1e8) for k, name in enumerate(NAMES))
    sites = (Site("oslo", (0, 1), oslo, 5 * oslo), Site("bern", (2, 3), bern, bern), Site("rome", (4, 5), 1e7, 1e7))
    return Network(hosts, (Link(None, None, 1e8, 1e-3),), sites=sites)


def designed(network, size="10GB"):
    return topokit.design("tree-packing", network.nodes, network=network, message_bytes=size)


@pytest.fixture(scope="module")
def schedule():
    return designed(three_sites())


def test_summing_along_the_trees_gives_the_mixing_matrix(schedule):
    def total(tree, node):
        return np.eye(len(tree.parents))[node] + sum(total(tree, child) for child in tree.children(node))

    for trees in (TWO, even_trees(5), schedule.trees):
        matrix = Trees(trees).round(3).to_dense()
        for tree in trees:
            np.testing.assert_allclose(np.tile(total(tree, tree.root) / len(matrix), (len(matrix), 1)), matrix)


@pytest.mark.parametrize("suffix", [".json", ".json.gz", ".npz"])
def test_files_keep_trees_labels_and_network(schedule, suffix, tmp_path):
    schedule.save(tmp_path / f"trees{suffix}")
    again = Schedule.load(tmp_path / f"trees{suffix}")
    assert (again, again.kind, again.trees, again.labels) == (schedule, "trees", schedule.trees, NAMES)
    assert stored_design(again).network == three_sites()
    assert again != Schedule.of(Trees(even_trees(6)))
    assert topokit.design("complete", 6).trees is None


@pytest.mark.parametrize(
    ("tree", "message"),
    [
        ({"share": "1/2"}, r"add up to 1 \+0.167"),
        ({"share": "4/3"}, r"trees\[0\]: the share is 4/3"),
        ({"share": 0.5}, r"trees\[0\].share"),
        ({"parents": [-1, 2, 1]}, r"trees\[0\]: the parents of node 1 form a cycle"),
        ({"parents": [-1, -1, 1]}, "2 nodes have the parent -1"),
        ({"parents": [1, 2, 0]}, "0 nodes have the parent -1"),
        ({"parents": [-1, 0, 3]}, "the parent of node 2 is 3; expected 0 to 2"),
        ({"parents": [-1, 0]}, "found 2 parents; expected one for each of 3 nodes"),
        ({"parents": [-1, 0, 0]}, "does not match its hash"),
    ],
)
def test_wrong_trees_are_refused(tree, message):
    document = json.loads(Schedule.of(Trees(TWO)).dumps())
    document["trees"][0] |= tree
    with pytest.raises(ScheduleError, match=message):
        Schedule.loads(json.dumps(document))


@given(st.lists(st.integers(-2, 5), max_size=6))
@settings(max_examples=150, derandomize=True, deadline=None)
def test_parents_are_accepted_exactly_if_every_node_reaches_the_one_root(parents):
    def reaches_root(node):
        for _ in parents:
            node = parents[node]
            if not 0 <= node < len(parents):
                return node == -1
        return False

    if parents.count(-1) == 1 and all(map(reaches_root, range(len(parents)))):
        assert Tree(Fraction(1), parents).depth < len(parents)
    else:
        with pytest.raises(ScheduleError):
            Tree(Fraction(1), parents)


def test_the_report_has_the_bounds_and_the_bottleneck(schedule):
    report = topokit.analyze(Schedule.loads(schedule.dumps()))
    bounds = report.trees.bounds
    assert report.exact_averaging.status == "proved"
    assert (bounds.price_bound, bounds.cut_bound) == pytest.approx((1e4, 1e4))
    assert bounds.cut == ("oslo1", "oslo2")
    # With twice oslo's rate, bern's uplink of 1.6 MB/s decides.
    assert bounds.bottleneck.saving == pytest.approx(1 - 1 / 1.6, abs=0.005)
    lines = dict(report.lines())
    assert lines["bottleneck"].startswith("oslo's uplink: doubling its bandwidth would save 3")
    assert "returns it along the same edges" in lines["lower bound"]
    assert json.loads(json.dumps(report.to_dict()))["trees"]["bounds"]["bottleneck"]["parts"] == ["oslo's uplink"]


@pytest.mark.parametrize(
    ("network", "size", "sentence"),
    [
        (three_sites(bern=1e6), "10GB", "oslo's uplink and bern's uplink: doubling their bandwidth would save 50%"),
        (
            Network.uniform(2, 1e6),
            "10GB",
            "network card and the link between node 0 and node 1: doubling their bandwidth",
        ),
        (Network.uniform(4, 1e9, 0.1), "1kB", "latency and the CPU time per piece"),
    ],
)
def test_the_bottleneck_is_described_if_it_is_not_a_single_part(network, size, sentence):
    assert sentence in prove_trees(designed(network, size)).bounds.bottleneck.sentence()


def test_the_bound_is_computed_from_the_stored_prices():
    document = json.loads(designed(Network.uniform(4, 1e6)).dumps())
    packing = document["provenance"]["packing"]
    prices = packing["certificate"]["prices"]

    def refused(message):
        with pytest.raises(ScheduleError, match=message):
            topokit.analyze(Schedule.loads(json.dumps(document)))

    prices[0]["price"] = 0.0
    refused("claims a lower bound of 15000 s, but its prices prove only 10000 s")
    prices[0]["where"] = [9]
    refused("which its network does not have")
    prices[0]["price"] = -1.0
    refused(r"provenance.packing.certificate.prices.0.price")
    prices.clear()
    packing["certificate"]["links"] = "nonsense"
    refused("provenance.packing: its links")


def test_messages_and_seconds_are_those_of_the_trees_and_not_of_their_matrix():
    schedule = Schedule.of(Trees(TWO))
    report = topokit.analyze(schedule)
    assert (report.messages_per_period, report.messages_to_shrink) == (4, pytest.approx(5 / 3))
    assert report.trees.bounds is None
    assert bytes_per_node(schedule, 300) == pytest.approx((400, 500))
    network = Network.uniform(3, 1e6, 0.01)
    assert round_seconds(schedule, network, 3e6).seconds == tree_seconds(TWO, network, 3e6)


def test_trees_among_some_nodes_are_designed_for_their_part_of_the_network(schedule):
    left = trees_among(schedule, [5, 2, 3])
    assert left.labels == ("rome2", "bern1", "bern2")
    assert prove_trees(left).bounds.seconds == pytest.approx(1e10 / 1.6e6, rel=0.01)
    assert trees_among(schedule, [4]).trees == even_trees(1)
    assert trees_among(topokit.design("tree-packing", 6), [1, 2, 4]).trees == even_trees(3)
    with pytest.raises(InputError, match="one or more distinct numbers from 0 to 5"):
        trees_among(schedule, [1, 1])


def test_renumbered_trees_follow_their_hosts(schedule):
    moved = renumbered(schedule, [2, 0, 4, 1, 5, 3])
    assert moved.trees != schedule.trees
    seconds = [round_seconds(each, three_sites(), 1e9).seconds for each in (schedule, moved)]
    assert seconds[0] == pytest.approx(seconds[1])


def test_comparisons_and_rankings_design_the_trees_for_their_network(schedule):
    how = {"network": three_sites(), "message_bytes": "10GB"}
    expected = tree_seconds(schedule.trees, three_sites(), "10GB")
    for names, row in ((["ring"], "all-reduce (tree-packing)"), (["tree-packing"], "tree-packing-6")):
        rows = topokit.compare(names, 6, columns=["seconds_per_round"], **how).rows
        seconds = {each["name"]: each["seconds_per_round"] for each in rows}
        assert seconds[row] == expected < seconds["all-reduce (ring)"]
    best = topokit.recommend(3, network=Network.uniform(3, 1e6), message_bytes="1GB").best
    assert (best.name, best.seconds) == ("tree-packing", pytest.approx(4 / 3 * 1e3, rel=1e-3))


def test_a_network_needs_a_size():
    with pytest.raises(InputError, match="needs both network and message_bytes"):
        topokit.design("tree-packing", 6, network=three_sites())


def test_trees_take_no_weights():
    with pytest.raises(InputError, match="tree-packing does not accept weights"):
        topokit.design("tree-packing", 6, weights="fmmc")


def test_the_picture_draws_larger_shares_wider():
    together, larger, smaller = topokit.plot_graph(Schedule.of(Trees(TWO))).axes
    # The collections of a panel are the unused links, the edges of the trees, and the nodes.
    widths = [np.array(axes.collections[1].get_linewidths()) for axes in (together, larger, smaller)]
    unit = widths[2][0]
    assert [sorted((each / unit).round(6)) for each in widths] == [[1, 2, 3], [2, 2], [1, 1]]
    assert larger.get_xlabel() == "66.7%, depth 1"


def test_redesigned_trees_read_a_size_that_was_given_as_text():
    whole = topokit.design("tree-packing", 4, network=Network.uniform(4, "1Gbit/s"), message_bytes="1GB")
    assert stored_design(trees_among(whole, [0, 1, 2], "2MB")).message_bytes == 2e6
