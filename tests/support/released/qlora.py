"""A site's checkpoints of a model with the weights of bitsandbytes. Run this module as `runs.py` describes."""

import sys

import numpy as np
import torch
from torch import nn

from topokit_trainer.elastic import ElasticMixer

from support.released.runs import RELEASED

FILE = RELEASED / "qlora-beedcdc.pt"


def qlora_model(seed=0):
    """Return a layer with 4 bits and double quantization, one with 8 bits, and a trained parameter."""
    sys.modules.setdefault("kernels", None)  # otherwise bitsandbytes looks for an optional kernel on the network
    import bitsandbytes as bnb

    weight = torch.from_numpy(np.random.default_rng(seed).normal(0, 0.02, (32, 64))).bfloat16()
    model = nn.Module()
    model.four = bnb.nn.Params4bit(weight, requires_grad=False, quant_type="nf4", compress_statistics=True).to("cpu")
    model.eight = bnb.nn.Int8Params(weight, requires_grad=False).to("cpu")
    model.adapter = nn.Parameter(torch.zeros(4))
    return model


def qlora_mixer(model):
    return ElasticMixer(model, "tree-packing", state=[], every=2, outer="average", site="a")


def main():
    model = qlora_model()
    with qlora_mixer(model) as mixer:
        for _ in range(3):
            model.adapter.data += 1
            mixer.mix()
        torch.save([mixer.state_dict(frozen=True), mixer.state_dict(frozen=False)], FILE)


if __name__ == "__main__":
    main()
