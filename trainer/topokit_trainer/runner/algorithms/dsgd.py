"""Decentralized SGD.

x_i is the model of node i, u(x) the update direction of its optimizer, eta the learning rate, W the round's matrix:

- ATC, adapt then combine:  x+ = W (x - eta u(x))
- AWC, adapt with combine:  x+ = W x - eta u(x), whose exchange overlaps the gradient (D-PSGD)
- CTA, combine then adapt:  y = W x,  x+ = y - eta u(y)

With H local steps, there are H optimizer steps between two rounds. CTA's first round comes before the first step, and
mixes the initial models. With ``--message-dtype``, W x stands for x + (W - I) Q(x), where Q rounds. With
``--rounds-per-step``, ATC applies that many consecutive rounds.

SGD's momentum is either local to each node or shared; see `topokit_trainer.common.momentum`. With mixed momentum, the
step of CTA starts from W m and W x.

X. Lian et al., Can decentralized algorithms outperform centralized algorithms? NeurIPS 2017 (D-PSGD).
B. Ying et al., Exponential graph is provably efficient for decentralized deep training, NeurIPS 2021 (one-peer rounds,
DmSGD).
"""

from __future__ import annotations

from typing import cast

from topokit.convergence.stability import overlap_scaling
from topokit.errors import InputError
from topokit.kinds.steps import rounds_of_step
from topokit.schedule import Schedule
from topokit_trainer.common.momentum import MOMENTUM_BUFFER_KEY
from topokit_trainer.runner.algorithms.algorithm import (
    Algorithm,
    Configured,
    require_mean_preserving,
    require_one_state,
)
from topokit_trainer.runner.algorithms.drift import CorrectedDsgd
from topokit_trainer.runner.algorithms.momentum import QuasiGlobalMomentum, require_momentum
from topokit_trainer.runner.config.train_config import TrainConfig
from topokit_trainer.runner.local.optimizers import NodeOptimizer
from topokit_trainer.runner.nodes import Nodes, Overlap


class Dsgd(Configured):
    """D-SGD in ATC, AWC or CTA order, with local or mixed momentum."""

    name = "D-SGD"

    def __init__(self, config: TrainConfig) -> None:
        super().__init__(config)
        self.order = config.order
        self.mixes_momentum = config.momentum_mixing == "mixed"
        if self.mixes_momentum and self.order == "awc" and self.local_steps > 1:
            raise InputError(
                "with --local-steps, --momentum-mixing mixed needs --order 'atc' or 'cta': 'awc' sends before the "
                "steps, during which that momentum decays"
            )
        self.under_way: Overlap | None = None

    @classmethod
    def of(cls, config: TrainConfig) -> Algorithm:
        """Build D-SGD, with drift correction or quasi-global momentum if that is configured."""
        if config.correct_drift:
            return CorrectedDsgd(config)
        algorithm = super().of(config)
        if config.momentum_mixing == "quasi-global":
            return cast(Algorithm, QuasiGlobalMomentum(algorithm))
        return algorithm

    def check(self, schedule: Schedule, optimizer: NodeOptimizer) -> None:
        """Reject schedules whose rows do not sum to 1, and mixed momentum for an optimizer without momentum."""
        require_one_state(schedule, self.name)
        if schedule.mixing != "row-stochastic":  # a usual baseline, for users who name this algorithm
            require_mean_preserving(schedule, self.name)
        if self.mixes_momentum:
            require_momentum(optimizer, "mixed")

    def prepare(self, nodes: Nodes, step: int) -> None:
        """Set how the messages are rounded, and repair weights that are unstable."""
        if self.order == "awc":
            scaling = overlap_scaling(nodes.schedule.rule, mixed_momentum=self.mixes_momentum)
            self._scale_weights(nodes, scaling, "overlapped steps")
        self._repair_hubs(nodes, step)
        nodes.round_messages(self.config.message_dtype)

    def step(self, nodes: Nodes, step: int) -> None:
        """Take a local step, and mix if a round is due.

        CTA mixes before the round's first local step, and ATC after its last. AWC communicates during the local steps.
        """
        if self.mixes_momentum and self.order == "awc":
            nodes.descend_while_mixing(step, nodes.optimizer_buffers(MOMENTUM_BUFFER_KEY))
            return
        round_number = step // self.local_steps
        if step % self.local_steps == 0:
            if self.order == "cta":
                self._mix_rounds(nodes, round_number)
            elif self.order == "awc":
                self.under_way = nodes.start_mixing(round_number)
        nodes.descend(step)
        if (step + 1) % self.local_steps == 0:
            if self.order == "atc":
                self._mix_rounds(nodes, round_number)
            self.finish()

    def _mix_rounds(self, nodes: Nodes, exchange: int) -> None:
        for round_number in rounds_of_step(exchange, self.config.rounds_per_step):
            nodes.mix(round_number, nodes.optimizer_buffers(MOMENTUM_BUFFER_KEY) if self.mixes_momentum else ())

    def at_rest(self, steps: int) -> bool:
        """Return False between the local steps of an AWC round, while its messages are in flight."""
        return self.under_way is None

    def rounds(self, steps: int) -> int:
        """Return the number of completed rounds. With CTA and AWC, a partial group of local steps also has a round."""
        if self.order == "atc":
            return super().rounds(steps)
        started_rounds = -(-steps // self.local_steps)
        if self.under_way is not None:
            return started_rounds - 1
        return started_rounds

    def finish(self) -> None:
        """Finish the round in flight, if there is one."""
        if self.under_way is not None:
            self.under_way.finish()
            self.under_way = None
