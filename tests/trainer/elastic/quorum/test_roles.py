"""What follows from a quorum: roles, shares of the data, and weights."""

import numpy as np
import pytest
from torch import nn

from topokit.errors import InputError
from topokit.network import Host, Link, Network
from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.elastic.quorum.reports import FINISHED, SiteReport
from topokit_trainer.elastic.quorum.roles import Quorum
from topokit_trainer.elastic.routing.schedules import QuorumSchedules, schedule_of
from topokit_trainer.elastic.site.shares import Shares, samples_of
from topokit_trainer.mixer.state_keys import unpacked

pytestmark = pytest.mark.integration


def report(site, **fields):
    return SiteReport(
        **{"site": site, "replica": site, "head": "run", "quorums": 5, "settings": {"model": "x"}, **fields}
    )


def test_the_longest_history_of_the_majority_goes_on():
    quorum = Quorum([report("a", head="fork"), report("b"), report("c"), report("d", head="new", quorums=0)])
    assert (list(quorum.current), quorum.donors) == (["b", "c"], {"a": "c", "d": "b"})


@pytest.mark.parametrize(
    ("site", "model", "leaves", "why"),
    [("a", "y", "", "its model is y, and must be x"), ("b", "x", "", "this name"), ("a", "x", FINISHED, "finished")],
)
def test_who_is_refused(site, model, leaves, why):
    new = report(site, replica="0", head="0", quorums=0, settings={"model": model})
    quorum = Quorum([new, report("b", leaves=leaves)])
    assert list(quorum.refused) == ["0"]
    assert why in quorum.refused["0"].reason


@pytest.mark.parametrize("seed", range(5))
def test_every_batch_counts_once_whoever_comes_and_goes(seed):
    """Site a stays, and hears some of the others; a batch counts when its result has reached a."""
    random, shares, counted, held = np.random.default_rng(seed), Shares(), [], {}
    for number in range(60):
        calm = number >= 50
        heard = {site: calm or random.random() < 0.7 for site in held}
        counted += [batch for site in heard if heard[site] for batch in held.pop(site)]
        there = [site for site in "abcde" if site == "a" or calm or random.random() < 0.7]
        steps = {site: 4 if calm else int(random.integers(1, 5)) for site in there if site in shares.dealt}
        held = {
            site: held.get(site, []) + [shares.batch(site, k) for k in range(count)] for site, count in steps.items()
        }
        current = [report(site, steps=count, fetched={"message": heard}) for site, count in steps.items()]
        shares.deal(Quorum(current + [report(site, head=site, quorums=0) for site in there if site not in steps]))
    counted += [batch for batches in held.values() for batch in batches]
    assert len(counted) > 300
    assert sorted(counted) == list(range(len(counted)))


def test_every_epoch_has_every_sample_in_a_new_order():
    epochs = np.reshape([samples_of(batch, 3, 10) for batch in range(10)], (3, 10))
    assert (np.sort(epochs) == np.arange(10)).all()
    assert len(set(map(tuple, epochs))) == 3


@pytest.mark.parametrize("topology", ["one-peer-exponential", "one-peer-hypercube", "base-3"])
def test_exact_topologies_stay_exact(topology):
    plans = QuorumSchedules(topology, None, 1)
    for size in (2, 3, 6, 7, 8, 19):
        x = dict(zip(map(str, range(size)), np.eye(size), strict=True))
        for number in range(schedule_of(topology, size).period):
            rows = {site: plans.all_weights(number, dict.fromkeys(x, 3))[site] for site in x}
            x = {site: x[site] + sum(w * (x[peer] - x[site]) for peer, w in row.items()) for site, row in rows.items()}
        np.testing.assert_allclose(list(x.values()), 1 / size, atol=1e-12)


def test_a_slow_link_is_avoided_also_when_a_site_is_gone():
    hosts = tuple(Host(name, (k,)) for k, name in enumerate("edcba"))
    network = Network(hosts, (Link(None, None, 1e9), Link("a", "b", 1e3), Link("b", "a", 1e3)))
    for there in ("abcde", "abde"):
        assert "b" in QuorumSchedules("ring", None, 1000).all_weights(0, dict.fromkeys(there, 1))["a"]
        assert "b" not in QuorumSchedules("ring", network, 1000).all_weights(0, dict.fromkeys(there, 1))["a"]


def test_sites_stay_in_the_order_of_their_names_where_no_placement_has_all_links():
    star = [Link(*ends, 1e9) for leaf in "bcd" for ends in (("a", leaf), (leaf, "a"))]
    network = Network(tuple(Host(name, (k,)) for k, name in enumerate("abcd")), tuple(star))
    assert set(QuorumSchedules("ring", network, 1000).all_weights(0, dict.fromkeys("abcd", 1))["a"]) == {"b", "d"}


LONG_LINK = """host,nodes
a,0
b,1
c,2
d,3

from,to,bandwidth,latency
*,*,1Gbit/s,1ms
a,b,5Gbit/s,90ms
b,a,5Gbit/s,90ms
"""


def test_a_links_file_has_the_digest_that_released_checkpoints_store():
    mixer = ElasticMixer(nn.Linear(1, 1), "ring", state=[], site="a", links=Network.loads(LONG_LINK))
    settings = unpacked(mixer.state_dict(), "history")["description"]["settings"]
    assert settings["links file"] == "70454eba75e451b5"  # as 7966dce computes it


def test_the_tcp_window_does_not_change_the_placement_that_released_logs_replay_with():
    schedules = QuorumSchedules("ring", Network.loads(LONG_LINK), 10**9)
    assert set(schedules.all_weights(0, dict.fromkeys("abcd", 1))["a"]) == {"b", "d"}


@pytest.mark.parametrize("topology", ["rign", "ceca-2p"])
def test_topologies_are_refused_before_the_run(topology):
    with pytest.raises(InputError, match=topology):
        QuorumSchedules(topology, None, 1).prepare_gossip()
