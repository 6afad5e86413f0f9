"""Compare the gradient engine with the loop during a run, and remember the last state at which they agreed.

The loop over the nodes defines a run's result. An engine that computes many nodes together is compared with it before
each checkpoint, after the last step, and at as many evaluations as fit into `MAX_TIME_SHARE`. It computes the latest
batches once more for that, and the loop does so for one node, each time for another. Both passes are then undone.
"""

from __future__ import annotations

import time
from contextlib import nullcontext
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from topokit_trainer.common.timing import synchronized_time
from topokit_trainer.runner.local.calls import clone_tensors
from topokit_trainer.runner.local.gradients.comparison import (
    NodePass,
    agrees_with_loop,
    results_of_loop,
    results_of_row,
)
from topokit_trainer.runner.local.gradients.engines import BatchedEngine
from topokit_trainer.runner.local.models.finite import are_finite
from topokit_trainer.runner.nodes import Nodes
from topokit_trainer.runner.record.checkpoint import RunProgress, copy_state_of_rank

MAX_TIME_SHARE = 0.02  # of the comparisons at evaluations
MAX_COMPARED_BYTES = 1 << 24  # of the weights of the nodes that the engine computes, which are copied meanwhile
MAX_KEPT_BYTES = 1 << 26  # of a rank's weights and states; a larger run can only go back to a checkpoint or its start


@dataclass
class AgreedState:
    """A state of the run at which the engine agreed with the loop.

    Attributes
    ----------
    of_rank : dict or None
        The `state_of_rank`, or None if this is the latest checkpoint or the start of the run.
    node_pass, results
        A pass of the loop in this state, unless the rank had no node or needed no comparison.
    """

    progress: RunProgress
    of_rank: dict[str, Any] | None
    node_pass: NodePass | None
    results: list[Tensor]


class EngineCheck:
    """Compares the engine of this rank's nodes with the loop. It does not communicate."""

    def __init__(self, nodes: Nodes, progress: RunProgress) -> None:
        self._nodes = nodes
        self._progress = progress
        self._loop = nodes.engine.loop if isinstance(nodes.engine, BatchedEngine) else None
        self._comparisons = 0
        self._latest: tuple[NodePass, list[Tensor]] | None = None  # the loop's pass in the last comparison
        self._started = synchronized_time()
        self.agreed = self.stored_state()
        self._plan_next(factor=nodes.stacks.rows)  # until a comparison has been timed, count a step of the loop

    @property
    def is_affordable(self) -> bool:
        """Whether enough time has passed since the last comparison."""
        return time.perf_counter() >= self._affordable_at

    def _plan_next(self, factor: float = 1) -> None:
        now = synchronized_time()
        self._affordable_at = now + factor * (now - self._started) / MAX_TIME_SHARE

    def engine_agrees(self) -> bool:
        """Return whether the engine computes what the loop does, in the present state."""
        self._started = synchronized_time()
        self._latest = None
        engine = self._nodes.engine
        stacks = self._nodes.stacks
        inputs, targets = self._nodes.latest_batches
        count = min(len(targets), stacks.rows, max(2, MAX_COMPARED_BYTES // stacks.bytes_per_node))
        if not (isinstance(engine, BatchedEngine) and count) or isinstance(inputs, list):  # lists need the loop
            return True
        row = self._comparisons % count
        self._comparisons += 1
        node_pass = NodePass(row, inputs[row], targets[row], self._progress.step)
        has_diverged = not are_finite([stack[row] for stack in stacks.all_stacks])
        with stacks.restoring_rows(slice(count)) if has_diverged else nullcontext():
            if has_diverged:  # the engine may be the cause, which only finite weights can show
                stacks.reset_rows(slice(count))
            with stacks.restoring_rows(slice(count)):
                losses = engine.without_loop(clone_tensors(inputs[:count]), targets[:count].clone(), node_pass.step)
                if losses is None:
                    return True
                found = results_of_row(stacks, row, losses[row])
            expected = results_of_loop(engine.loop, node_pass)
            agrees = agrees_with_loop(found, expected, engine.loop, node_pass)
        self._latest = node_pass, expected
        self._plan_next()
        return agrees

    def stored_state(self) -> AgreedState:
        """Return the present state, which a checkpoint holds."""
        return self._agreed_state(None)

    def copy_state(self) -> AgreedState | None:
        """Return the present state with a copy of the nodes, or None if they cannot be copied."""
        size = sum(stack.nbytes for stack in self._nodes.stacks.all_stacks)
        size += sum(state.nbytes for state in self._nodes.states.values())  # there may be an estimate for each pair
        of_rank = copy_state_of_rank(self._nodes) if size <= MAX_KEPT_BYTES else None
        if of_rank is None:
            return None
        state = self._agreed_state(of_rank)
        self._plan_next()
        return state

    def _agreed_state(self, of_rank: dict[str, Any] | None) -> AgreedState:
        node_pass, results = self._latest or self._pass_of_first_row()
        return AgreedState(deepcopy(self._progress), of_rank, node_pass, results)

    def _pass_of_first_row(self) -> tuple[NodePass | None, list[Tensor]]:
        inputs, targets = self._nodes.latest_batches
        if self._loop is None or not (self._nodes.stacks.rows and len(targets)):
            return None, []
        node_pass = NodePass(0, inputs[0], targets[0], self._progress.step)
        return node_pass, results_of_loop(self._loop, node_pass)

    def loop_repeats_agreed_pass(self) -> bool:
        """After going back, return whether the loop computes what it did then. A callback may have changed that."""
        node_pass = self.agreed.node_pass
        if self._loop is None or node_pass is None:
            return True
        return agrees_with_loop(self.agreed.results, results_of_loop(self._loop, node_pass), self._loop, node_pass)
