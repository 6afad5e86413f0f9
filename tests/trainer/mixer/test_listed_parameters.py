"""A list of parameters brings the running statistics of the right layers, or is refused."""

import copy
import gc

import pytest
from torch import nn

from topokit.errors import InputError
from topokit.system.garbage import MAX_FROZEN_BY_PYTHON
from topokit_trainer.gossip import GossipMixer
from topokit_trainer.mixer.model_tensors import ModelTensors


def has_statistics_of(layer):
    return set(ModelTensors(list(layer.parameters())).buffers()) == set(layer.buffers())


def with_parameters_of(layer):
    other = nn.BatchNorm1d(layer.num_features)
    other.weight = layer.weight
    other.bias = layer.bias
    return other


def test_layers_that_share_parameters_but_not_statistics_need_the_model():
    first = nn.BatchNorm1d(3)
    model = nn.ModuleList([first, with_parameters_of(first)])
    with pytest.raises(InputError, match=r"number 0 belongs to 2 normalization layers.*pass the model"):
        GossipMixer(list(model.parameters()), "ring")
    assert len(ModelTensors(model).buffers()) == 6


def test_copies_and_dead_layers_do_not_count():
    layer = nn.BatchNorm1d(3)
    _copies = copy.copy(layer), copy.deepcopy(layer), nn.SyncBatchNorm.convert_sync_batchnorm(layer)
    dead = with_parameters_of(layer)
    dead.cycle = [dead]
    del dead
    assert has_statistics_of(layer)


def test_frozen_layers_are_found_and_stay_frozen():
    layer = nn.BatchNorm1d(3)
    gc.freeze()
    try:
        assert has_statistics_of(layer)
        assert gc.get_freeze_count() > MAX_FROZEN_BY_PYTHON
    finally:
        gc.unfreeze()
