"""PyTorch's post-local SGD on virtual nodes, which count its steps much faster than eight ranks on two cores."""

from collections.abc import Sequence

from torch import Tensor

from topokit_trainer.runner.algorithms import Algorithm
from topokit_trainer.runner.nodes import Nodes


class PostLocalSGD(Algorithm):
    """Average the gradients before step `start`, and from then on the parameters every `period` steps."""

    def __init__(self, period: int, start: int) -> None:
        self.period = period
        self.start = start

    def step(self, nodes: Nodes, step: int) -> None:
        nodes.compute_gradients(step)
        if step < self.start:
            _all_reduce(nodes, nodes.stacks.gradients)
        nodes.apply_gradients()
        if step >= self.start and (step - self.start) % self.period == 0:
            _all_reduce(nodes, nodes.parameters)


def _all_reduce(nodes: Nodes, stacks: Sequence[Tensor]) -> None:
    for stack in stacks:
        stack.copy_(stack.mean(0))  # all nodes are in this process
    nodes.count_all_reduce()
