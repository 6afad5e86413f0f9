"""What the mixers accept, and the manual's table of differences between fixed ranks and sites."""

from copy import deepcopy

import numpy as np
import pytest
import torch
from torch import nn

from topokit import as_schedule
from topokit.errors import InputError
from topokit.registry import TOPOLOGIES
from topokit_trainer import ElasticMixer, GossipMixer
from topokit_trainer.callbacks.elastic_site import ElasticSite
from topokit_trainer.callbacks.fixed_ranks import FixedRanks
from topokit_trainer.common.outer import OuterStep
from topokit_trainer.elastic.routing.schedules import schedule_of
from topokit_trainer.mixer.combinations import combine
from topokit_trainer.mixer.settings import Settings
from topokit_trainer.mixer.state_keys import unpacked

from support.elastic.threads import run_sites
from support.pages import marked_rows
from support.processes.ranks import error_of

pytestmark = pytest.mark.integration

ROWS = marked_rows("elastic.md", "defaults") + marked_rows("elastic.md", "averagings")
TABLE = {name: cells for name, *cells in ROWS}
IN_WORDS = {"round": "gossip", "compressed round": "compressed gossip", "trees": "exact mean", "period": "exact mean"}
PLAIN = Settings.of(None, None, None)


def arguments(text):
    return eval(f"(lambda *names, **options: (*names, options))({text.strip('`')})")


def model():
    return nn.Linear(1, 1, bias=False)


def mixers(topology="tree-packing", **options):
    return GossipMixer(model(), topology, **options), ElasticMixer(model(), topology, state=[], site="a", **options)


def mixers_of_callbacks(**options):
    site = ElasticSite(model(), "tree-packing", {"site": "a", **options}, state=[], output="unused", last_step=1)
    return FixedRanks(model(), "tree-packing", options, dict).mixer, site.mixer


def verdict(topology, options, group):
    settings = Settings.of(**{"every": None, "compressor": None} | options)
    try:
        way = combine(topology, settings, group).way
    except InputError:
        return "refused"
    if group == "sites" and way == "round" and schedule_of(topology, 4).name.startswith("euclid"):
        return "gossip on `euclid`"
    return IN_WORDS[way]


def test_the_manual_has_the_real_defaults():
    for made in (mixers(), mixers_of_callbacks()):
        for column, mixer in enumerate(made):
            outer = mixer._replica.settings.outer
            cell = TABLE["Defaults, also of a callback"][column]
            assert arguments(cell) == ({"outer": outer and outer.method, "every": mixer.every},)


def test_a_split_batch_has_the_same_defaults_on_ranks_and_on_sites():
    made = mixers(split_batch=True) + mixers_of_callbacks(split_batch=True)
    assert [mixer._replica.settings for mixer in made] == [Settings(15, OuterStep("auto"), None, True, adapts=True)] * 4


def test_the_manual_says_what_four_ranks_and_four_sites_do():
    rows = {name: cells for name, cells in TABLE.items() if name.startswith('`"')}
    assert len(rows) >= 4
    for name, cells in rows.items():
        assert [verdict(*arguments(name), group) for group in (4, "sites")] == cells, name


def distance(mixer, steps=60):
    """Return how far steps of 0.01 move the only weight."""
    weight = mixer.model.weight
    start = weight.item()
    for _ in range(steps):
        with torch.no_grad():
            weight += 0.01
        mixer.mix()
    return weight.item() - start


@pytest.mark.parametrize(("outer", "of_site"), [("gossip-diloco", 0.3 * (1.7 + 2.19)), ("average", 0.6), (None, 0.6)])
def test_alone_only_a_site_takes_outer_steps(outer, of_site):
    """With a momentum of 0.7, Nesterov's first two steps are 1.7 and 2.19 times the outer gradient."""
    assert '`outer="auto"`' in TABLE["Alone"][1]
    rank, site = mixers(outer=outer)
    with site:
        assert [distance(rank), distance(site)] == pytest.approx([0.6, of_site], rel=1e-4)


@pytest.mark.parametrize(
    ("topology", "problem"),
    [
        ("teleportation", "needs the parameter active"),
        ("circulant", "needs the parameter offsets"),
        ("teleportation:active=2", "elastic runs do not support it"),
        ("teleportation:active=20", "elastic runs do not support it"),
        ("pairwise", "asynchronous gossip"),
        ("ceca-1p", "needs an algorithm of its own"),
        ("matcha:budget=7", "budget must be"),
        ("ring-lattice:degree=3", "even"),
        ("rign", "did you mean 'ring'"),
    ],
)
@pytest.mark.parametrize("outer", ["gossip-diloco", "average"])
def test_a_topology_that_works_for_no_size_is_refused_by_every_group(topology, problem, outer):
    for group in (1, 24, "sites"):
        assert problem in error_of(combine, topology, Settings.of(None, outer, None), group)


@pytest.mark.parametrize(
    "topology", ["petersen", "torus:rows=5,columns=5", "erdos-renyi:probability=0.01", "learned:degree=3", "base-3"]
)
def test_one_rank_accepts_a_topology_that_needs_another_size(topology):
    assert combine(topology, PLAIN, 1).schedule is None


@pytest.mark.slow
@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_one_rank_accepts_exactly_what_some_number_of_ranks_accepts(topology):
    works = any(not error_of(combine, topology, PLAIN, ranks) for ranks in range(2, 51))
    assert works == (not error_of(combine, topology, PLAIN, 1))


def test_one_rank_checks_a_schedule_and_its_compressor():
    compressed = Settings.of(None, None, "sign")
    assert "needs an algorithm of its own" in error_of(combine, as_schedule("ceca-1p", 4), PLAIN, 1)
    assert "needs symmetric" in error_of(combine, as_schedule("one-peer-exponential", 4), compressed, 1)
    with pytest.warns(RuntimeWarning, match="work on 2 nodes, but not on every number of nodes.*needs symmetric"):
        combine("one-peer-exponential", compressed, 1)


def test_sites_use_a_topology_wherever_it_exists():
    assert [schedule_of("petersen", sites).name for sites in (9, 10)] == ["euclid-9", "petersen-10"]


def test_each_site_says_once_that_its_topology_is_replaced(capsys):
    run_sites("abc", topology="one-peer-hypercube")
    told = [line for line in capsys.readouterr().err.splitlines() if "euclid" in line]
    reason = "gossips on euclid, because one-peer-hypercube does not exist for 3 sites"
    assert sorted(told) == [f"{site} {reason}" for site in "abc"]


@pytest.mark.parametrize(("topology", "is_exact"), [("path", False), ("complete", True), ("tree-packing", True)])
def test_sites_warn_if_gossip_cannot_give_their_weights(topology, is_exact, recwarn):
    weights = {"a": 10, "b": 1, "c": 4}
    own = {site: {"weight": weight} for site, weight in weights.items()}
    sites = run_sites("abc", own, topology=topology, steps=4)
    exact = run_sites("abc", own, topology="tree-packing", steps=4)["a"].last
    mean = np.average([site.last for site in sites.values()], axis=0, weights=list(weights.values()))
    assert np.allclose(mean, exact, atol=1e-5) == is_exact
    assert any("weight=, but gossip on path only approximates" in str(each.message) for each in recwarn) != is_exact


def test_sites_with_unequal_samples_say_once_that_gossip_is_approximate(capsys):
    run_sites("abc", {"a": {"hook": lambda site: site.mixer.report(samples=9)}}, topology="path", hook=one_sample)
    assert capsys.readouterr().err.count("unequal numbers of samples") == 3  # once on each site


def one_sample(site):
    site.mixer.report(samples=1)


@pytest.mark.parametrize("method", ["gossip-diloco", "average"])
def test_without_a_method_a_site_continues_with_that_of_its_checkpoint(method):
    with ElasticMixer(model(), "ring", state=[], site="a", every=2, outer=method) as whole:
        distance(whole, 3)
        checkpoint = deepcopy(whole.state_dict())
        distance(whole, 5)
    resumed = ElasticMixer(model(), "ring", state=[], site="a", every=2)
    resumed.load_state_dict(checkpoint)
    with resumed:
        distance(resumed, 5)
    assert resumed.model.weight.item() == whole.model.weight.item()
    other = ElasticMixer(model(), "ring", state=[], site="a", every=2, outer="auto")
    assert f"the outer step was '{method}'" in error_of(other.load_state_dict, checkpoint)


def checkpoint_on(topology, **options):
    """Return a checkpoint after one round, as a release that accepted any topology has saved it, and its weight."""
    with ElasticMixer(model(), "complete", state=[], site="a", every=2, **options) as site:
        distance(site, 2)
        checkpoint = unpacked(site.state_dict(), "history")
    del checkpoint["version"]
    checkpoint["description"]["settings"]["topology"] = topology
    return checkpoint, site.model.weight.item()


@pytest.mark.parametrize(
    ("topology", "options"),
    [("teleportation", {"outer": "gossip-diloco"}), ("pairwise", {"outer": "average"})],
)
def test_a_checkpoint_with_a_topology_that_is_now_refused_resumes_on_another(topology, options):
    checkpoint, weight = checkpoint_on(topology, **options)
    site = ElasticMixer(model(), "ring", state=[], site="a", every=2, **options)
    with pytest.warns(RuntimeWarning, match=f"'{topology}' is refused .* resumes on 'ring'"):
        site.load_state_dict(checkpoint)
    assert (site.step, site.model.weight.item()) == (2, weight)


@pytest.mark.parametrize(("saved", "topology"), [("ring", "path"), ("teleportation", "tree-packing")])
def test_a_checkpoint_keeps_an_accepted_topology_and_its_way_of_averaging(saved, topology):
    site = ElasticMixer(model(), topology, state=[], site="a", every=2)
    checkpoint, _ = checkpoint_on(saved, outer="gossip-diloco")
    assert f"the topology was '{saved}'" in error_of(site.load_state_dict, checkpoint)


def test_the_refusal_of_a_split_batch_with_gossip_says_how_to_resume():
    options = {"state": [], "site": "a", "outer": "gossip-diloco", "split_batch": True}
    with pytest.raises(InputError, match="change only the topology, to 'complete'"):
        ElasticMixer(model(), "ring", **options)
    with ElasticMixer(model(), "complete", **options) as site:
        checkpoint = unpacked(site.state_dict(), "history")
    del checkpoint["version"]
    checkpoint["description"]["settings"]["topology"] = "ring"
    with pytest.warns(RuntimeWarning, match="resumes on 'complete'"):
        ElasticMixer(model(), "complete", **options).load_state_dict(checkpoint)
