"""One rank of bench_outer.py, which also runs with topokit 0.1. It prints the times of each subject as JSON."""

import json
import sys
import time

import torch
import torch.distributed as dist

from topokit_trainer.gossip import GossipMixer, OuterStep
from topokit_trainer.runner.local.gpt import GPT


def seconds_of(step_seconds, rounds, schedule, every, outer, compressor):
    """Return the seconds of a step and of the final averaged model. The first round only compiles kernels."""
    torch.manual_seed(0)
    model = GPT(87, 32, layers=3, heads=5, width=160)
    mixer = GossipMixer(model, schedule, every=every, outer=OuterStep(**outer), compressor=compressor, broadcast=False)
    generator = torch.Generator().manual_seed(dist.get_rank())
    changes = [1e-3 * torch.randn(parameter.shape, generator=generator) for parameter in model.parameters()]
    for step in range((rounds + 1) * every):
        if step == every:
            began = time.perf_counter()
        done = time.perf_counter() + step_seconds
        for parameter, change in zip(model.parameters(), changes, strict=True):
            parameter.data.add_(change)
        time.sleep(max(0, done - time.perf_counter()))
        mixer.mix()
    seconds = time.perf_counter() - began
    mixer.state_dict()  # waits for the messages under way
    began = time.perf_counter()
    with mixer.averaged():
        return seconds / (rounds * every), time.perf_counter() - began


if __name__ == "__main__":
    dist.init_process_group("gloo")
    step_seconds, rounds, subjects = json.loads(sys.argv[1])
    print(json.dumps([seconds_of(step_seconds, rounds, **subject) for subject in subjects]))
    dist.barrier()
    dist.destroy_process_group()
