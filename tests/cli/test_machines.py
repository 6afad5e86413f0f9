"""``topokit design --keep``, ``--pin`` and ``--avoid``: a cluster that has changed."""

import json
import shlex

import numpy as np
import pytest

from topokit import design
from topokit.learned.placement.renumbering import renumbered
from topokit.schedule import Schedule

pytestmark = pytest.mark.integration

NETWORK = ["--model-size", "100MB", "--links", "links.csv"]
HOSTS = "abcdefgh"


@pytest.fixture(autouse=True)
def links(tmp_path):
    """A cluster of eight machines, one of them slow."""
    rates = {host: "1Gbit/s" if host == "g" else "10Gbit/s" for host in HOSTS}
    hosts = "".join(f"{host},{k},{rates[host]},{rates[host]}\n" for k, host in enumerate(HOSTS))
    text = f"host,nodes,send,receive\n{hosts}\nfrom,to,bandwidth,latency\n*,*,10Gbit/s,50us\n"
    (tmp_path / "links.csv").write_text(text)


def named_links(path, names=None):
    """Pairs of machines that exchange messages in a schedule file."""
    schedule = Schedule.load(path)
    names = names or schedule.labels
    dense = sum(schedule.round(t).to_dense() for t in range(schedule.period))
    return {frozenset((names[u], names[v])) for u, v in np.argwhere(dense) if u != v}


def test_the_schedule_of_a_cluster_that_lost_a_machine(run):
    base = ("design", "-t", "base-2")
    run(*base, "-n", 8, "-o", "old.json")
    outcome = run(*base, "-n", 7, *NETWORK, "--avoid", "c", "--keep", "old.json", "-o", "new.json")
    assert outcome.status == 0, outcome.stderr
    # The old nodes have no names: they are the hosts as the links file numbers them, with c among them.
    old, new = named_links("old.json", HOSTS), named_links("new.json")
    assert Schedule.load("new.json").labels == tuple("abdefgh")
    assert f"keeps {len(old & new)} of the {len(old)} links of old.json" in outcome.stderr
    assert "nodes were numbered: 0 = a, 1 = b, 2 = d, 3 = e" in outcome.stderr
    # When it is back, names say who is who.
    outcome = run(*base, "-n", 8, *NETWORK, "--keep", "new.json", "-o", "8.json")
    assert f"keeps {len(named_links('8.json') & new)} of the {len(new)} links of new.json" in outcome.stderr


def test_time_cost_of_keeping_old_links_is_reported(run):
    """The centre of a star sends most, and the old one was the slow machine."""
    renumbered(design("star", 8), [6, 1, 2, 3, 4, 5, 0, 7]).save("old.json")
    common = ["design", "-t", "star", "-n", 8, *NETWORK, "--keep", "old.json", "-o", "new.json"]
    cost = "a round now takes 5.6 s instead of 0.8 s, limited by what g sends"
    assert f"keeps 7 of the 7 links of old.json; {cost}" in run(*common).stderr
    assert "keeps 1 of the 7 links of old.json\n" in run(*common, "--pin", "g").stderr
    assert "g" not in set.intersection(*map(set, named_links("new.json")))


def test_a_pinned_host_stays_where_it_is_when_nodes_are_placed(run):
    common = ["design", "-t", "star", "-n", 8, *NETWORK, "--place", "-o", "placed.json"]
    assert run(*common, "--pin", "g", "--pin", "0").status == 0
    order = Schedule.load("placed.json").provenance["order"]
    assert (order[0], order[6]) == (0, 6)


@pytest.mark.slow
def test_round_trips_take_their_bandwidth_from_the_option(run, tmp_path):
    (tmp_path / "ping.tsv").write_text("RTT ms\ta\tb\na\t1ms\t200ms\nb\t200ms\t1ms\n")
    # One TCP window per round trip carries 168 Mbit/s here, so the bandwidth is the limit.
    outcome = run("design", "--links", "ping.tsv", "--bandwidth", "100Mbit/s", "--model-size", "5MB", "--json")
    assert json.loads(outcome.stdout)["ranking"][0]["seconds"] == pytest.approx(0.1 + 0.4)


@pytest.mark.slow
def test_the_next_steps_say_what_trees_cannot_do(run):
    designed = run("design", *NETWORK, "-o", "trees.json")
    trees = Schedule.load("trees.json").trees
    command = next(line for line in designed.stderr.splitlines() if line.startswith("for the best gossip"))
    words = shlex.split(command.removeprefix("for the best gossip schedule, run: topokit "))
    assert words == ["design", *NETWORK, "--place", "-o", "gossip.json"]
    assert run(*words).status == 0
    assert Schedule.load(words[-1]).trees is None

    edges = {frozenset(edge) for tree in trees for edge in enumerate(tree.parents) if -1 not in edge}
    assert len(edges) < 28
    said = run("design", "-t", "ring", *NETWORK, "--keep", "trees.json").stderr
    assert f"of the {len(edges)} links of trees.json" in said
    assert "omit --keep to design trees again" in said
