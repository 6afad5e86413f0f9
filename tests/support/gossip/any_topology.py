"""Ranks that mix their numbers along one period of each topology."""

import os

import torch
from bench_step import join

import topokit
from topokit_trainer.gossip import GossipMixer


def mix_node_numbers(topologies):
    join("cpu")
    results = []
    for topology in topologies:
        model = torch.nn.Linear(1, 1, bias=False, dtype=torch.float64)
        mixer = GossipMixer(model, topology)
        with torch.no_grad():
            model.weight.fill_(int(os.environ["RANK"]))
        for _ in range(topokit.as_schedule(topology, int(os.environ["WORLD_SIZE"])).period):
            mixer.mix()
        results.append(model.weight.item())
    return results
