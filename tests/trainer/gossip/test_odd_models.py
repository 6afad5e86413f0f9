"""Gossip of models with frozen, empty and quantized parameters, and with buffers that are views."""

import pytest
import torch

from topokit.errors import InputError
from topokit_trainer.gossip import GossipMixer, gossip

from support.gossip.odd_models import (
    COLLECTIONS,
    Odd,
    accelerated,
    averaged_from,
    begin,
    mixed,
    summed,
    unfrozen_apart,
    with_a_spectral_norm,
)
from support.gossip.workers import run_all
from support.processes.ranks import run_ranks

pytestmark = pytest.mark.integration

COMPRESSORS = ["top-k:0.1", "sign", "qsgd:16"]


@pytest.fixture(scope="module")
def found():
    """What two ranks, started once, come to."""
    calls = {
        "begin": (begin,),
        "summed": (summed,),
        **{name: (averaged_from, name, False) for name in COLLECTIONS},
        **{(name, "more"): (averaged_from, name, True) for name in ("model", "parameters()")},
        "close": (with_a_spectral_norm, 0.03),
        "far": (with_a_spectral_norm, 0.3),
        "apart": (unfrozen_apart, False),
        "alone": (unfrozen_apart, True),
        **{compressor: (mixed, compressor) for compressor in COMPRESSORS},
    }
    return run_all(2, calls)


@pytest.mark.dist
def test_all_ranks_begin_with_every_tensor_of_rank_0(found, monkeypatch):
    (first, _), (second, beside) = found["begin"]
    assert first == second
    monkeypatch.setenv("RANK", "0")
    assert first["permutation"] == Odd().permutation.tolist()
    # Of what lies beside the buffers in the memory of rank 1, nothing has changed.
    written = {0, *range(1, 9, 2), *range(9, 24, 3)}
    assert beside == [float(place not in written) for place in range(24)]


@pytest.mark.dist
@pytest.mark.parametrize("compressor", COMPRESSORS)
def test_compressed_rounds_leave_empty_parameters_out(found, compressor):
    for before, after in found[compressor]:
        assert after < 0.5 * before


@pytest.mark.dist
@pytest.mark.parametrize("collection", ["parameters()", "list", "filtered", "chained"])
def test_the_parameters_of_a_model_give_its_averaged_model(found, collection):
    (first, own), (second, _) = found["model"]
    assert first == second != own
    assert found[collection] == found["model"]


@pytest.mark.dist
def test_parameters_also_stand_for_the_buffers_of_layers_without_any(found):
    assert found["parameters()", "more"] == found["model", "more"]


@pytest.mark.dist
def test_layers_whose_parameters_are_left_out_keep_their_statistics(found):
    (first, _), (second, _) = found["first layer"]
    assert first["0.weight"] == second["0.weight"]
    assert first["1.running_mean"] != second["1.running_mean"]


def test_only_a_generator_of_all_parameters_stands_for_the_model():
    model = torch.nn.Sequential(torch.nn.Linear(2, 2))
    model.scale = torch.nn.Parameter(torch.ones(1))
    started = model.parameters()
    next(started)
    assert GossipMixer(model.parameters(), "ring").average_state_dict().keys() == model.state_dict().keys()
    assert GossipMixer(started, "ring").model is None
    assert GossipMixer(model.parameters(recurse=False), "ring").model is None


@pytest.mark.dist
def test_copied_state_is_named_only_if_the_models_are_far_apart(found):
    assert found["close"] == ([], [])
    (warning,), of_other_rank = found["far"]
    assert "_u and parametrizations.weight.0._v from rank 0" in warning
    assert of_other_rank == []


@pytest.mark.dist
def test_layers_that_ranks_unfreeze_in_different_steps_wait_for_the_last_of_them(found):
    for said, before, after in found["apart"]:
        assert any("(rank 1: 2; rank 0: 3)" in text for text in said)
        assert after == found["apart"][0][2]
        assert after != before
    for said, _, _ in found["alone"]:
        assert said[0].startswith("rank 1 has unfrozen a layer after 2 steps, and rank 0 trains without it")


@pytest.mark.dist
def test_steps_of_an_optimizer_that_accelerate_wraps_are_gossiped():
    assert run_ranks(accelerated, 2, loaded=["accelerate"]) == [3, 3]


def test_an_optimizer_without_hooks_is_refused():
    class Bare(torch.optim.Optimizer):
        def __init__(self):
            pass

    with pytest.raises(InputError, match="a Bare calls no hooks"), gossip(torch.nn.Linear(2, 2), Bare(), "ring"):
        pass


def test_sparse_buffers_are_refused():
    from topokit_trainer.common.parameters.rows import writable_view

    with pytest.raises(InputError, match=r"sparse buffer or frozen parameter, of shape \(3, 3\)"):
        writable_view(torch.eye(3).to_sparse())


@pytest.mark.dist
def test_sums_of_views_leave_their_neighbours_alone(found):
    for memory, view in found["summed"]:
        assert view == [2.0, 2.0, 2.0]
        assert memory == [2.0, 1.0] * 3
