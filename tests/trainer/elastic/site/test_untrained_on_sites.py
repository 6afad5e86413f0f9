"""Sites copy state without a mean from one site, average statistics, and all save the same bits."""

import threading
from unittest import mock

import numpy as np
import pytest
import torch

from topokit_trainer.common.outer import slow_weights
from topokit_trainer.elastic.protocol.joining import Joining
from topokit_trainer.elastic.protocol.participant import Participant
from topokit_trainer.elastic.protocol.site_means import PublishedModel
from topokit_trainer.gossip import OuterStep

from support.elastic import threads
from support.elastic.threads import EVERY, WAIT, Killed, assert_replays, noise, run_sites, seeded, vector
from support.gossip.untrained_state import FOLLOWED, Stateful

pytestmark = pytest.mark.integration

AMOUNTS = {"a": 1, "b": 2, "c": 3, "d": 4}
STEPS = 3 * EVERY


def model():
    stateful = seeded(Stateful())
    stateful.frozen.zero_()
    return stateful


def change(site):
    site.model.step(AMOUNTS[site.name])


def saving(**options):
    return lambda site: site.results.update(saved=site.mixer.average_state_dict(**options))


def run(names, own=None, hook=change, **options):
    return run_sites(names, own, **{"model": model, "hook": hook, "outer": "diloco", "after": saving()} | options)


def assert_same_bits(sites):
    first, *others = (site.results["saved"] for site in sites.values())
    for other in others:
        assert {name for name in first if not torch.equal(first[name], other[name])} <= {"ignored"}


def test_sites_follow_one_site_and_save_what_changed_after_the_last_round():
    def save(site):
        site.model.step(AMOUNTS[site.name], trains=False)
        saving(frozen=False)(site)

    sites = run("ab", after=save)
    assert_same_bits(sites)
    for name, site in sites.items():
        saved = site.results["saved"]
        assert site.model.followed() == {STEPS + AMOUNTS[name]}
        assert all((saved[tensor] == STEPS + 1).all() for tensor in FOLLOWED)
        assert saved["norm.running_mean"].tolist() == [(STEPS + 1) * 1.5] * 2
        torch.testing.assert_close(saved["average.bias"], model().average.bias + (STEPS + 1) * 1.5)
        assert "base" not in saved
        assert site.mixer.bytes_sent < 60_000  # the mask has 50,000 bytes, and goes once to a site that joins


@pytest.mark.slow
def test_the_site_with_the_largest_weight_leads():
    sites = run("ab", {"a": {"weight": 1}, "b": {"weight": 3}})
    assert sites["a"].model.followed() == {2 * STEPS}


@pytest.mark.slow
def test_another_site_leads_while_one_has_nan(tmp_path):
    def hook(site):
        change(site)
        if site.at("a", EVERY):
            for tensor in (site.model.net.weight, site.model.in_place, site.model.average.bias):
                tensor.data.fill_(torch.nan)

    with pytest.warns(RuntimeWarning, match="the parameters of a are not finite"):
        sites = run("ab", hook=hook)
    for site in sites.values():
        assert site.model.followed() == {EVERY * (1 + 2 + 1)}
        assert site.model.average.bias.isfinite().all()


@pytest.mark.slow
def test_state_survives_a_lost_leader_reaches_a_joiner_and_replays(tmp_path):
    def hook(site):
        if site.at("b", 1):
            site.run.start("c")
        if site.at("a", EVERY + 1):
            raise Killed
        change(site)
        site.model.net.bias.data += site.model.frozen[0]  # so that a replay checks the state

    sites = run("ab", hook=hook, log=tmp_path)
    del sites["a"]
    assert_same_bits(sites)
    assert sites["c"].model.followed() == {EVERY * (1 + 2 + 2)}
    assert_replays(tmp_path, sites, model=model, hook=hook, outer="diloco", after=saving())


@pytest.mark.slow
def test_a_joiner_gets_changing_frozen_parameters_as_they_were_after_the_round(monkeypatch):
    fetch = Joining._fetch
    has_stepped = threading.Event()

    def fetch_after_a_step(joining, *arguments):
        assert has_stepped.wait(WAIT)
        return fetch(joining, *arguments)

    def hook(site):
        if site.at("b", EVERY):
            site.results["received"] = site.model.followed()
        change(site)
        if site.at("a", 1):
            site.run.start("b")
        if site.at("a", EVERY):
            has_stepped.set()

    monkeypatch.setattr(Joining, "_fetch", fetch_after_a_step)
    assert run("a", hook=hook)["b"].results["received"] == {EVERY}


@pytest.mark.slow
def test_a_checkpoint_without_frozen_parameters_has_those_that_change():
    saved = {}
    run("a", steps=EVERY + 1, after=lambda site: saved.update(site.mixer.state_dict(frozen=False)))
    resumed = run("a", before=lambda site: site.mixer.load_state_dict(saved))["a"]
    np.testing.assert_array_equal(resumed.last, run("a")["a"].last)


@pytest.mark.slow
def test_gossip_that_leaves_sites_far_apart_names_the_copied_tensors(monkeypatch):
    monkeypatch.setattr("topokit_trainer.common.parameters.untrained.MAX_FITTING_DISTANCE", 1e-6)
    with pytest.warns(RuntimeWarning, match="the averaged model takes frozen, in_place"):
        assert_same_bits(run("abcd", topology="ring", outer="gossip-diloco"))


ROUNDING = {
    "plain": {},
    "exact": {"after": saving(exact=True)},
    "weights": {"own": {name: {"weight": amount} for name, amount in AMOUNTS.items()}},
    "streamed": {"outer": OuterStep("auto", fragments=2, overlap=1), "steps": STEPS + 1},
    "overlap": {"outer": OuterStep("auto", overlap=2)},
    "bfloat16": {"model": lambda: model().bfloat16(), "outer": OuterStep("auto", fragments=2)},
    "callback": {"after": lambda site: (site.mixer.load_average(), site.results.update(saved=site.model.state_dict()))},
}


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name == "plain" else pytest.mark.slow) for name in ROUNDING]
)
def test_sites_that_round_differently_save_the_same_bits(monkeypatch, name):
    make_isotropic_ = slow_weights.make_isotropic_

    def differently(gradients, *arguments, **options):
        make_isotropic_(gradients, *arguments, **options)
        for gradient in gradients:
            gradient.mul_(1 + 1e-3 * AMOUNTS[threading.current_thread().name])

    monkeypatch.setattr(slow_weights, "make_isotropic_", differently)
    sites = run("abc", **{"outer": "auto", "compressor": "int:4"} | ROUNDING[name])
    assert_same_bits(sites)
    slow = {vector(site.mixer._replica.outer.slow).tobytes() for site in sites.values()}
    assert len(slow) == 3


@pytest.mark.slow
@pytest.mark.gpu
def test_a_site_with_a_gpu_and_one_without_save_the_same_bits():
    def set_gradients(model, site, step):
        model.net.weight.grad = torch.from_numpy(noise(site, step, 0, (4, 4))).to(model.net.weight)

    with mock.patch.multiple(threads, set_gradients=set_gradients, vector=lambda _: None):
        sites = run("ab", {"b": {"model": lambda: model().cuda()}}, outer="auto", compressor="int:4")
    assert_same_bits(sites)
    assert sites["b"].model.followed() == {STEPS}


@pytest.mark.slow
def test_a_site_that_has_loaded_the_mean_and_leaves_still_offers_its_own_last_state(monkeypatch):
    fetch_state = PublishedModel._fetch_state
    meet = Participant._meet
    is_leaving = threading.Event()

    def fetch_slowly(published, site, *arguments):
        assert site == "b" or is_leaving.wait(WAIT)
        return fetch_state(published, site, *arguments)

    def announce(participant, *arguments, **options):
        if options.get("leaves"):
            is_leaving.set()
        return meet(participant, *arguments, **options)

    def save(site):
        site.model.step(AMOUNTS[site.name], trains=False)
        site.mixer.load_average()
        site.results["saved"] = site.model.state_dict()

    monkeypatch.setattr(PublishedModel, "_fetch_state", fetch_slowly)
    monkeypatch.setattr(Participant, "_meet", announce)
    assert_same_bits(run("ab", after=save))


@pytest.mark.slow
@pytest.mark.parametrize("steps", [STEPS, STEPS + EVERY])
def test_one_site_saves_while_the_other_leaves_or_trains_on(steps):
    def save(site):
        site.model.step(1, trains=False)
        saving()(site)

    sites = run("ab", {"a": {"after": save}, "b": {"after": lambda _: None, "steps": steps}})
    assert sites["a"].results["saved"]["norm.running_mean"].tolist() == [STEPS * 1.5 + 0.5] * 2


@pytest.mark.slow
def test_a_layer_that_only_looks_like_a_moving_average_is_named():
    def hook(site):
        site.model.average.weight.data = torch.from_numpy(noise(site.name, site.step, 9, (4, 4))).float()

    with pytest.warns(RuntimeWarning, match="the mean of average.weight, which looks like a moving average"):
        run("ab", hook=hook)
