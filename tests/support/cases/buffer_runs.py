"""Train a layer of `buffer_models` in each place. All functions return the final weights.

With `evaluates`, an evaluation follows each step. With `resumes`, a new model continues from a checkpoint.
"""

import io
import warnings
from contextlib import nullcontext

import torch
from torch import nn

from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.gossip import GossipMixer

from support.cases.buffer_models import LENGTHS, SAVED_AT, STEPS, evaluation_samples, model_with, samples_of, weights_of

LR = 0.01


def take_step(model, step, rank=0):
    x, y = samples_of(LENGTHS, seed=rank)
    model.train().zero_grad()
    nn.functional.cross_entropy(model(x[step : step + 1]), y[step : step + 1]).backward()
    with torch.no_grad():
        for parameter in model.parameters():
            parameter -= LR * parameter.grad


def in_a_plain_loop(layer, steps=range(STEPS)):
    model = model_with(layer)
    for step in steps:
        take_step(model, step)
    return weights_of(model)


def through_a_file(state):
    file = io.BytesIO()
    torch.save(state, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def fixed_rank(model, **options):
    return GossipMixer(model, "ring", **options)


def site(model, every=1):
    return ElasticMixer(model, "complete", state=[], outer="average", every=every, site="a")


def with_a_mixer(create, layer, *, evaluates=False, resumes=False):
    saved = None
    for steps in [range(SAVED_AT), range(SAVED_AT, STEPS)] if resumes else [range(STEPS)]:
        model = model_with(layer)
        mixer = create(model)
        if saved:
            mixer.load_state_dict(saved["mixer"])
            model.load_state_dict(saved["model"])
        with mixer if create is site else nullcontext():
            for step in steps:
                take_step(model, step, getattr(mixer, "rank", 0))
                mixer.mix()
                if evaluates:
                    with torch.inference_mode(), mixer.averaged():
                        model.eval()(evaluation_samples()[0])
            saved = through_a_file({"model": model.state_dict(), "mixer": mixer.state_dict()})
    return weights_of(model)


def with_a_bad_round(create, layer, *, has_bad_passes):
    """Spoil the weights in the second round, so that it is discarded. Its steps have run the model, or have not."""
    model = model_with(layer)
    mixer = create(model, every=2) if create is site else create(model, every=2, outer="average")
    rank = getattr(mixer, "rank", 0)
    with mixer if create is site else nullcontext(), warnings.catch_warnings(action="ignore"):
        for step in range(STEPS):
            if step not in (2, 3) or has_bad_passes:
                take_step(model, step, rank)
            if step == 3:
                model[1].weight.data.fill_(torch.nan)
            mixer.mix()
    return weights_of(model)
