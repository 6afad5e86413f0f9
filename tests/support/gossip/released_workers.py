"""Ranks that resume, by name, a run on the matchings of topokit 0.4."""

from copy import deepcopy

import torch
from torch import nn

from topokit import design
from topokit_trainer.compat.released_schedules import as_designed_by_old_release
from topokit_trainer.gossip import GossipMixer

from support.released.older import older_schedule, older_state

COMPRESSED = {"compressor": "int:4", "consensus_step": 0.5}


def four_steps(model, mixer):
    for _ in range(4):
        with torch.no_grad():
            model.weight.add_(torch.sin(model.weight + mixer.rank), alpha=0.01)
        mixer.mix()
    return model.weight.detach().clone()


def resume_by_name(*_):
    """Compare resumed with uninterrupted runs, and return the hashes of the resumed schedules."""
    released = older_schedule(as_designed_by_old_release(design("matcha", 6)))
    hashes = set()
    for options in ({}, COMPRESSED, COMPRESSED | {"outer": "noloco", "every": 1}):
        model = nn.Linear(8, 8)
        mixer = GossipMixer(model, released, **options)
        four_steps(model, mixer)
        weights, state = deepcopy((model.state_dict(), mixer.state_dict()))
        expected = four_steps(model, mixer)
        model = nn.Linear(8, 8)
        mixer = GossipMixer(model, "matcha", **options)
        model.load_state_dict(weights)
        mixer.load_state_dict(older_state(state))
        assert torch.equal(four_steps(model, mixer), expected), options
        hashes.add(mixer.schedule.content_hash)
    return hashes
