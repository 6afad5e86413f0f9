"""Loops with several rounds per step that count, fail, or disagree."""

import warnings
from io import BytesIO

import torch
from torch import nn

from topokit import design
from topokit_trainer.gossip import GossipMixer

from support.gossip.workers import rank, said

ROUNDS = 3
WIDTH = 16


def mixer_of(schedule="ring", rounds=ROUNDS, **options):
    x = nn.Parameter(torch.full((WIDTH,), float(rank())))
    optimizer = torch.optim.SGD([x], 0.1)
    return x.detach, GossipMixer([x], schedule, rounds_per_step=rounds, broadcast=False, optimizer=optimizer, **options)


def counted():
    """Return the round's number and the bytes after the first step and, with a skip, the sixth."""
    _, mixer = mixer_of()
    first = mixer.mix()
    mixer.skip_to(5)
    return [(done.number, done.bytes_sent) for done in (first, mixer.mix())]


def with_nan(schedule, steps):
    """Rank 0 has NaN before each step. Return the warnings, each step's `replaced`, and the final value."""
    values, mixer = mixer_of(schedule)
    replaced = []

    def train():
        for _ in range(steps):
            values().add_(0 if rank() else torch.nan)
            replaced.append(mixer.mix().replaced)

    return said(train), replaced, values()[0].item()


def behind(steps):
    """Rank 0 asks for the averaged model so many steps early. Return the warnings and the rounds."""
    _, mixer = mixer_of()

    def train():
        for _ in range(1 + steps * bool(rank())):
            mixer.mix()
        with mixer.averaged():
            pass

    return said(train), mixer.rounds


def resumed_with(before, after):
    file = BytesIO()
    torch.save(mixer_of(rounds=before, correct_drift=True)[1].state_dict(), file)
    state = torch.load(BytesIO(file.getvalue()), weights_only=True)
    return said(lambda: mixer_of(rounds=after, correct_drift=True)[1].load_state_dict(state))


def designed(ranks, saved_rounds):
    """Return the rounds and the value after a step on a ring that was designed for three, perhaps in a resumed run."""
    schedule = design("ring", ranks).recording(rounds_per_step=ROUNDS)
    value, mixer = mixer_of(schedule, None)
    if saved_rounds:
        mixer.load_state_dict(mixer_of(schedule, saved_rounds)[1].state_dict())
    mixer.mix()
    return mixer.rounds, float(value()[0])


def named(name, saved_rounds):
    """Return the rounds and the value after a step on a topology's name, perhaps in a resumed run."""
    value, mixer = mixer_of(name, None)
    if saved_rounds:
        with warnings.catch_warnings(action="ignore"):  # a part of the period may amplify errors
            mixer.load_state_dict(mixer_of(name, saved_rounds)[1].state_dict())
    mixer.mix()
    return mixer.rounds, float(value()[0])


def unequal(odd_rank):
    return said(lambda: mixer_of(rounds=1 if rank() == odd_rank else ROUNDS))
