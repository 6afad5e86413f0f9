"""Local steps with an exact mean on given links, as often as a budget of rounds per step allows.

`topokit train` cannot combine --local-steps with --rounds-per-step or --correct-drift, and a whole number of local
steps would leave part of the budget unused. This algorithm has neither limit, so that they do not weaken a rival.
"""

import numpy as np

from topokit import Schedule, as_schedule
from topokit.convergence.drift import CORRECTION_LEAK, drift_rule
from topokit_trainer import TrainConfig
from topokit_trainer.common.drift import (
    SECOND_MOMENT_KEY,
    add_second_moment_roundings,
    apply_drift_correction_,
    correction_shrink_factor,
    has_second_moment,
)
from topokit_trainer.runner.algorithms import Algorithm
from topokit_trainer.runner.algorithms.momentum import QuasiGlobalMomentum
from topokit_trainer.runner.local.optimizers import NodeOptimizer
from topokit_trainer.runner.nodes import Nodes


class LocalMeans(Algorithm):
    """Each step saves `rounds_per_step` rounds. Whenever they suffice for a mean, the nodes run all of its rounds."""

    name = "local steps with an exact mean"
    options = ("rounds_per_step", "message_dtype", "correct_drift", "momentum_mixing")

    def __init__(self, rounds_per_mean: int, **options) -> None:
        self.rounds_per_mean = rounds_per_mean

    @classmethod
    def of(cls, config: TrainConfig) -> Algorithm:
        algorithm = super().of(config)
        algorithm.config = config
        if config.momentum_mixing == "quasi-global":
            return QuasiGlobalMomentum(algorithm)
        return algorithm

    def rounds(self, steps: int) -> int:
        means = steps * self.config.rounds_per_step // self.rounds_per_mean
        return means * self.rounds_per_mean

    def rounds_after(self, step: int) -> range:
        return range(self.rounds(step), self.rounds(step + 1))

    def check(self, schedule: Schedule, optimizer: NodeOptimizer) -> None:
        """Choose the gain that topokit gives the correction if each step ends with the mean or with no exchange."""
        mean = np.full((schedule.nodes, schedule.nodes), 1 / schedule.nodes)
        no_exchange = np.eye(schedule.nodes)
        steps = [mean if self.rounds_after(step) else no_exchange for step in range(self.rounds_per_mean)]
        self.gain = drift_rule(as_schedule(steps).rule, self.name, scale_weights=False).gain()
        self.mixes_second_moment = has_second_moment(optimizer.optimizer, self.name)

    def prepare(self, nodes: Nodes, step: int) -> None:
        nodes.round_messages(self.config.message_dtype)
        self.corrections = nodes.keep_zeros("correction", wide=True)
        self.previous_rate = 0.0

    def step(self, nodes: Nodes, step: int) -> None:
        if self.config.correct_drift:
            self.corrected_step(nodes, step)
            return
        nodes.descend(step)
        for round_number in self.rounds_after(step):
            nodes.mix(round_number)

    def corrected_step(self, nodes: Nodes, step: int) -> None:
        """Take the step of --correct-drift, with this step's rounds."""
        rate = max(nodes.hyperparameter("lr"))  # first, because the scheduler changes it during the step
        nodes.descend(step)
        for parameters, correction in zip(nodes.parameters, self.corrections, strict=True):
            apply_drift_correction_(
                parameters, correction, self.gain, CORRECTION_LEAK, correction_shrink_factor(rate, self.previous_rate)
            )
        self.previous_rate = rate
        moments = nodes.optimizer_buffers(SECOND_MOMENT_KEY) if self.mixes_second_moment else []
        roundings = add_second_moment_roundings(nodes.roundings, moments)
        for round_number in self.rounds_after(step):
            with nodes.start_rounded(nodes.plans(round_number), nodes.parameters + moments, roundings) as exchange:
                exchange.add_to(self.corrections)  # first, because the parameters may be the round's own messages
                exchange.add_to(nodes.parameters + moments)
