"""AD-PSGD with a simulated clock: a node keeps averaging while it computes a gradient, so its gradients are stale.

Node i computes one gradient at a time, which finishes at a tick of a Poisson clock with the node's speed. At a tick:

1. it averages with a neighbour j, drawn in proportion to the rates of its edges: x_i, x_j <- (x_i + x_j) / 2;
2. it applies the finished gradient, which was computed at the parameters of its previous tick (or the initial ones):
   x_i <- x_i - gamma u, with the current weight decay and momentum;
3. it reads its parameters, and starts to compute their gradient on its next batch.

Between ticks, other nodes may average with i. That changes x_i, but not the pending gradient. On average, a node
therefore averages twice per gradient: once as the initiator and once as a partner. The schedule's rates decide with
whom it averages, not how often.

The pending gradient is computed and clipped as soon as its parameters are read, and stays in the node's gradient buffer
until it is applied. So no copy of the old parameters is needed. Losses are counted when they are computed.

X. Lian, W. Zhang, C. Zhang, J. Liu, Asynchronous decentralized parallel stochastic gradient descent, ICML 2018.
"""

from __future__ import annotations

from topokit_trainer.runner.algorithms.async_gossip import AsyncGossip
from topokit_trainer.runner.nodes import Nodes


class AdPsgd(AsyncGossip):
    """AD-PSGD on a pairwise schedule."""

    name = "AD-PSGD"
    partners = True

    def prepare(self, nodes: Nodes, step: int) -> None:
        """Register the pending gradients as state."""
        super().prepare(nodes, step)
        nodes.keep("gradient under way", nodes.stacks.all_gradients)

    def step(self, nodes: Nodes, step: int) -> None:
        """Simulate one unit of time. At step 0, first compute each node's initial gradient."""
        if step == 0:
            self._compute_gradients(nodes, list(range(nodes.stacks.rows)))
        super().step(nodes, step)

    def _take_gradient_steps(self, nodes: Nodes, rows: list[int]) -> None:
        """Apply the pending gradients, and compute the next ones."""
        self._apply_gradients(nodes, rows)
        self._compute_gradients(nodes, rows)
