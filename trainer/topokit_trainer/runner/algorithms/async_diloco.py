"""Asynchronous DiLoCo: nodes take local and outer steps at their own speed, and pairs average when both are free.

At each tick of its clock, node i takes ``--local-steps`` optimizer steps from its parameters phi_i, and reaches
theta_i. The difference phi_i - theta_i is the gradient of an outer step with momentum, as in DiLoCo. All clock rates
are divided by the number of local steps. Pairs average as in asynchronous gossip, optionally with A²CiD².
"""

from __future__ import annotations

from topokit_trainer.common.outer import OuterStep
from topokit_trainer.runner.algorithms.async_gossip import AsyncGossip
from topokit_trainer.runner.config.train_config import TrainConfig
from topokit_trainer.runner.nodes import Nodes


class AsyncDiloco(AsyncGossip):
    """Outer steps on a pairwise schedule."""

    name = "asynchronous DiLoCo"
    outer_step: OuterStep

    def __init__(self, config: TrainConfig) -> None:
        super().__init__(config)
        self.outer_step = OuterStep("gossip-diloco", *config.outer_constants())

    def prepare(self, nodes: Nodes, step: int) -> None:
        """Create the outer momentum."""
        super().prepare(nodes, step)
        self.momentum = nodes.keep_zeros("outer momentum")

    def notes(self) -> list[str]:
        """Return the notes for the user, with a hint if `local_steps` is 1."""
        notes = []
        if self.local_steps <= 1:
            notes.append("every step is an outer step: --local-steps 30 or more is usual")
        return notes + super().notes()

    def _take_gradient_steps(self, nodes: Nodes, rows: list[int]) -> None:
        """Take the local steps of the nodes in `rows`, followed by their outer step."""
        before = [stack[rows] for stack in nodes.parameters]
        for _ in range(self.local_steps):
            super()._take_gradient_steps(nodes, rows)
        for stack, slow, momentum in zip(nodes.parameters, before, self.momentum, strict=True):
            stack[rows], momentum[rows] = self.outer_step.message(slow, stack[rows], momentum[rows])
