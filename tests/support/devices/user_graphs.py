"""Users' scripts that compile their model or capture it as a CUDA graph. They need a real GPU."""

import time

import torch
from torch._dynamo.utils import counters
from torch._inductor import config as inductor_config

from topokit_trainer.gossip import GossipMixer

from support.devices.user_loops import Check, batches, compare_with_cpu, cross_entropy, delay_gpu, equal, sgd, take_step

# The mixer's threads query events twice a second. A slower machine only gives them fewer chances to break a capture.
CAPTURE_SECONDS = 1.2


def train_compiled(mode):
    """Overlap the rounds with the passes, so that graphs are compiled and captured during a round."""

    def train(model, device, mesh):
        if device == "cuda":
            model.compile(mode=mode, dynamic=False)
        optimizer = sgd(model)
        mixer = GossipMixer(model, "ring", optimizer=optimizer, mesh=mesh)
        for batch in batches(8, device):
            delay_gpu()
            mixer.start()
            optimizer.zero_grad()
            cross_entropy(model, batch).backward()
            mixer.finish()
            optimizer.step()

    torch.compiler.reset()
    counters.clear()
    with inductor_config.patch(compile_threads=1):  # a daemonic rank cannot start processes
        yield compare_with_cpu(train, 1e-3)
    graphs = counters["stats"]["unique_graphs"]
    yield Check(f"the number of compiled graphs, {graphs}, is 1 or 2", graphs in (1, 2))


def compiled_model():
    yield from train_compiled("default")


def compiled_model_with_cuda_graphs():
    yield from train_compiled("reduce-overhead")
    yield equal("the number of graphs that were not captured", counters["inductor"]["cudagraph_skips"], 0)


def train_with_replays(model, optimizer, mixer, data):
    """Take three ordinary steps, and replay the passes of the others. Call this on a side stream."""
    for batch in data[:3]:
        take_step(optimizer, cross_entropy(model, batch))
        mixer.mix()
    inputs, labels = (tensor.clone() for tensor in data[0])
    graph = torch.cuda.CUDAGraph()
    optimizer.zero_grad()
    with torch.cuda.graph(graph, stream=torch.cuda.current_stream(), capture_error_mode="thread_local"):
        cross_entropy(model, (inputs, labels)).backward()
        time.sleep(CAPTURE_SECONDS)
    for next_inputs, next_labels in data[3:]:
        inputs.copy_(next_inputs)
        labels.copy_(next_labels)
        graph.replay()
        optimizer.step()
        mixer.mix()
    torch.cuda.synchronize()  # before the graph is freed


def graph_captured_after_the_first_rounds():
    def train(model, device, mesh):
        optimizer = sgd(model)
        mixer = GossipMixer(model, "ring", mesh=mesh)
        data = batches(8, device)
        if device == "cuda":
            stream = torch.cuda.Stream()
            stream.wait_stream(torch.cuda.current_stream())
            with torch.cuda.stream(stream):
                train_with_replays(model, optimizer, mixer, data)
        else:
            for batch in data:
                take_step(optimizer, cross_entropy(model, batch))
                mixer.mix()

    yield compare_with_cpu(train, 1e-3)
