"""Simulated nodes as one would write them by hand. A step draws batches, takes a step of SGD, and mixes on a ring."""

import copy
from collections.abc import Callable

import numpy as np
import torch
from gpu_tasks import Task
from torch import Tensor, nn
from torch.func import functional_call, vmap

import topokit

LR, MOMENTUM = 0.01, 0.9
STREAMS = 16
Step = Callable[[], None]


def cross_entropy(outputs: Tensor, targets: Tensor) -> Tensor:
    return nn.functional.cross_entropy(outputs.flatten(0, -2), targets.flatten())


class Nodes:
    """The nodes' parameters as the rows of one tensor, with their momentum and their data."""

    def __init__(self, task: Task, count: int, device: str) -> None:
        torch.manual_seed(0)
        self.count = count
        self.batch_size = task.batch_size
        self.model = task.make_model().to(device)
        training, _ = task.datasets(count)
        self.inputs, self.targets = (tensor.to(device) for tensor in training.tensors)
        self.shapes = {name: parameter.shape for name, parameter in self.model.named_parameters()}
        self.rows = nn.utils.parameters_to_vector(self.model.parameters()).detach().repeat(count, 1)
        self.momentum = torch.zeros_like(self.rows)
        self.matrix = torch.tensor(np.asarray(topokit.design("ring", count))).to(self.rows)

    def parameters_in(self, rows: Tensor) -> dict[str, Tensor]:
        """Return views of one row or of all rows, in the shapes of the parameters."""
        pieces = rows.split([shape.numel() for shape in self.shapes.values()], dim=-1)
        named_pieces = zip(self.shapes, pieces, strict=True)
        return {name: piece.unflatten(-1, self.shapes[name]) for name, piece in named_pieces}

    def draw_batches(self) -> tuple[Tensor, Tensor]:
        indices = torch.randint(len(self.inputs), (self.count, self.batch_size), device=self.rows.device)
        return self.inputs[indices], self.targets[indices]

    @torch.no_grad()
    def descend_and_mix(self, gradients: Tensor) -> None:
        self.momentum.mul_(MOMENTUM).add_(gradients)
        moved = torch.add(self.rows, self.momentum, alpha=-LR)
        torch.matmul(self.matrix, moved, out=self.rows)


def with_vmap(nodes: Nodes) -> Step:
    buffers = {name: torch.stack([buffer] * nodes.count) for name, buffer in nodes.model.named_buffers()}

    def loss_of_node(parameters, own_buffers, inputs, targets):
        outputs = functional_call(nodes.model, (parameters, own_buffers), inputs)
        return cross_entropy(outputs, targets)

    losses_of_nodes = vmap(loss_of_node, randomness="different")

    def step() -> None:
        rows = nodes.rows.detach().requires_grad_()
        losses = losses_of_nodes(nodes.parameters_in(rows), buffers, *nodes.draw_batches())
        (gradients,) = torch.autograd.grad(losses.sum(), rows)
        nodes.descend_and_mix(gradients)

    return step


class Modules:
    """A module for each node, whose parameters are views of the node's row."""

    def __init__(self, nodes: Nodes) -> None:
        self.gradients = torch.zeros_like(nodes.rows)
        self.modules = [copy.deepcopy(nodes.model) for _ in range(nodes.count)]
        for module, row in zip(self.modules, nodes.rows, strict=True):
            for name, view in nodes.parameters_in(row).items():
                module.get_parameter(name).data = view

    def compute_gradient(self, node: int, inputs: Tensor, targets: Tensor) -> None:
        module = self.modules[node]
        loss = cross_entropy(module(inputs[node]), targets[node])
        gradients = torch.autograd.grad(loss, list(module.parameters()))
        torch.cat([gradient.flatten() for gradient in gradients], out=self.gradients[node])


def node_by_node(nodes: Nodes) -> Step:
    modules = Modules(nodes)

    def step() -> None:
        inputs, targets = nodes.draw_batches()
        for node in range(nodes.count):
            modules.compute_gradient(node, inputs, targets)
        nodes.descend_and_mix(modules.gradients)

    return step


def on_streams(nodes: Nodes) -> Step:
    """Like `node_by_node`, but a CUDA graph of this step runs the nodes side by side."""
    modules = Modules(nodes)
    streams = [torch.cuda.Stream() for _ in range(STREAMS)]

    def step() -> None:
        inputs, targets = nodes.draw_batches()
        main = torch.cuda.current_stream()
        for stream in streams:
            stream.wait_stream(main)
        for node in range(nodes.count):
            with torch.cuda.stream(streams[node % STREAMS]):
                modules.compute_gradient(node, inputs, targets)
        for stream in streams:
            main.wait_stream(stream)
        nodes.descend_and_mix(modules.gradients)

    return step


def captured(step: Step) -> Step:
    """Return the replay of a step as a CUDA graph."""
    # Libraries set themselves up in the first calls on a stream, which a capture does not allow.
    stream = torch.cuda.Stream()
    stream.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(stream):
        for _ in range(2):
            step()
    torch.cuda.current_stream().wait_stream(stream)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, stream=stream):
        step()

    def replay() -> None:
        graph.replay()

    replay.step = step  # the graph uses the step's tensors, but does not keep them alive
    return replay


ORDINARY_LOOPS = {"loop": node_by_node, "vmap": with_vmap}
CAPTURED_LOOPS = {
    "vmap-graph": lambda nodes: captured(with_vmap(nodes)),
    "streams-graph": lambda nodes: captured(on_streams(nodes)),
}
