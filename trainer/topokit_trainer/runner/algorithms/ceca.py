"""DSGD-CECA: exact averaging for any n in ceil(log2 n) rounds, with one message per node and two model copies.

Node i stores x_i (copy 0) and x^_i (copy 1). A round computes the gradients at the copy that it sends, z = x or z = x^,
applies them to both copies, and mixes the 2 n rows with the round's matrix W:

    (x, x^)+ = W (x - eta u(z), x^ - eta u(z))

u is the optimizer's update direction. Both copies share one optimizer state, and weight decay is computed from z. x^
starts as a copy of x.

The rows of W sum to one, but its columns need not. A round preserves each copy's mean over the nodes. The two means are
always equal, and only the mean of the updates -eta u moves them. Without gradients, copy 0 of every node equals the
initial mean after each period.

L. Ding, K. Jin, B. Ying, K. Yuan, W. Yin, DSGD-CECA: Decentralized SGD with communication-optimal exact consensus
algorithm, ICML 2023.
"""

from __future__ import annotations

import numpy as np
import torch

from topokit.errors import InputError
from topokit.matrix import MixingMatrix
from topokit.schedule import Schedule
from topokit_trainer.runner.algorithms.algorithm import Algorithm
from topokit_trainer.runner.local.optimizers import NodeOptimizer
from topokit_trainer.runner.nodes import Nodes


class Ceca(Algorithm):
    """DSGD-CECA: decentralized SGD with two model copies per node, x and x^.

    A step is ``(x, x^)+ = W (x - eta u(z), x^ - eta u(z))``, where z is the copy that the round sends, and u is the
    optimizer's update direction.
    """

    name = "DSGD-CECA"

    def check(self, schedule: Schedule, optimizer: NodeOptimizer) -> None:
        """Require cyclic, row-stochastic rounds on two copies, which preserve each copy's mean over the nodes."""
        properties = (schedule.kind, schedule.copies, schedule.mixing)
        if properties != ("cyclic", 2, "row-stochastic"):
            if schedule.copies == 1:
                copies = "one copy"
            else:
                copies = f"{schedule.copies} copies"
            raise InputError(
                f"{self.name} needs a cyclic, row-stochastic schedule with two copies per node, such as the topology "
                f"'ceca-2p'; {schedule.name} is {schedule.kind} and {schedule.mixing}, with {copies} per node"
            )
        for t, matrix in enumerate(schedule.rounds):
            _require_equal_node_weights(matrix, f"round {t} of {schedule.name}")

    def copies(self, schedule: Schedule) -> int:
        """Return 2, the number of model copies per node."""
        return 2

    def prepare(self, nodes: Nodes, step: int) -> None:
        """Initialize copy 1 from copy 0, and determine which copy each round sends."""
        self._second_copy = nodes.keep("copy 1", [wide[nodes.stacks.rows :] for wide in nodes.stacks.wide])
        for x, x_hat in zip(nodes.parameters, self._second_copy, strict=True):
            x_hat.copy_(x)
        self._sent_copy_by_round = [find_sent_copy(matrix) for matrix in nodes.schedule.rounds]

    def step(self, nodes: Nodes, step: int) -> None:
        """Step the optimizer on the copy that is sent, apply the same change to the other copy, and mix."""
        sent = self._sent_copy_by_round[step % len(self._sent_copy_by_round)]
        pairs = list(zip(nodes.parameters, self._second_copy, strict=True))
        x_before = [x.clone() for x, _ in pairs]
        if sent == 1:
            for x, x_hat in pairs:
                x.copy_(x_hat)
        nodes.descend(step)
        for (x, x_hat), before in zip(pairs, x_before, strict=True):
            if sent == 0:
                x_hat.add_(torch.sub(x, before, out=before))
            else:
                x_hat.add_(x.sub_(x_hat))  # x now holds the optimizer's change
                x.add_(before)
        nodes.combine((nodes.plans(step), nodes.stacks.wide))


def find_sent_copy(matrix: MixingMatrix) -> int:
    """Return which copy (0 or 1) the nodes send in a round. Return 0 if they send both copies or neither."""
    n = matrix.nodes // 2
    is_sent = (matrix.target % n != matrix.source % n) & (matrix.weight != 0)
    sent_copies = set((matrix.source[is_sent] // n).tolist())
    return 1 if sent_copies == {1} else 0


def _require_equal_node_weights(matrix: MixingMatrix, where: str) -> None:
    """Raise `InputError` unless all nodes have the same weight in each copy's mean after the round."""
    n = matrix.nodes // 2
    place = matrix.target // n * matrix.nodes + matrix.source
    shares = np.bincount(place, weights=matrix.weight, minlength=4 * n).reshape(2, 2, n) / n
    # The tolerance that schedules use for sums of weights.
    unequal = np.argwhere(np.abs(shares - shares[:, :, :1]) > 1e-9 / n)
    if unequal.size:
        into, copy, node = unequal[0].tolist()
        share = shares[into, copy, node]
        first_share = shares[into, copy, 0]
        raise InputError(
            f"{Ceca.name} needs rounds that weight all nodes equally; in {where}, copy {copy} of node {node} has a "
            f"share of {share:.3g} in the new mean of copy {into}, but the same copy of node 0 has {first_share:.3g}"
        )
