"""With outer steps, the averaged model costs at most two rounds' bytes, has every step, and disturbs nothing."""

import threading
from functools import cache, partial

import numpy as np
import pytest
import torch
from numpy.testing import assert_allclose, assert_array_equal

from topokit_trainer.common.outer import slow_weights
from topokit_trainer.gossip import OuterStep

from support.elastic.threads import EVERY, assert_replays, cut_stream, run_sites, two_layers, vector
from support.gossip.workers import run_all
from support.mixer.averaged_model import (
    WIDTH,
    Average,
    Case,
    after,
    ending_of_callback,
    evaluated_run,
    with_split_batch,
)
from support.oracles.compressors import by_hand

pytestmark = pytest.mark.integration

STREAMED = OuterStep("auto", fragments=2, overlap=1)
FAST = {"int:4": Case("average"), "streamed": Case(STREAMED)}
WITHIN_TWO_ROUNDS = FAST | {
    "trees": Case(OuterStep("diloco", overlap=3), topology="tree-packing", model="blocks"),
    "period": Case("gossip-isoloco", topology="one-peer-hypercube"),
    "all-reduce": Case(OuterStep("diloco", fragments=2), None),
    "bf16": Case("diloco", "bf16"),
    "bfloat16": Case("diloco", model="bfloat16"),
    "masters": Case(OuterStep("diloco", overlap=2), model="masters"),
    "frozen": Case("diloco", model="frozen"),
    "DDP": Case(OuterStep("diloco", overlap=2), model="DDP"),
    "FSDP2": Case(STREAMED, model="FSDP2"),
}
COARSE = {"sparse": Case("sparseloco", None), "sign": Case("diloco", "sign"), "low rank": Case("diloco", "low-rank:4")}
CASES = WITHIN_TWO_ROUNDS | COARSE | {"gossip": Case("gossip-diloco", None, "ring")}
EVENTS = ("load", "rounding", "one rank's keyword", "NaN", "explosion")
FINGERPRINTS = 2000  # bytes for each other rank


def named(names):
    return [pytest.param(name, marks=() if name in FAST else pytest.mark.slow) for name in names]


@cache
def launch(fast):
    if fast:
        return run_all(2, {name: (evaluated_run, case) for name, case in FAST.items()})
    calls = {name: (evaluated_run, case) for name, case in CASES.items() if name not in FAST}
    calls |= {event: (after, event) for event in EVENTS}
    calls |= {("split", exact): (with_split_batch, exact) for exact in (False, True)}
    return run_all(4, calls | {exact: (ending_of_callback, exact) for exact in (False, True)}, timeout=400)


def found(name):
    return launch(name in FAST)[name]


def means(ranks):
    """Return the mean of the ranks' models after each step of a round."""
    return np.mean([each["own"] for each in ranks], axis=0)


def error(values, expected, update):
    return np.linalg.norm(values - expected) / np.linalg.norm(update)


# Fixed ranks


@pytest.mark.dist
@pytest.mark.parametrize("name", named(WITHIN_TWO_ROUNDS | COARSE))
def test_all_ranks_get_the_same_model_with_every_step(name):
    ranks = found(name)
    expected = means(ranks)
    one_step = (expected[-1] - expected[0]) / np.sqrt(EVERY - 1)  # steps are independent
    # Rounding to nearest errs by 0.6 % in 8 bits and 11 % in 4 bits, on each edge; up to six steps are compressed.
    limit = 0.35 if name in COARSE else 0.04
    for step, mean in enumerate(expected):
        cheap = ranks[0]["cheap"][step].values
        # In bfloat16, the exact mean is rounded too.
        assert error(cheap, mean, one_step) < limit + error(ranks[0]["exact"][step].values, mean, one_step)
        for each in ranks:
            assert_array_equal(each["cheap"][step].values, cheap)


@pytest.mark.dist
@pytest.mark.parametrize("name", named(WITHIN_TWO_ROUNDS))
def test_the_averaged_model_costs_at_most_two_rounds(name):
    ranks = found(name)
    for each in ranks:
        one_round = sum(each["reported"][0][-EVERY:])
        most = max(average.sent for average in each["cheap"])
        assert 0.5 * one_round < most <= 2 * one_round + (len(ranks) - 1) * FINGERPRINTS


@pytest.mark.dist
@pytest.mark.parametrize("name", named(COARSE))
def test_coarse_compressors_pay_for_one_mean_in_four_bits(name):
    for each in found(name):
        in_four_bits = 2 * 3 / 4 * len(each["start"]) * (4 / 8 + 4 / 64)
        assert each["cheap"][-1].sent == pytest.approx(in_four_bits, abs=3 * FINGERPRINTS)


@pytest.mark.dist
def test_nothing_is_averaged_right_after_a_round():
    for each in found("int:4"):
        assert each["cheap"][0].sent < FINGERPRINTS
        assert_array_equal(each["cheap"][0].values, each["own"][0])


@pytest.mark.dist
def test_the_averaged_model_follows_its_equations():
    """Each of two ranks is the root for half of the values. It gets the other's difference, and returns the mean."""
    ranks = found("int:4")
    slow = ranks[0]["own"][0]
    first, second = (each["own"][-1] - slow for each in ranks)
    compress = partial(by_hand, "int:8", draw=0)
    by_root = [slow + compress((own + compress(other)) / 2) for own, other in ((first, second), (second, first))]
    expected = np.concatenate([np.split(result, 2)[root] for root, result in enumerate(by_root)])
    # Float32 may round a few values to the next level.
    assert np.mean(np.abs(ranks[0]["cheap"][-1].values - expected) > 1e-6) < 0.01


@pytest.mark.dist
@pytest.mark.parametrize("name", named(CASES))
def test_evaluations_change_neither_the_training_nor_the_bytes_of_rounds(name):
    for each in found(name):
        assert_array_equal(*each["last"])
        assert_array_equal(*each["reported"])


@pytest.mark.dist
@pytest.mark.parametrize("name", named(CASES))
def test_the_exact_mean_is_available_and_is_what_gossip_gets(name):
    ranks = found(name)
    precision = torch.finfo(torch.bfloat16 if name == "bfloat16" else torch.float32).eps
    for kind in ("exact", "cheap") if name == "gossip" else ("exact",):
        assert_allclose([average.values for average in ranks[0][kind]], means(ranks), rtol=precision, atol=1e-12)


@pytest.mark.dist
@pytest.mark.slow
@pytest.mark.parametrize("event", EVENTS[:3])
def test_whole_models_are_averaged_if_differences_would_not_do(event):
    own, averages = zip(*found(event), strict=True)
    for average in averages:
        assert_array_equal(average.values, averages[0].values)
        assert_allclose(average.values, np.mean(own, axis=0), rtol=2e-7, atol=1e-12)


@pytest.mark.dist
@pytest.mark.slow
@pytest.mark.parametrize("event", EVENTS[3:])
def test_a_broken_rank_is_left_out_of_the_differences(event):
    own, averages = zip(*found(event), strict=True)
    for average in averages:
        assert error(average.values, np.mean([own[0], *own[2:]], axis=0), own[0] - own[2]) < 0.01
        assert average.sent < 2 * len(own[0])


@pytest.mark.dist
@pytest.mark.slow
@pytest.mark.parametrize("exact", [False, True])
def test_callbacks_end_with_the_exact_mean_on_request(exact):
    own, last = zip(*found(exact), strict=True)
    distance = error(last[0], np.mean(own, axis=0), own[0] - own[1])
    assert distance < 1e-5 if exact else 1e-5 < distance < 0.01


@pytest.mark.dist
@pytest.mark.slow
@pytest.mark.parametrize("exact", [False, True])
def test_ranks_with_a_split_batch_count_by_their_samples(exact):
    sizes, own, averages = zip(*found(("split", exact)), strict=True)
    assert sizes == (8, 4, 2, 1)
    assert_allclose(averages, [np.average(own, axis=0, weights=sizes)] * 4)


# Sites

SITES = {"model": partial(two_layers, WIDTH), "compressor": "int:4"}


def averages_of_sites(names, step, own=None, exact=False, **options):
    """Have all sites enter `averaged` after a step. Return the sites, with an `Average` among their results."""
    together = threading.Barrier(len(names), timeout=100)

    def evaluate(site):
        if site.step == step:
            with site.mixer.averaged():  # after this, the messages of an overlapped round have arrived
                together.wait()
            before = site.mixer.bytes_sent
            together.wait()
            with site.mixer.averaged(exact=exact):
                together.wait()
                site.results["average"] = Average(site.last, site.mixer.bytes_sent - before)

    return run_sites(names, own, hook=evaluate, **SITES | options).values()


@pytest.mark.parametrize(
    ("names", "outer", "compressor"),
    [
        ("ab", STREAMED, "int:4"),
        pytest.param("abcd", OuterStep("diloco", overlap=2), "int:4", marks=pytest.mark.slow),
        pytest.param("abc", OuterStep("diloco", fragments=2), None, marks=pytest.mark.slow),
    ],
)
def test_sites_download_compressed_differences(names, outer, compressor):
    options = {"outer": outer, "compressor": compressor, "steps": 2 * EVERY}
    sites = averages_of_sites(names, EVERY, **options)
    undisturbed = run_sites(names, **SITES | options)
    models = [site.weights[EVERY] for site in sites]
    averages = [site.results["average"] for site in sites]
    for site, average in zip(sites, averages, strict=True):
        assert_array_equal(average.values, averages[0].values)
        assert_array_equal(site.last, undisturbed[site.name].last)
    update = np.mean(models, axis=0) - vector(SITES["model"]().parameters())
    assert error(averages[0].values, np.mean(models, axis=0), update) < (0.01 if len(names) < 4 else 0.12)
    one_round = sum(site.mixer.bytes_sent for site in undisturbed.values()) / 2
    assert sum(average.sent for average in averages) <= 2 * one_round


@pytest.mark.slow
def test_the_mean_of_sites_follows_its_equations_or_is_exact():
    options = {"outer": OuterStep("diloco", overlap=2), "steps": EVERY + 1}
    slow = vector(SITES["model"]().parameters())
    for compressor in ("int:8", "identity"):
        sites = averages_of_sites("ab", EVERY, exact=compressor == "identity", **options)
        expected = slow + np.mean([by_hand(compressor, site.weights[EVERY] - slow, draw=0) for site in sites], axis=0)
        for site in sites:
            assert np.mean(np.abs(site.results["average"].values - expected) > 1e-6) < 0.01


@pytest.mark.slow
def test_a_site_adds_its_own_steps_since_the_round():
    a, b = averages_of_sites("ab", EVERY + 1, outer=OuterStep("diloco", overlap=2), steps=EVERY + 2)
    expected = (a.weights[EVERY + 1] + b.weights[EVERY]) / 2
    assert error(a.results["average"].values, expected, a.weights[EVERY + 1] - a.weights[EVERY]) < 0.02


@pytest.mark.slow
def test_a_site_with_few_steps_counts_less_in_the_saved_model(tmp_path):
    """Site b closes the first round after one step. The round exchanges one of two fragments."""

    def save(site):
        site.mixer.save_average(tmp_path / "b.pt")

    own = {"b": {"steps": 1, "after": save}}
    options = SITES | {"outer": OuterStep("average", fragments=2), "every": 6, "steps": 3}
    sites = run_sites("ab", own, log=tmp_path / "log", **options)
    apart = run_sites("ab", own | {"b": {"steps": 1}}, **options | {"every": 100, "steps": 3})
    expected = (3 * apart["a"].weights[3] + apart["b"].weights[1]) / 4
    saved = vector(torch.load(tmp_path / "b.pt").values())
    update = expected - vector(SITES["model"]().parameters())
    half = len(saved) // 2
    assert error(saved[:half], expected[:half], update[:half]) < 0.2
    assert error(saved[half:], expected[half:], update[half:]) < 0.01
    assert_replays(tmp_path / "log", sites, own, **options)


@pytest.mark.slow
def test_sites_that_round_differently_download_nothing(monkeypatch):
    make_isotropic_ = slow_weights.make_isotropic_

    def differently(gradients, *arguments, **options):
        make_isotropic_(gradients, *arguments, **options)
        gradients[0].mul_(1 + 1e-5 * (threading.current_thread().name == "b"))

    monkeypatch.setattr(slow_weights, "make_isotropic_", differently)
    a, b = averages_of_sites("ab", EVERY, outer="auto", steps=EVERY + 1)
    assert not np.array_equal(a.weights[EVERY], b.weights[EVERY])
    for site in (a, b):
        assert_allclose(site.results["average"].values, (a.weights[EVERY] + b.weights[EVERY]) / 2, atol=1e-5)
        assert site.results["average"].sent < FINGERPRINTS


@pytest.mark.slow
def test_sites_download_whole_models_after_a_lost_message():
    def cut(site):
        site.optimizer.register_step_post_hook(lambda *_: cut_stream(site, "b", after=0) if site.step == 1 else None)

    a, b = averages_of_sites("ab", EVERY, {"a": {"before": cut}}, outer="diloco", steps=EVERY + 1)
    assert np.abs(a.weights[EVERY] - b.weights[EVERY]).max() > 0.01
    for site in (a, b):
        assert_allclose(site.results["average"].values, (a.weights[EVERY] + b.weights[EVERY]) / 2, atol=1e-6)
