"""Quantized weights that differ by a kernel's rounding count as equal, and those of another base model do not."""

from functools import partial

import pytest
import torch

from topokit.errors import InputError
from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.mixer.agreement import first_difference
from topokit_trainer.mixer.description import describe_model
from topokit_trainer.mixer.model_tensors import ModelTensors

from support.elastic.threads import EVERY, assert_replays, run_sites
from support.gossip.quantized import KINDS, on_two_ranks, quantized_model
from support.processes.ranks import in_turn, run_ranks

pytestmark = pytest.mark.integration

OTHER_BASES = [{"seed": 100}, {"tuned": 0.1}, {"tuned": 0.01}, {"pruned": True}]


def difference(one, other):
    return first_difference(*(describe_model(ModelTensors(model)) for model in (one, other)))


@pytest.mark.parametrize("kind", KINDS)
def test_another_kernel_is_accepted_and_another_base_is_not(kind):
    for seed in range(5):
        model = quantized_model(kind, seed=seed)
        rounded = quantized_model(kind, other_kernel=True, seed=seed)
        assert not torch.equal(model.base, rounded.base)
        assert difference(model, rounded) is None
        for other in OTHER_BASES:
            found = difference(model, quantized_model(kind, **{"seed": seed} | other))
            assert found is not None, (seed, other)
            assert found.subject == "fingerprint of base"


def test_another_kind_of_quantization_is_named():
    assert "with quantized scales" in difference(quantized_model("double"), quantized_model("4-bit")).here
    assert "int8" in difference(quantized_model("int8"), quantized_model("4-bit")).here


@pytest.mark.dist
def test_ranks_keep_their_own_codes():
    others = [{"other_kernel": True}, {"tuned": 0.1}]
    calls = [(partial(on_two_ranks, kind, **other),) for kind in KINDS for other in others]
    for results in run_ranks(in_turn, 2, calls):
        assert results[::2] == [("", True)] * len(KINDS)
        assert all("load the same base model" in error for error, _ in results[1::2])


def test_sites_keep_their_own_codes(tmp_path):
    model = partial(quantized_model, "double")
    own = {"b": {"model": partial(model, other_kernel=True)}, "c": {"model": partial(model, tuned=0.1)}}
    sites = run_sites("abc", own, "c", model=model, outer="average", steps=EVERY, log=tmp_path)
    assert "c cannot join: its fingerprint of base is" in str(sites.pop("c"))
    assert torch.equal(sites["a"].model.adapter, sites["b"].model.adapter)
    assert torch.equal(sites["b"].model.base, model(other_kernel=True).base)
    assert_replays(tmp_path, sites, own, model=model, outer="average", steps=EVERY)


@pytest.mark.parametrize("frozen", [True, False])
@pytest.mark.parametrize("kind", KINDS)
def test_a_checkpoint_loads_on_other_hardware(kind, frozen):
    def mixer(**options):
        return ElasticMixer(quantized_model(kind, **options), "tree-packing", state=[], site="a")

    saver = mixer()
    saver.model.adapter.data += 1
    saved = saver.state_dict(frozen=frozen)
    loader = mixer(other_kernel=True)
    loader.load_state_dict(saved)
    assert torch.equal(loader.model.adapter, saver.model.adapter)
    with pytest.raises(InputError, match="the checkpoint's fingerprint of base is"):
        mixer(tuned=0.1).load_state_dict(saved)
