"""Elastic runs with what real models and scripts have: frozen layers, master copies, loaded weights, NaN."""

from functools import partial
from unittest import mock

import numpy as np
import pytest
import torch
from numpy.testing import assert_allclose, assert_array_equal
from torch import nn

from topokit.errors import InputError, TopokitError
from topokit.network import Host, Link, Network
from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.gossip import OuterStep

from support.elastic.threads import (
    EVERY,
    LR,
    are_equal,
    assert_replays,
    events,
    noise,
    run_sites,
    seeded,
    two_layers,
    vector,
)

pytestmark = pytest.mark.integration

MEAN = {"outer": "diloco", "compressor": "int:4"}
KINDS = [pytest.param({}, id="gossip", marks=pytest.mark.slow), pytest.param(MEAN, id="mean")]


def starting(name, step):
    """Return a hook by which site a starts another."""
    return lambda site: site.run.start(name) if site.at("a", step) else None


def checkpoint_of(step, **options):
    """Return the checkpoint of a site alone after some steps."""
    frozen = options.pop("frozen", True)
    saved = {}
    run_sites("a", steps=step, after=lambda site: saved.update(site.mixer.state_dict(frozen=frozen)), **options)
    return saved


def loading(checkpoint):
    return lambda site: site.mixer.load_state_dict(checkpoint)


def test_a_site_alone_takes_the_outer_steps_of_sites_with_equal_updates():
    """Its steps stay sparse, so the optimizer does not change when a second site joins or leaves."""
    options = {"outer": "sparseloco", "model": partial(two_layers, 32)}
    with mock.patch("support.elastic.threads.noise", lambda site, *rest: noise("a", *rest)):
        alone = run_sites("a", **options)["a"]
        together = run_sites("ab", **options)["a"]
    assert_allclose(alone.last, together.last, atol=1e-6)
    changed = alone.weights[EVERY] != vector(two_layers(32).parameters())
    assert 0 < changed.mean() < 0.1


# Saving


@pytest.mark.parametrize("steps", [3, 4, 5])
def test_a_site_alone_saves_all_its_steps(tmp_path, steps):
    outer = OuterStep("average", overlap=2)
    site = run_sites("a", steps=steps, outer=outer, after=lambda site: site.mixer.save_average(tmp_path / "a.pt"))["a"]
    without_rounds = run_sites("a", steps=steps, every=100)["a"]
    assert_allclose(vector(torch.load(tmp_path / "a.pt").values()), without_rounds.last, atol=1e-6)
    assert_allclose(site.last, without_rounds.last, atol=1e-6)


@pytest.mark.parametrize("method", ["average", pytest.param("gossip-diloco", marks=pytest.mark.slow)])
@pytest.mark.parametrize("steps", [*(pytest.param(steps, marks=pytest.mark.slow) for steps in (4, 5)), 7])
def test_all_sites_save_the_mean_of_all_steps_during_an_overlap(tmp_path, method, steps):
    def save(site):
        site.mixer.save_average(tmp_path / f"{site.name}.pt")

    options = {"outer": OuterStep(method, 1.0, 0.0, overlap=2), "steps": steps, "after": save}
    sites = run_sites("abcd", log=tmp_path / "log", **options)
    # Gradients are linear in the weights, so the mean of the sites does not depend on how they were mixed.
    apart = run_sites("abcd", steps=steps, every=100, after=lambda site: site.results.update(end=site.last))
    expected = np.mean([site.results["end"] for site in apart.values()], axis=0)
    for name in sites:
        assert_allclose(vector(torch.load(tmp_path / f"{name}.pt").values()), expected, atol=1e-5)
    assert_replays(tmp_path / "log", sites, **options)


def test_one_site_saves_while_another_evaluates_during_an_overlap(tmp_path):
    def hook(site):
        if site.at("a", 2):
            site.mixer.save_average(tmp_path / "a.pt")
        if site.at("b", 4):
            with site.mixer.averaged():
                site.results["mean"] = site.last

    sites = run_sites("ab", hook=hook, outer=OuterStep("diloco", overlap=3))
    assert_array_equal(sites["b"].results["mean"], vector(torch.load(tmp_path / "a.pt").values()))


# The identity of a run


def test_a_checkpoint_does_not_displace_a_live_run(tmp_path):
    own = {"b": {"before": loading(checkpoint_of(40))}}
    sites = run_sites("a", own, failing="b", hook=starting("b", 5), log=tmp_path)
    assert isinstance(sites["b"], InputError)
    assert "b cannot join: it has the state of the run" in str(sites["b"])
    assert any("b was refused" in event for event in events(tmp_path))
    assert_array_equal(sites["a"].last, run_sites("a")["a"].last)


@pytest.mark.parametrize("by_variable", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_site_that_only_joins_waits_for_the_checkpoint(monkeypatch, capfd, by_variable):
    checkpoint = checkpoint_of(8)
    quorums = []

    def bring_checkpoint_later(site):
        quorum = site.run.meeting.quorum

        def counted(report):
            quorums.append(report)
            if len(quorums) == 3:
                site.run.start("a")
            return quorum(report)

        site.run.meeting.quorum = counted

    if by_variable:
        monkeypatch.setenv("TOPOKIT_JOIN_ONLY", "1")
    waiting = {"before": bring_checkpoint_later, "join_only": None if by_variable else True}
    sites = run_sites("b", {"a": {"before": loading(checkpoint)}, "b": waiting}, steps=16)
    assert capfd.readouterr().err.count("b waits for a run to join") == 1
    assert min(sites["b"].weights) == 9
    assert_allclose(sites["a"].last, sites["b"].last, atol=1e-6)


OTHER_MODEL = {"model": partial(two_layers, 4)}
OTHER_SHAPE = r"parameter 0.weight is float32 of shape \(4, 4\)"


@pytest.mark.parametrize(
    ("other", "said"),
    [
        ({"compressor": "sign"}, "compressor is sign"),
        ({"outer": "gasloc"}, "outer step is .*gasloc"),
        ({"every": 2}, "number of local steps is 2"),
        ({"topology": "ring"}, "topology is ring"),
        (OTHER_MODEL, OTHER_SHAPE),
    ],
)
def test_a_joiner_with_other_settings_is_told_the_difference(other, said):
    refused = run_sites("a", {"b": other}, failing="b", hook=starting("b", 1), steps=EVERY)["b"]
    with pytest.raises(InputError, match=f"b cannot join: its {said}"):
        raise refused


@pytest.mark.parametrize(
    ("other", "said"),
    [
        ({"compressor": "sign"}, "the compressor was 'sign'"),
        ({"outer": "gasloc"}, "the outer step was 'gasloc'"),
        ({"topology": "ring"}, "the topology was 'ring'"),
        (OTHER_MODEL, f"the checkpoint's {OTHER_SHAPE}"),
    ],
)
def test_a_checkpoint_with_other_settings_is_refused_with_the_difference(other, said):
    checkpoint = checkpoint_of(1, **other)
    with pytest.raises(InputError, match=said):
        run_sites("a", before=loading(checkpoint))


def test_numpy_numbers_in_the_state_reach_a_joiner():
    def hook(site):
        starting("b", 1)(site)
        if site.name == "a":
            site.optimizer.param_groups[0]["lr"] = LR * np.cos(1.0)

    assert run_sites("a", hook=hook)["b"].optimizer.param_groups[0]["lr"] == LR * np.cos(1.0)


# Frozen layers


def with_base(seed=0):
    """Return two large frozen layers, of which the seed changes the second, and a small trained one."""
    model = seeded(nn.Sequential(nn.Linear(128, 128), nn.Linear(128, 128), nn.Linear(4, 4)))
    seeded(model[1], seed)
    model[:2].requires_grad_(False)
    return model


@pytest.mark.parametrize(("seed", "layers"), [(0, 0), (1, 1)])
def test_a_joiner_fetches_only_the_frozen_tensors_that_differ(seed, layers):
    sites = run_sites("ab", {"b": {"model": partial(with_base, seed)}}, model=with_base, steps=EVERY)
    assert_array_equal(vector(sites["b"].model[:2].parameters()), vector(with_base()[:2].parameters()))
    assert sites["a"].mixer.bytes_sent // (4 * 128 * 129) == layers


def test_checkpoints_and_the_saved_model_can_leave_out_frozen_layers(tmp_path):
    def save(site):
        torch.save(site.mixer.state_dict(frozen=False), tmp_path / "small")
        torch.save(site.mixer.state_dict(), tmp_path / "whole")
        site.mixer.save_average(tmp_path / "adapter", frozen=False)

    run_sites("a", model=with_base, steps=6, after=save)
    assert set(torch.load(tmp_path / "adapter")) == {"2.weight", "2.bias"}
    assert (tmp_path / "small").stat().st_size < 4 * 128 * 128 < (tmp_path / "whole").stat().st_size
    small, whole = (loading(torch.load(tmp_path / name)) for name in ("small", "whole"))
    expected = run_sites("a", model=with_base)["a"].last
    assert_array_equal(run_sites("a", model=with_base, before=small)["a"].last, expected)
    assert_array_equal(run_sites("a", model=partial(with_base, 1), before=whole)["a"].last, expected)
    with pytest.raises(InputError, match="saved without its frozen parameters"):
        run_sites("a", model=partial(with_base, 1), before=small)


def half_frozen(dtype=torch.float32):
    model = two_layers(dtype=dtype)
    model[0].requires_grad_(False)
    return model


def unfreezing(steps):
    """Return a hook that trains the first layer from some step on, for each site its own."""

    def hook(site):
        if site.step >= steps.get(site.name, np.inf):
            site.model[0].requires_grad_(True)

    return hook


@pytest.mark.parametrize("options", KINDS)
def test_a_layer_that_sites_unfreeze_in_different_rounds_is_averaged(tmp_path, options):
    unfreeze = unfreezing({"a": 5, "b": 9, "c": 0})

    def hook(site):
        unfreeze(site)
        starting("c", 13)(site)

    options = {"model": half_frozen, "hook": hook, "steps": 24, "topology": "complete", **options}
    sites = run_sites("ab", log=tmp_path, **options)
    untrained = vector(half_frozen()[0].parameters())
    assert np.abs(sites["b"].weights[8][: len(untrained)] - untrained).max() > 0.01  # it has not trained it itself
    for step, names in ((8, "ab"), (12, "ab"), (24, "abc")):
        assert np.ptp([sites[name].weights[step] for name in names], axis=0).max() < 1e-5
    assert_replays(tmp_path, sites, **options)


def test_a_joiner_splits_a_large_model_with_an_unfrozen_layer_into_the_same_blocks(monkeypatch):
    """Beyond `PIECE_COUNT_SOFT_LIMIT` blocks, their size depends on the number of trees."""
    monkeypatch.setattr("topokit_trainer.common.parameters.layout.BLOCK_VALUES", 1024)
    monkeypatch.setattr("topokit.network.tree_cost.PIECE_COUNT_SOFT_LIMIT", 1)
    hosts = tuple(Host(name, (k,)) for k, name in enumerate("abcd"))
    links = Network(hosts, (Link(None, None, 1e3), Link("a", "b", 5e2), Link("b", "a", 5e2)))

    def model():
        layers = two_layers(width=32)
        layers[0].requires_grad_(False)
        return layers

    def hook(site):
        unfreezing(dict.fromkeys("abcd", 5))(site)
        starting("d", 9)(site)

    sites = run_sites("abc", model=model, hook=hook, outer="average", links=links, steps=16)
    assert are_equal(sites.values(), 16)


@pytest.mark.parametrize("stop", [6, 10])
def test_a_checkpoint_without_frozen_layers_has_one_that_was_unfrozen(stop):
    options = {"model": half_frozen, "hook": unfreezing({"a": 5})}
    resumed = run_sites("a", before=loading(checkpoint_of(stop, frozen=False, **options)), **options)
    assert_array_equal(resumed["a"].last, run_sites("a", **options)["a"].last)


# Kinds of parameters


def test_each_expert_is_a_matrix_and_a_convolution_is_one():
    model = nn.ModuleList([nn.ParameterList([torch.zeros(4, 3, 6)]), nn.Conv1d(3, 4, 6, bias=False)]).double()
    steps = seeded(nn.ParameterList([torch.zeros(4, 3, 6), torch.zeros(4, 3, 6)]).double())
    sizes = torch.tensor([1, 1, 1, 0.05]).view(4, 1, 1)
    nn.init.zeros_(model[1].weight)
    with ElasticMixer(model, "ring", state=[], site="a", every=2, outer=OuterStep("isoloco", 1.0, 0.0)) as mixer:
        mixer.mix()
        for parameter, step in zip(model.parameters(), steps, strict=True):
            parameter.data += step.data * sizes
        mixer.mix()
    for parameter, step, shape in zip(model.parameters(), steps, [(4, 3, 6), (1, 4, 18)], strict=True):
        U, S, Vt = np.linalg.svd((step.data * sizes).view(shape).numpy(), full_matrices=False)
        assert_allclose(parameter.detach().view(shape), S.mean(1)[:, None, None] * U @ Vt, atol=1e-9)


class WithMasters:
    """SGD on float32 copies of the parameters."""

    def __init__(self, model):
        self.masters = {parameter: parameter.detach().float() for parameter in model.parameters()}

    def zero_grad(self):
        for parameter in self.masters:
            parameter.grad = None

    @torch.no_grad()
    def step(self):
        for parameter, master in self.masters.items():
            if parameter.grad is not None:
                parameter.copy_(master.sub_(parameter.grad, alpha=LR))

    def state_dict(self):
        return {"masters": list(self.masters.values())}

    def load_state_dict(self, state):
        for master, saved in zip(self.masters.values(), state["masters"], strict=True):
            master.copy_(saved)


def test_master_weights_are_mixed_also_those_of_an_unfrozen_layer():
    options = {"model": partial(half_frozen, torch.bfloat16), "optimizer": WithMasters, **MEAN}
    a, b = run_sites("ab", hook=unfreezing({"a": 5, "b": 5}), steps=8, **options).values()
    masters = vector(a.optimizer.masters.values())
    assert_array_equal(masters, vector(b.optimizer.masters.values()))
    assert_array_equal(a.last, vector(x.bfloat16() for x in a.optimizer.masters.values()))
    assert not np.array_equal(masters, a.last)


def test_parameters_that_ddp_ignores_stay_with_their_site():
    def with_own_expert(seed):
        model = two_layers(seed=seed)
        model._ddp_params_and_buffers_to_ignore = ["1.weight"]
        return model

    own = {name: {"model": partial(with_own_expert, seed)} for seed, name in enumerate("ab")}
    sites = run_sites("ab", own, **MEAN)
    assert torch.equal(sites["a"].model[0].weight, sites["b"].model[0].weight)
    alone = run_sites("b", own, every=100)["b"]
    assert torch.equal(sites["b"].model[1].weight, alone.model[1].weight)


class Odd(nn.Module):
    """Complex weights, a buffer and extra state."""

    def __init__(self, version=1):
        super().__init__()
        self.weight = nn.Parameter(torch.full((4, 4), 1 + 2j))
        self.register_buffer("mean", torch.zeros(2))
        self.version = version

    def get_extra_state(self):
        return {"version": self.version}

    def set_extra_state(self, state):
        self.version = state["version"]


@pytest.mark.parametrize("outer", ["gossip-diloco", "isoloco"])
def test_complex_weights_and_extra_state(tmp_path, outer):
    def hook(site):
        site.model.weight.data += 0.25j if site.name == "a" and site.step else 0

    own = {"a": {"model": partial(Odd, 7), "after": lambda site: site.mixer.save_average(tmp_path / "a.pt")}}
    step = OuterStep(outer, 1.0, 0.0)
    sites = run_sites("ab", own, model=Odd, hook=hook, learns=(), outer=step, steps=EVERY + 1)
    saved = torch.load(tmp_path / "a.pt")
    assert saved["_extra_state"] == {"version": 7}
    assert sites["b"].model.version == 7
    torch.testing.assert_close(sites["b"].model.weight.data, saved["weight"])
    if outer == "gossip-diloco":
        torch.testing.assert_close(saved["weight"], torch.full((4, 4), 1 + 2.5j))
    assert (saved["weight"].imag > 2).all()


def test_the_message_of_a_fragment_has_only_that_fragment():
    outer = OuterStep(fragments=4, mix_momentum=True)
    joiner = run_sites("ab", model=partial(two_layers, 128), outer=outer, steps=EVERY)["b"]
    assert joiner.mixer.bytes_sent / (4 * 2 * 128 * 129) == pytest.approx(4 * 0.5, rel=0.05)


# Loaded weights


def load_other_weights(site):
    site.model.load_state_dict(two_layers(seed=1).state_dict())


@pytest.mark.parametrize("options", KINDS)
@pytest.mark.parametrize("when", [pytest.param("before", marks=pytest.mark.slow), "hook"])
def test_weights_can_be_loaded_before_and_inside_with(options, when):
    expected = run_sites("ab", model=partial(two_layers, seed=1), **options)
    load = {when: lambda site: None if site.step else load_other_weights(site)}
    for name, site in run_sites("ab", **load, **options).items():
        assert_array_equal(site.last, expected[name].last)


def test_weights_that_are_loaded_at_the_end_are_no_gradient(tmp_path):
    def save_best(site):
        load_other_weights(site)
        site.mixer.save_average(tmp_path / site.name)

    run_sites("ab", steps=EVERY + 2, after=save_best, **MEAN)
    assert_array_equal(vector(torch.load(tmp_path / "a").values()), vector(two_layers(seed=1).parameters()))


def test_weights_that_are_loaded_before_a_checkpoint_are_no_gradient():
    saved = {}

    def save(site):
        load_other_weights(site)
        saved.update(site.mixer.state_dict())

    run_sites("a", steps=EVERY + 2, after=save)
    resumed = run_sites("a", before=loading(saved), learns=())["a"]
    assert_allclose(resumed.last, vector(two_layers(seed=1).parameters()), atol=1e-6)


# NaN


def with_statistics():
    model = two_layers()
    model.register_buffer("mean", torch.zeros(2))
    return model


def poisoning(steps):
    def hook(site):
        if site.name == "b" and site.step in steps:
            site.model[0].bias.data[0] = torch.nan
            site.model.mean[0] = torch.nan
            for state in site.optimizer.state.values():
                state["momentum_buffer"].fill_(torch.nan)

    return hook


@pytest.mark.parametrize(
    "options",
    [
        *KINDS,
        pytest.param({"outer": OuterStep("isoloco", fragments=2, overlap=1)}, id="streamed", marks=pytest.mark.slow),
    ],
)
def test_a_site_with_nan_returns_to_its_last_outer_step(tmp_path, options):
    def with_momentum(model):
        return torch.optim.SGD(model.parameters(), lr=LR, momentum=0.5)

    options = {"model": with_statistics, "optimizer": with_momentum, "hook": poisoning([4]), **options}
    with pytest.warns(RuntimeWarning, match="the parameters of b are not finite"):
        sites = run_sites("ab", log=tmp_path, **options)
    assert sum(result.replaced for result in sites["b"].results.values()) == 1
    assert np.isfinite([*sites["a"].weights.values(), sites["b"].weights[8], sites["b"].last]).all()
    assert sites["b"].model.mean.isfinite().all()
    with pytest.warns(RuntimeWarning, match="the parameters of b are not finite"):
        assert_replays(tmp_path, sites, **options)


def test_a_site_leaves_after_ten_rounds_in_a_row_with_nan(tmp_path):
    options = {"model": with_statistics, "every": 1, "steps": 24, "log": tmp_path}
    with pytest.warns(RuntimeWarning, match="not finite"):
        sites = run_sites("ab", failing="b", hook=poisoning([*range(1, 10), *range(11, 24)]), **options)
    assert isinstance(sites["b"], TopokitError)
    said = "round 21: b left: TopokitError: the parameters of b are not finite at step 21, for the 10th round in a row"
    assert any(event.startswith(said) for event in events(tmp_path))
    assert np.isfinite(sites["a"].last).all()


def test_a_run_does_not_begin_with_nan():
    with pytest.raises(TopokitError, match="no earlier finite parameters to restore"):
        run_sites("b", model=with_statistics, before=poisoning([0]))
