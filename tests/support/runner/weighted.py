"""What ranks do in the tests of nodes that count by their samples."""

import os
import re
from pathlib import Path

import torch

from topokit import design
from topokit_trainer import Trainer
from topokit_trainer.gossip import GossipMixer
from topokit_trainer.runner.ranks.process_group import open_world

from support.cases.problems import blobs, linear


def factors_after_training(config, lost_rank, signal):
    """Train one node per rank, and lose a rank. Return this node's gradient over that of its plain loss."""
    with open_world(config) as world:
        trainer = Trainer(design("ring", world.size), config, world, model=linear, data=blobs())
        if world.rank == lost_rank:
            trainer.nodes.mix = lambda *_: os.kill(os.getpid(), signal)
        trainer.run()
        nodes = trainer.nodes
        nodes.engine(*nodes.batches(0), 0)
        plain = nodes.stacks.gradients[0].norm()
        nodes.compute_gradients(0)
        return float(nodes.stacks.gradients[0].norm() / plain)


def gradient_of_manual():
    """Run the lines of gossip.md on a loss whose slope is 1. Return this rank's samples and gradient."""
    page = (Path(__file__).parents[3] / "docs" / "gossip.md").read_text()
    block = re.search(r"## Count ranks by their samples.*?```python\n(.*?)```", page, re.DOTALL)[1]
    model = torch.nn.Linear(1, 1)
    names = {"torch": torch, "device": "cpu", "model": model, "loss": lambda model: model.bias.sum()}
    names["mixer"] = GossipMixer(model, "ring")
    exec(block, names)
    return names["samples"], model.bias.grad.item()
