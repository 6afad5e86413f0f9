"""A run with a split batch under every front, on two processes of which one is three times as fast."""

import os
from contextlib import nullcontext
from itertools import groupby
from unittest import mock

import torch
from torch.utils.data import DataLoader

from topokit_trainer import ElasticMixer, GossipMixer
from topokit_trainer.gossip import gossip

from support.callbacks.split_workers import (
    ACCUMULATION,
    BATCH,
    COSTS,
    EVERY,
    SAMPLES,
    STEPS,
    Recorded,
    with_lightning,
    with_transformers,
)
from support.mixer.split import CLOCK, LR, Centre
from support.processes.ranks import error_of

TRAINERS = {"transformers": with_transformers, "lightning": with_lightning}
SPLIT_FRONTS = ["GossipMixer", "gossip()", *TRAINERS, "ElasticMixer"]


def by_trainer(front, options, folder):
    model = Recorded()
    TRAINERS[front](model, [{"number": number} for number in range(SAMPLES)], folder, options, False)
    by_step = groupby(model.batches, lambda recorded: recorded[0])
    return model, [(step, step // EVERY, [n for _, batch in own for n in batch]) for step, own in by_step]


def in_own_loop(front, options, lighthouse):
    rank = int(os.environ["RANK"])
    model = Centre()
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    options = dict(options)
    schedule = options.pop("schedule")
    if front == "GossipMixer":
        context = nullcontext(GossipMixer(model, schedule, **options))
    elif front == "gossip()":
        context = gossip(model, optimizer, schedule, **options)
    else:
        site = {"site": str(rank), "lighthouse": lighthouse, "timeout": 100, "min_sites": 2}
        with mock.patch.dict(os.environ, WORLD_SIZE="1", RANK="0"):  # each process is a site
            context = ElasticMixer(model, schedule, state=[optimizer], **options, **site)
    steps = []
    with context as mixer:
        for batch in mixer.loader(DataLoader(range(SAMPLES), BATCH * ACCUMULATION, shuffle=True), steps=STEPS):
            steps.append((len(steps), mixer.rounds, batch.tolist()))
            optimizer.zero_grad()
            model(batch).backward()
            CLOCK.advance(COSTS[rank] * len(batch))
            optimizer.step()
            if front != "gossip()":
                mixer.mix()
    return model, steps


def run_split(front, options, place):
    """Return the (step, round, samples) of each step, and the last weights. `place` is a folder, or a lighthouse."""
    with CLOCK.installed():
        model, steps = (by_trainer if front in TRAINERS else in_own_loop)(front, options, place)
    return steps, model.weight.detach().numpy()


def refusals(front, rows, place):
    """Return the error for each row of options."""
    return [error_of(run_split, front, options, place) for options in rows]
