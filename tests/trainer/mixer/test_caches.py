"""Mixers, sites and the callbacks' driver never write a cache without the attribute that goes with it."""

import copy
from functools import partial

import pytest
import torch

from topokit_trainer.elastic import ElasticMixer

from support.cases.cached_models import Cached
from support.mixer.pretrained_state import FEW, MANY, factors_after_evaluations, running_mean_after
from support.processes.ranks import run_ranks

pytestmark = pytest.mark.integration


@pytest.mark.dist
def test_evaluations_and_discarded_updates_leave_caches_to_the_model():
    for found in run_ranks(factors_after_evaluations, 2):
        assert found == dict.fromkeys(found, (1, 10))


@pytest.mark.dist
@pytest.mark.parametrize("bad_value", [torch.nan, 1e6])
def test_a_discarded_update_restores_spoilt_state_that_looks_like_a_cache(bad_value):
    assert run_ranks(partial(running_mean_after, bad_value), 2) == [3, 3]


@pytest.mark.parametrize(("saved_after", "loaded_after"), [(MANY, FEW), (FEW, MANY)])
def test_a_site_restores_unsaved_state_but_no_cache(saved_after, loaded_after):
    def site(count):
        model = torch.nn.Sequential(Cached())
        model.register_buffer("counter", torch.zeros(()), persistent=False)
        mixer = ElasticMixer(model, "ring", state=[])
        model[0].factor_for(count)
        return model, mixer

    first, mixer = site(saved_after)
    first.counter += 3
    first.calls = 3  # a plain attribute that changes does not make the counter a cache
    state = copy.deepcopy(mixer.state_dict())
    second, mixer = site(loaded_after)
    mixer.load_state_dict(state)
    assert second.counter == 3
    assert second[0].factor_for(loaded_after) == Cached().factor_for(loaded_after)
