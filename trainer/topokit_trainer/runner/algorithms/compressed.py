"""CHOCO-SGD, SPARQ-SGD and SQuARM-SGD: D-SGD whose messages are compressed, and may be skipped.

x_i is the model of node i, and hat x_i is its public estimate: the approximation of x_i that its neighbours hold. Every
node takes H optimizer steps, from x_i to x_i^half. Then, with the threshold c_t, the learning rate eta, the compressor
C and the consensus step size gamma,

    q_i = C(x_i^half - hat x_i) if ||x_i^half - hat x_i||^2 > c_t eta^2, else nothing
    hat x_j += q_j             for all neighbours j and for i itself
    x_i = x_i^half + gamma sum_j w_ij (hat x_j - hat x_i)

SQuARM-SGD is this update with Nesterov momentum, and SPARQ-SGD has no momentum. CHOCO-SGD has H = 1 and no trigger;
here it updates the public estimates before mixing them, as SPARQ-SGD does. Only the gradients change the mean of the
x_i, whatever the compressor. The public estimates start at the initial model.

``--correct-drift`` is an addition to these papers. Each local step also adds d_i / H, and a round that changes x_i by
c_i sets d_i = (1 - leak) d_i + gain c_i; see `topokit_trainer.common.drift`.

If the mixing matrix changes between rounds, a node keeps one public estimate per channel
(`topokit_trainer.common.averaging.channels`).

A. Koloskova, S. Stich, M. Jaggi, Decentralized stochastic optimization and gossip algorithms with compressed
communication, ICML 2019 (CHOCO-SGD).
N. Singh, D. Data, J. George, S. Diggavi, SPARQ-SGD: event-triggered and compressed communication in decentralized
optimization, arXiv:1910.14280.
N. Singh, D. Data, J. George, S. Diggavi, SQuARM-SGD: communication-efficient momentum SGD for decentralized
optimization, IEEE JSAIT 2021, arXiv:2005.07041.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from functools import partial

import torch
from torch import Tensor

from topokit.errors import InputError
from topokit.schedule import Schedule
from topokit_trainer.common.averaging.channels import require_symmetric_rounds
from topokit_trainer.common.averaging.consensus_step import theoretical_consensus_step, tuned_step
from topokit_trainer.common.averaging.drift_gain import leak_for_gain, tuned_step_and_gain, with_rotated_signs
from topokit_trainer.common.averaging.replicas import Replicas
from topokit_trainer.common.compression import Codec
from topokit_trainer.common.specs import name_of_function, parse_trigger
from topokit_trainer.runner.algorithms.algorithm import Algorithm, Configured, require_mean_preserving
from topokit_trainer.runner.algorithms.drift import Corrections, check_corrected_optimizer
from topokit_trainer.runner.algorithms.trials import once_per_sweep
from topokit_trainer.runner.compressed_messages import (
    DECLARED_BITS_NOTE,
    codec_for_stacks,
    compressor_for_nodes,
    create_replicas,
    estimates_by_node,
    require_suitable_pieces,
    restore_remote_estimates,
)
from topokit_trainer.runner.config.option_values import parse_consensus_step
from topokit_trainer.runner.config.train_config import NESTEROV_ALGORITHMS, TrainConfig
from topokit_trainer.runner.local.optimizers import NodeOptimizer, StackedOptimizer
from topokit_trainer.runner.nodes import AlgorithmState, Nodes

DISPLAY_NAMES = {"choco-sgd": "CHOCO-SGD", "sparq-sgd": "SPARQ-SGD", "squarm-sgd": "SQuARM-SGD"}


def _keep_number(nodes: Nodes, name: str, value: float) -> Tensor:
    """Return a tensor with a value for each local node, which checkpoints save."""
    (kept,) = nodes.keep(name, [torch.full((nodes.stacks.rows, 1), value, dtype=torch.float64, device="cpu")])
    return kept


class CompressedGossip(Configured):
    """CHOCO-SGD, SPARQ-SGD or SQuARM-SGD, as configured. `compressor` overrides the configured compressor."""

    packs = True

    def __init__(self, config: TrainConfig, compressor: str | None = None) -> None:
        super().__init__(config)
        self.name = DISPLAY_NAMES.get(config.algorithm, config.algorithm)
        self.compressor = compressor or config.compressor
        self.trigger = parse_trigger(config.trigger)
        self.resumed = self.is_synchronized = False
        self.gamma = 0.0

    @classmethod
    def of(cls, config: TrainConfig) -> Algorithm:
        """Build the algorithm, with the drift correction if that is configured."""
        if config.correct_drift:
            return CorrectedCompressedGossip(config)
        return cls(config)

    def check(self, schedule: Schedule, optimizer: NodeOptimizer) -> None:
        """Reject asymmetric schedules and incompatible settings."""
        require_mean_preserving(schedule, self.name)
        require_symmetric_rounds(schedule, self.name)
        nesterov = all(g.get("momentum") and g.get("nesterov") for g in optimizer.optimizer.param_groups)
        if self.config.algorithm in NESTEROV_ALGORITHMS and not (nesterov and isinstance(optimizer, StackedOptimizer)):
            raise InputError(
                "squarm-sgd needs Nesterov momentum: --momentum (0.9 is usual) or, from Python, an SGD with momentum "
                "and nesterov=True; the algorithm 'sparq-sgd' accepts any optimizer"
            )
        if name_of_function(self.compressor) and self.config.consensus_step == "theory":
            raise InputError(
                "--consensus-step theory needs a proven contraction, which a function as the compressor does not "
                "have; use 'tuned' or a number"
            )
        require_suitable_pieces(self.compressor, self.config.compress_by)
        if self.config.consensus_step == "theory" and schedule.period != 1:
            raise InputError(
                f"--consensus-step theory needs the same matrix in all rounds, but {schedule.name} has several; use "
                "'tuned' or a number"
            )

    def prepare(self, nodes: Nodes, step: int) -> None:
        """Create the public estimates, and determine the consensus step size."""
        self.nodes = nodes
        schedule = nodes.schedule
        config = self.config
        make = compressor_for_nodes(self.compressor, nodes.stacks, config.compress_by, warns=nodes.world.process == 0)
        codec = codec_for_stacks(nodes.stacks, make, config.compress_by, config.seed)
        is_triggered = self.trigger.name != "none"
        self.replicas = create_replicas(nodes, schedule, codec, nodes.stacks.start(), triggered=is_triggered)
        nodes.states["hat"] = AlgorithmState(*estimates_by_node(self.replicas))
        self.resumed = step > 0
        given = parse_consensus_step(config.consensus_step)
        if config.consensus_step == "theory":
            given = theoretical_consensus_step(schedule.round(0), codec.contraction)
        self.gamma = given or 0.0
        if not self.resumed and nodes.world.rank == 0:  # `_synchronize_state` broadcasts the result
            self._tune(schedule, codec, given)
        self.saved_gamma = _keep_number(nodes, "consensus step", self.gamma)

    def _tune(self, schedule: Schedule, codec: Codec, given_step: float | None) -> None:
        if given_step is None:
            trial = partial(tuned_step, schedule, codec, codec.make, self.config.seed)
            self.gamma = once_per_sweep("the consensus step", self._trial_inputs(schedule, codec), trial)

    def _trial_inputs(self, schedule: Schedule, codec: Codec) -> tuple[Hashable, ...]:
        """Return all that a trial depends on. The learning rate is no part of it."""
        shapes = tuple(segment.compressor.shape for segment in codec.segments)
        return schedule.content_hash, shapes, self.compressor, self.config.seed

    def notes(self) -> list[str]:
        """Return notes on what is counted, and on the consensus step size."""
        notes = [DECLARED_BITS_NOTE] if name_of_function(self.compressor) else []
        return notes + self._notes_on_step_size()

    def _notes_on_step_size(self) -> list[str]:
        """Return a note with the consensus step size, if it was not given as a number."""
        how = self.config.consensus_step
        if how not in ("tuned", "theory") or not self.gamma:
            return []
        note = f"the consensus step size is {self.gamma:.3g} ({how})"
        if self.gamma < 1e-3:
            note += "; with such a small step, the nodes hardly mix"
            if how == "theory":
                note += ", --consensus-step tuned may find a larger one"
        return [note]

    def step(self, nodes: Nodes, step: int) -> None:
        """Take a local step. After a round's last local step, update the public estimates and mix."""
        eta = nodes.optimizer.lr  # read before the step, because the scheduler changes it afterwards
        nodes.descend(step)
        if (step + 1) % self.local_steps == 0:
            self._mix_compressed(nodes, step // self.local_steps, self.trigger.limit(step, eta))

    def _mix_compressed(self, nodes: Nodes, round_number: int, limit: float, totals: Sequence[Tensor] = ()) -> None:
        with nodes.measured():
            replicas, _ = self.replicas_and_step_size()
            for x, change in replicas.exchange(nodes.parameters, round_number, limit, totals=totals):
                x.add_(change, alpha=self.gamma)

    def replicas_and_step_size(self) -> tuple[Replicas, float]:
        """Return the public estimates and the step size. The first call synchronizes them between ranks."""
        if not self.is_synchronized:
            self._synchronize_state(self.nodes)
        return self.replicas, self.gamma

    def _synchronize_state(self, nodes: Nodes) -> None:
        """Broadcast rank 0's step size and, in a resumed run, exchange the public estimates."""
        # Only rank 0 tunes the step size. In a resumed run, it comes from the checkpoint, which is read after
        # `prepare`.
        self.gamma = nodes.world.value_of_rank_0(float(self.saved_gamma[0, 0]))
        self.saved_gamma.fill_(self.gamma)
        if self.resumed:
            restore_remote_estimates(self.replicas)
        self.is_synchronized = True

    def figures(self) -> dict[str, float]:
        """Return the consensus step size as a metric."""
        return {"consensus_step": float(self.saved_gamma[0, 0])}


class CorrectedCompressedGossip(CompressedGossip):
    """CHOCO-SGD, SPARQ-SGD or SQuARM-SGD with ``--correct-drift``."""

    gain = 0.0

    def __init__(self, config: TrainConfig) -> None:
        super().__init__(config, with_rotated_signs(config.compressor))

    def notes(self) -> list[str]:
        """Also name the compressor, if its signs are rotated only because of the correction."""
        if self.compressor == self.config.compressor:
            return super().notes()
        return [f"the drift correction rotates signs, so the compressor is {self.compressor}", *super().notes()]

    def check(self, schedule: Schedule, optimizer: NodeOptimizer) -> None:
        """Also require SGD or Adam."""
        super().check(schedule, optimizer)
        check_corrected_optimizer(optimizer)

    def prepare(self, nodes: Nodes, step: int) -> None:
        """Also initialize the correction, and determine its gain."""
        super().prepare(nodes, step)
        self.saved_gain = _keep_number(nodes, "drift gain", self.gain)
        self.corrections = Corrections(nodes, self.local_steps, follows_rates=True)

    def _tune(self, schedule: Schedule, codec: Codec, given_step: float | None) -> None:
        trial = partial(tuned_step_and_gain, schedule, codec, self.config.seed, given_step)
        inputs = (*self._trial_inputs(schedule, codec), given_step)
        self.gamma, self.gain = once_per_sweep("the drift correction", inputs, trial)

    def step(self, nodes: Nodes, step: int) -> None:
        """Take a local step, and add the correction. After a round's last local step, mix."""
        _, gamma = self.replicas_and_step_size()
        eta = nodes.optimizer.lr
        self.corrections.begin_step(nodes)
        nodes.descend(step)
        # The corrections hold the rounds' changes without the factor gamma.
        self.corrections.apply(nodes, step, gamma * self.gain, leak_for_gain(self.gain))
        if (step + 1) % self.local_steps == 0:
            limit = self.trigger.limit(step, eta)
            self._mix_compressed(nodes, step // self.local_steps, limit, self.corrections.stacks)

    def _synchronize_state(self, nodes: Nodes) -> None:
        super()._synchronize_state(nodes)
        self.gain = nodes.world.value_of_rank_0(float(self.saved_gain[0, 0]))
        self.saved_gain.fill_(self.gain)

    def figures(self) -> dict[str, float]:
        """Also return the gain."""
        return super().figures() | {"drift_gain": float(self.saved_gain[0, 0])}
