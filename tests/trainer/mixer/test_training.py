"""While the model trains, rounds happen, and what trains is what is mixed. Otherwise the mixer says so."""

from functools import cache, partial

import numpy as np
import pytest
import torch
from numpy.testing import assert_allclose, assert_array_equal

from topokit_trainer.gossip import OuterStep, gossip

from support.elastic.threads import assert_replays, run_sites
from support.gossip.untrained_state import noting_warnings
from support.gossip.workers import run_all, said
from support.mixer import checked_loops as loops
from support.mixer import other_loops as others

pytestmark = [pytest.mark.integration, pytest.mark.dist]

FRONTS = ("mix", "gossip")
RIGHT = (loops.NestedStep, loops.Sam, loops.NewOptimizer, loops.SharedLayer, loops.Critic, loops.AdversarialInputs)
RIGHT += (loops.UnrelatedModel, others.Distillation, others.TargetNetwork, others.Lbfgs, others.OptimizerInBackward)
REFUSED = {others.Pruning: "pruning", others.GrowingVocabulary: "(6, 4) to (8, 4)", others.NewEmbedding: "a new layer"}
TOLD = {
    "got 2.bias_mask after the mixer was created": (others.pruning_in_the_same_order,),
    "changed during 21 backward passes": (loops.train, loops.ByHand, "gossip"),
    "2.weight and 2.bias got gradients and changed": (loops.train, loops.CriticByHand, "mix"),
    "has taken 21 steps without a call": (loops.seldom_mixed, 50, 100),
    "has ended with 5 optimizer steps": (loops.seldom_mixed, 5, 100),
    "only once in 10 optimizer steps": (loops.seldom_mixed, 30, 10, 10),
}
STOPPED = {
    "a tensor of shape (3, 2), which the mixer does not average": (loops.train, loops.LossParameters, "gossip"),
    "each rank would learn its own values": (loops.train, loops.LossParameters, "mix"),
    "another optimizer (SGD) now trains": (loops.teleporting_a_new_optimizer,),
}
FREEZING = {
    **{method: ({"outer": method},) for method in ("diloco", "auto", "gossip-diloco", "sparseloco")},
    "sign": ({"outer": "diloco", "compressor": "sign"},),
    "in no optimizer": ({"outer": "diloco"}, "optimizer"),
}


@cache
def launch():
    calls = {(kind, front): (loops.train, kind, front) for kind in RIGHT for front in FRONTS} | TOLD
    calls |= {name: (loops.freezing, *arguments) for name, arguments in FREEZING.items()}
    calls |= {(kind, front): (said, partial(loops.train, kind, front)) for kind in REFUSED for front in FRONTS}
    calls |= {kind: (others.with_new_mixers, kind) for kind in REFUSED}
    calls |= {text: (said, partial(*call)) for text, call in STOPPED.items()}
    calls["fragments"] = loops.freezing, {"outer": OuterStep("diloco", fragments=2, overlap=1)}
    calls["one rank freezes"] = loops.freezing, {"outer": "diloco"}, "requires_grad", [1]
    calls["quantized"] = loops.train, loops.QuantizationAware, "mix"
    calls |= {each: (each,) for each in (loops.on_purpose, loops.permuted_buffer)}
    return run_all(2, {name: (noting_warnings, *call) for name, call in calls.items()}, timeout=110)


def quiet(name):
    results, told = zip(*launch()[name], strict=True)
    assert told == ([], [])
    return results


@pytest.mark.parametrize("front", FRONTS)
@pytest.mark.parametrize("kind", RIGHT)
def test_a_loop_has_one_round_per_step_and_equals_its_oracle(kind, front):
    for (rounds, weights), expected in zip(quiet((kind, front)), loops.oracle(kind), strict=True):
        assert rounds == kind.steps
        assert_allclose(weights, expected, atol=1e-4)


@pytest.mark.parametrize("kind", REFUSED)
def test_a_change_of_the_model_is_refused_and_the_advice_works(kind):
    for front in FRONTS:
        for (message,) in quiet((kind, front)):
            assert REFUSED[kind] in message
            assert "create a new mixer" in message
    assert_allclose(quiet(kind), loops.oracle(kind), atol=1e-4)


@pytest.mark.parametrize("text", TOLD)
def test_a_broken_assumption_is_reported_once(text):
    for _, told in launch()[text]:
        assert [text in message for message in told] == [True], told


@pytest.mark.parametrize("text", STOPPED)
def test_a_mistake_that_gives_a_wrong_model_stops_both_ranks(text):
    assert [text in error for (error,) in quiet(text)] == [True, True]


def meta_steps(inner_steps):
    """Return the rounds of a loop in which a temporary optimizer takes some steps before each of the given one."""
    model = torch.nn.Linear(2, 2)
    given = torch.optim.SGD(model.parameters(), lr=0.1)
    with gossip(model, given, "ring") as mixer:
        for count in inner_steps:
            inner = torch.optim.SGD(model.parameters(), lr=0.1)
            for _ in range(count):
                inner.step()
            given.step()
    return mixer.rounds


def test_the_optimizers_of_an_inner_loop_get_no_rounds():
    assert meta_steps([5] * 8) == 8
    with pytest.warns(RuntimeWarning, match="the given one has stepped again"):
        assert meta_steps([0, 5, 5, 5]) == 4 + 5


def test_pauses_old_mixers_and_averaging_a_submodule_give_no_warning():
    assert [told for _, told in launch()[loops.on_purpose]] == [[], []]


@pytest.mark.parametrize(("name", "last_move"), [*((name, 7) for name in FREEZING), ("fragments", 10)])
def test_outer_steps_leave_a_frozen_layer_still(name, last_move):
    for layers in quiet(name):
        assert abs(layers[last_move] - layers[0]).max() > 1e-3
        assert_allclose(layers[-1], layers[last_move], atol=1e-6)


def test_a_layer_that_one_rank_still_trains_moves_alike_on_all():
    first, second = quiet("one rank freezes")
    assert abs(second[-1] - second[7]).max() > 1e-2
    assert_array_equal(first[-1], second[-1])


def test_sites_leave_a_layer_still_once_all_have_frozen_it(tmp_path):
    def freeze(site):
        site.model[0].requires_grad_(site.step < {"a": 4, "b": 8}[site.name])

    options = {"hook": freeze, "steps": 16, "outer": "diloco", "compressor": "int:4"}
    sites = run_sites("ab", log=tmp_path, **options)
    layer = {step: weights[:72] for step, weights in sites["a"].weights.items()}
    assert abs(layer[8] - layer[4]).max() > 1e-2
    assert_array_equal(layer[16], layer[8])
    assert_array_equal(sites["a"].last, sites["b"].last)
    assert_replays(tmp_path, sites, **options)


def test_a_permuted_buffer_is_copied():
    assert_array_equal(quiet(loops.permuted_buffer), [np.roll(np.arange(1024), 1)] * 2)


def test_observers_of_quantization_can_resize_their_buffers():
    (_, first), (_, second) = quiet("quantized")
    assert_allclose(first, second, atol=1e-6)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # from the imports of the compiler
def test_a_compiled_step_leaves_the_mixer_out():
    assert loops.traced_by_compiler() == [False]
