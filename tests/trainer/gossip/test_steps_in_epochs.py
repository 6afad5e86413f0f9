"""The total of `GossipMixer.steps` counts from the start of the run, and a loop that overlooks this gets an error."""

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from topokit.errors import InputError
from topokit_trainer.gossip import GossipMixer

pytestmark = pytest.mark.integration


def epoch(mixer, total):
    numbers = []
    for number in mixer.steps(total):
        mixer.mix()
        numbers.append(number)
    return numbers


@pytest.mark.parametrize("total", [1, 2])
def test_a_total_that_has_not_grown_is_refused(total):
    mixer = GossipMixer(nn.Linear(2, 1), "pairwise")
    assert epoch(mixer, 2) == [0, 1]
    with pytest.raises(InputError, match=r"would train nothing.*growing total"):
        epoch(mixer, total)


def test_a_loader_whose_steps_have_not_grown_is_refused():
    mixer = GossipMixer(nn.Linear(2, 1), "tree-packing", split_batch=True)
    loader = DataLoader(torch.ones(8, 2), batch_size=2)
    assert [mixer.mix() for _ in mixer.loader(loader, steps=2)]
    with pytest.raises(InputError, match="would train nothing"):
        next(mixer.loader(loader, steps=2))


def test_resumed_runs_and_rollbacks_are_accepted():
    mixer = GossipMixer(nn.Linear(2, 1), "pairwise")
    epoch(mixer, 2)
    state = mixer.state_dict()
    resumed = GossipMixer(mixer.model, "pairwise")
    resumed.load_state_dict(state)
    assert [epoch(resumed, total) for total in (1, 2, 3)] == [[], [], [2]]
    resumed.load_state_dict(state)
    assert epoch(resumed, 3) == [2]
