"""What ranks do in the tests of models with caches or tied weights."""

import warnings

import torch

from topokit_trainer.callbacks.fixed_ranks import FixedRanks
from topokit_trainer.common.parameters.state_dicts import full_state_dict
from topokit_trainer.gossip import GossipMixer, init_process_group

from support.cases.cached_models import Cached

FEW, MANY = 2, 8


def factors_after_evaluations():
    """Return what models compute for few and for many inputs, after their cache was filled for the other number."""
    init_process_group()
    found = {}
    for in_place in (False, True):
        model = Cached(in_place=in_place)
        driver = FixedRanks(model, "ring", {}, dict)
        for _ in range(2):
            model.factor_for(MANY)
            driver.show_average()
            model.factor_for(FEW)
            driver.show_own()
        found["callback", in_place] = model.factor_for(FEW), model.factor_for(MANY)
        with driver.mixer.averaged():
            model.factor_for(FEW)
        found["averaged", in_place] = model.factor_for(FEW), model.factor_for(MANY)

        model = Cached(in_place=in_place)
        mixer = GossipMixer(model, "ring", outer="diloco", every=1)
        model.factor_for(MANY)
        mixer.mix()
        model.factor_for(FEW)
        model.layer.weight.data.fill_(torch.nan)
        with warnings.catch_warnings(action="ignore"):  # that the update is discarded
            mixer.mix()
        found["discarded update", in_place] = model.factor_for(FEW), model.factor_for(MANY)

    model = Cached()
    driver = FixedRanks(model, "ring", {}, dict)
    with torch.inference_mode():  # as Lightning validates
        model.factor_for(MANY)
    driver.show_average()
    found["inference mode"] = model.factor_for(FEW), model.factor_for(MANY)
    return found


def running_mean_after(bad_value):
    """Return a non-persistent buffer after a discarded update has spoilt it. A counter makes it look like a cache."""
    init_process_group()
    model = torch.nn.Linear(2, 2)
    model.register_buffer("mean", torch.zeros(()), persistent=False)
    mixer = GossipMixer(model, "ring", outer="diloco", every=2)  # only longer rounds are checked for explosions
    for calls, value in enumerate([3.0, 3.0, 3.0, bad_value if mixer.rank else 3.0]):
        model.calls = calls
        model.mean.fill_(value)
        model.weight.data.add_(value)
        with warnings.catch_warnings(action="ignore"):  # that the update is discarded
            mixer.mix()
    return model.mean.item()


def gather_tied_shards():
    """Return the keys of a sharded model's state dict that share a tensor, and the largest error of any tensor."""
    from torch.distributed.fsdp import fully_shard

    init_process_group()
    # Rank 1 has empty shards of the last two layers.
    model = torch.nn.Sequential(*(torch.nn.Linear(3, size, bias=False) for size in (3, 3, 1, 1)))
    model[1].weight = model[0].weight
    expected = {name: x.clone() for name, x in model.state_dict().items()}
    state = full_state_dict(fully_shard(model))
    shared = [name for name, x in state.items() if x is state["0.weight"]]
    return shared, max(float((state[name] - x).abs().max()) for name, x in expected.items())
