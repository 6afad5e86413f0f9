"""An update that explodes without NaN is left out, on fixed ranks and on elastic sites. Healthy updates are not."""

import json

import numpy as np
import pytest
import torch
from typer.testing import CliRunner

from topokit_cli.main import app
from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.gossip import OuterStep

from support.cases.grids import fast_only
from support.elastic.threads import EVERY, LR, are_equal, assert_replays, events, run_sites, two_layers
from support.gossip.workers import run_all
from support.mixer.exploding import (
    explodes_after_the_others_have_ended,
    has_nan_in_the_first_step,
    has_nan_when_averaged,
    one_shard_explodes,
    train,
    train_on_rare_positives,
)

pytestmark = pytest.mark.integration

STREAMED = {"fragments": 2, "overlap": 1}
METHODS = {
    "trees": {"topology": "tree-packing", "outer": "auto"},
    "error feedback": {"topology": "tree-packing", "outer": OuterStep("diloco", **STREAMED), "compressor": "int:4"},
    "sparse": {"topology": "tree-packing", "outer": "sparseloco"},
    "gossip": {"topology": "complete", "outer": OuterStep("gossip-diloco", **STREAMED)},
}


def rates(factor):
    """Return a hook that multiplies a site's learning rate by `factor(site, step)`."""

    def hook(site):
        site.optimizer.param_groups[0]["lr"] = LR * factor(site.name, site.step)

    return hook


def b_has(factor, steps):
    return rates(lambda site, step: factor if site == "b" and step in steps else 1)


def left_out(log):
    return [event.partition(":")[0] + event.split(":")[1] for event in events(log) if "is left out" in event]


# Elastic sites


@pytest.mark.parametrize(
    "case", fast_only([("abc", "trees"), *(("ab", method) for method in METHODS)], ("ab", "error feedback"))
)
def test_an_exploded_round_equals_a_round_without_steps_and_replays(case, tmp_path):
    names, method = case
    options = METHODS[method] | {"steps": 4 * EVERY}
    pace = EVERY // getattr(options["outer"], "fragments", 1)
    bad = range(2 * EVERY, 2 * EVERY + pace)

    def undo(site):
        """The oracle: with SGD, NaN also returns a site to its last outer step."""
        if site.at("b", bad[-1]):
            site.model[0].bias.data[0] = torch.nan

    with pytest.warns(RuntimeWarning, match="not finite"):
        expected = run_sites(names, hook=undo, **options)
    with pytest.warns(RuntimeWarning, match="b is left out at step .* times as long as the others'"):
        sites = run_sites(names, hook=b_has(300, bad), log=tmp_path, **options)
    for name in names:
        np.testing.assert_array_equal(sites[name].last, expected[name].last)
        assert [step for step, done in sites[name].results.items() if done.replaced] == [bad.stop] * (name == "b")
        assert left_out(tmp_path / f"{name}.jsonl") == [f"round {bad.stop // pace} b is left out"]
    if method == "error feedback":
        with pytest.warns(RuntimeWarning, match="b is left out"):
            assert_replays(tmp_path, sites, hook=b_has(300, bad), **options)


@pytest.mark.parametrize(("factor", "steps"), [(1000, range(EVERY)), (30, range(4, 8)), (1e7, range(4, 8))])
def test_first_mild_and_overflowing_explosions_leave_the_mean_of_the_others(factor, steps):
    options = {"topology": "tree-packing", "outer": "average"}
    expected = run_sites("abc", hook=b_has(0, steps), **options)
    with pytest.warns(RuntimeWarning, match="b is left out"):
        sites = run_sites("abc", hook=b_has(factor, steps), **options)
    np.testing.assert_array_equal(sites["a"].last, expected["a"].last)
    assert are_equal(sites.values(), 3 * EVERY)


def test_an_exploded_site_restores_its_buffers_and_clears_its_momentum():
    def model():
        layers = two_layers()
        return layers.append(torch.nn.BatchNorm1d(1, affine=False))

    def hook(site):
        b_has(300, range(4, 8))(site)
        site.model[2].running_mean += 1

    with pytest.warns(RuntimeWarning, match="b is left out"):
        sites = run_sites(
            "ab", model=model, optimizer=lambda m: torch.optim.SGD(m.parameters(), LR, 0.9), hook=hook, steps=8
        )
    assert [float(site.model[2].running_mean) for site in sites.values()] == [8, 4]
    assert [bool(site.optimizer.state) for site in sites.values()] == [True, False]


def test_a_site_that_keeps_exploding_leaves_and_topokit_sites_still_names_it(tmp_path):
    with pytest.warns(RuntimeWarning, match="b is left out"):
        sites = run_sites("ab", hook=b_has(300, range(4, 99)), every=2, steps=28, log=tmp_path, failing="b")
    assert "the update of b has exploded at step 24, for the 10th round in a row" in str(sites["b"])
    shown = CliRunner().invoke(app, ["sites", str(tmp_path)]).output
    assert "b was left out of 9 rounds, most recently round 11" in " ".join(shown.split())
    rows = json.loads(CliRunner().invoke(app, ["sites", str(tmp_path), "--json"]).stdout)["sites"]
    assert [row["left_out_rounds"] for row in rows] == [[], list(range(3, 12))]


def test_the_history_survives_a_checkpoint():
    saved = {}
    run_sites("ab", steps=2 * EVERY, after=lambda site: saved.update({site.name: site.mixer.state_dict()}))
    with pytest.warns(RuntimeWarning, match="b is left out"):  # 30 times would pass as a first update
        run_sites("ab", before=lambda site: site.mixer.load_state_dict(saved[site.name]), hook=b_has(30, range(99)))


HEALTHY = {
    "warm-up from 0": lambda site, step: max(step - 3, 0) ** 3 / 1000,
    "the rate rises on all sites": lambda site, step: 1 if step >= 8 else 1e-4,
    "one site always moves more, in a warm-up": lambda site, step: step / 16 * (1 if site == "b" else 0.02),
    "one site always moves more, and the rate rises": lambda site, step: 50.0 ** ((site == "b") + (step >= 8) - 2),
    "the other site stalls": lambda site, step: 1 if site == "b" or step < 4 else 1e-4,
    "the other site stands still": lambda site, step: site == "b",
    "a hard batch after convergence": lambda site, step: 1 if step < 4 or (site, step) == ("b", 17) else 1e-3,
}


@pytest.mark.parametrize("name", HEALTHY)
@pytest.mark.filterwarnings("ignore:. has had updates more than")  # such a site is named, and stays in
def test_healthy_updates_are_not_left_out(name, tmp_path):
    run_sites("ab", hook=rates(HEALTHY[name]), steps=5 * EVERY, outer="average", log=tmp_path)
    assert not left_out(tmp_path)


def test_a_site_with_many_more_steps_is_not_left_out(tmp_path):
    warm_up = rates(lambda site, step: (step + 1) / 400)
    run_sites("ab", {"a": {"seconds": 1e-9}}, hook=warm_up, every=100, steps=200, outer="average", log=tmp_path)
    assert not left_out(tmp_path)


def test_a_site_alone_keeps_every_update():
    model = torch.nn.Linear(2, 1)
    with ElasticMixer(model, "tree-packing", state=[], every=2, outer="average") as mixer:
        for length in (1.0, 1.0, 1.0, 1e6):
            model.bias.grad = torch.tensor([-length])
            torch.optim.SGD(model.parameters(), lr=1.0).step()
            assert not mixer.mix().replaced
    assert model.bias.item() == pytest.approx(1e6, rel=1e-5)


# Fixed ranks

THIRD_ROUND = dict.fromkeys(range(8, 12), 1000)
ON_RANKS = {
    "trees": {"outer": "auto"},
    "error feedback": {"outer": OuterStep("average", **STREAMED), "compressor": "int:4"},
    "sparse": {"outer": "sparseloco", "compressor": "sparse:0.5,4,0.95"},
    "gossip": {"schedule": "complete", "outer": OuterStep("gossip-diloco", momentum=0.3)},
}


@pytest.fixture(scope="module", params=[2, pytest.param(3, marks=pytest.mark.slow)])
def on_ranks(request):
    calls = {(name, bad): (train, ON_RANKS[name], THIRD_ROUND if bad else ()) for name in ON_RANKS for bad in (0, 1)}
    calls["start and finish"] = (train, {}, THIRD_ROUND, 40, None, True)
    calls["resumed"] = (train, {"outer": "auto"}, dict.fromkeys(range(8, 12), 50), 12, 8)
    calls["after the last round"] = (train, {"outer": "auto"}, {40: 1000, 41: 1000}, 42)
    calls["rare", 1] = (train_on_rare_positives, 1)
    calls["rare", 4] = (train_on_rare_positives, 4)
    calls["join"] = (explodes_after_the_others_have_ended,)
    calls["first NaN"] = (has_nan_in_the_first_step,)
    calls["averaged NaN"] = (has_nan_when_averaged,)
    return run_all(request.param, calls)


@pytest.mark.dist
@pytest.mark.parametrize("name", ON_RANKS)
def test_a_run_with_an_exploded_rank_ends_near_the_undisturbed_loss(on_ranks, name):
    """The untrained model has a loss above 2."""
    assert all(not found["warnings"] and not found["replaced"] for found in on_ranks[name, 0])
    for rank, found in enumerate(on_ranks[name, 1]):
        assert found["loss"] < on_ranks[name, 0][0]["loss"] + 0.1
        assert found["replaced"][-1:] == ([11] if rank == 1 else [])
        assert all(said.startswith("rank 1 is left out of round") for said in found["warnings"])
        assert len(found["warnings"]) == (rank == 1)  # once for consecutive rounds


@pytest.mark.dist
def test_start_and_finish_leave_an_exploded_rank_out(on_ranks):
    healthy, exploded, *_ = on_ranks["start and finish"]
    assert exploded["replaced"] == [15]
    assert healthy["loss"] < 0.5


@pytest.mark.dist
def test_the_history_of_a_rank_survives_a_checkpoint(on_ranks):
    assert on_ranks["resumed"][1]["replaced"] == [11]


@pytest.mark.dist
def test_an_explosion_after_the_last_round_stays_out_of_the_averaged_model(on_ranks):
    healthy, exploded, *_ = on_ranks["after the last round"]
    assert healthy["loss"] == exploded["loss"] < on_ranks["trees", 0][0]["loss"] + 0.1
    assert exploded["warnings"][0].startswith("rank 1 is left out of the averaged model")


@pytest.mark.dist
@pytest.mark.parametrize("every", [1, 4])
def test_batches_with_a_rare_class_are_not_left_out(on_ranks, every):
    assert all(positives > 3 and not replaced for positives, replaced in on_ranks["rare", every])


@pytest.mark.dist
def test_an_explosion_is_left_out_while_the_other_ranks_have_no_data(on_ranks):
    assert max(on_ranks["join"]) < 10


@pytest.mark.dist
def test_buffers_are_restored_after_nan_in_the_first_step(on_ranks):
    assert all(on_ranks["first NaN"])


@pytest.mark.dist
def test_a_rank_with_nan_keeps_the_averaged_model_and_is_not_called_exploded(on_ranks):
    assert all(is_finite and not warnings for is_finite, warnings in on_ranks["averaged NaN"])


@pytest.mark.dist
@pytest.mark.slow
def test_all_shards_of_a_site_are_left_out_together():
    (ranks,) = run_all(4, {"": (one_shard_explodes,)}).values()
    assert [moved for moved, _ in ranks] == pytest.approx([2.5] * 4)
    assert [replaced for _, replaced in ranks] == [False, False, True, True]
