"""Stop if a rank's model or optimizer was not saved with its mixer, or if only some ranks load weights.

A script may load its parts in any order, so they are judged in the next step, by a sample of each tensor. Ranks compare
their results, because they may all have loaded the averaged model on purpose. No rank waits for another.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import Any, Literal, NamedTuple
from weakref import WeakKeyDictionary, finalize

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from topokit_trainer.common.batches import copies_on_cpu
from topokit_trainer.common.logger import logger
from topokit_trainer.common.parameters.closeness import equal_up_to_rounding
from topokit_trainer.common.parameters.rows import SAMPLED_VALUES_PER_TENSOR, local_part, real_values
from topokit_trainer.common.ranks.waits import format_ranks
from topokit_trainer.mixer.checks.across_ranks import Notes
from topokit_trainer.mixer.checks.missed_rounds import PATIENCE
from topokit_trainer.mixer.checks.training import changed_only_by_steps, held_by
from topokit_trainer.mixer.fingerprints import digest
from topokit_trainer.mixer.replica import Replica
from topokit_trainer.mixer.weak_hooks import WeakHook, register_after_load, remove_lone_hooks

ROUNDING = 2**-8  # an averaged model may have been saved in bfloat16
NOT_SAVED = (
    "the {part} of rank {rank} is not the one that was saved with its mixer. Each rank must save and load its own "
    "model, optimizer and mixer, after the same step. torch.distributed.checkpoint keeps only one rank's copy of each "
    "key, so put dist.get_rank() into the keys of all three. To go on from other weights, do not load the mixer"
)
NOT_LOADED = (
    "weights were loaded after the mixer was created, but not on {ranks}, whose old weights would be averaged with "
    "them. Load the weights on all ranks, or on rank 0 before the mixer is created. If ranks should begin with "
    "different weights, set these before you create the mixer, and pass broadcast=False"
)


class Weights(NamedTuple):
    """A hash of each parameter's sample, and the sampled values."""

    hashes: list[str]
    values: list[float]

    def fit(self, now: Weights | None) -> bool:
        """Return whether `now` has these weights, apart from rounding."""
        return now is not None and len(now.hashes) == len(self.hashes) and equal_up_to_rounding(self.values, now.values)


class Checkpoints:
    """Watches the first steps after a mixer was created or loaded.

    Parameters
    ----------
    fail : callable
        Stops all ranks with a message.
    declared : sequence of Optimizer
        The optimizers that the rounds use. Others are found when they step.
    compares_start : bool
        Whether all ranks begin with the same weights, and nothing else notices if only some load others.
    """

    def __init__(
        self,
        replica: Replica,
        notes: Notes,
        fail: Callable[[str], None],
        declared: Sequence[Optimizer],
        *,
        compares_start: bool,
    ) -> None:
        self._replica = replica
        self._notes = notes
        self._fail = fail
        self._declared = declared
        self._shard = [*replica.tensors.shard(), dist.get_world_size()]  # a script may save after its group has ended
        self._loads = 0
        self._loaded_steps = 0
        self._expect(self._weights() if compares_start else None, {})

    def _expect(self, weights: Weights | None, states: dict[tuple[int, str], list[str]]) -> None:
        self._saved = weights  # None once the weights are judged
        self._saved_states = states
        self._steps = 0  # of the mixer
        self._optimizer_steps = 0
        # Either may be the loaded model: a script can load without a hook, and a forward pass can change weights.
        self._at_load: Weights | None = None
        self._at_step: Weights | None = None
        self._has_moved = False  # whether an optimizer has changed the weights since the load
        self.is_published = False
        self._found: WeakKeyDictionary[Optimizer, Literal["settled", "empty", "other"]] = WeakKeyDictionary()
        self._replica.training.on_step = WeakHook(self._before_optimizer)

    def state_dict(self) -> dict[str, Any]:
        """Describe the present model and optimizers, for the mixer's state."""
        training = self._replica.training
        states: dict[tuple[int, str], list[str]] = {}
        for optimizer in dict.fromkeys([*self._declared, *training.optimizers()]):
            for dtype in (torch.float32, torch.bfloat16):  # a script may save the state in half precision
                for name, value in self._states(optimizer, dtype).items():
                    states.setdefault(name, []).append(value)
        # While the model holds the average, the script may save either that or the rank's own weights.
        weights = None if training.suspended else list(self._weights(is_saved=True))
        return {"weights": weights, "optimizers": states, "shard": self._shard}

    def load_state_dict(self, saved: dict[str, Any] | None, steps: int) -> None:
        """Expect the model and optimizers that `saved` describes, after so many `steps`. With None, accept any."""
        owner = self._replica.tensors.model
        if owner is not None and not self._loads:
            hook = register_after_load(owner, WeakHook(self._after_load))
            finalize(self, remove_lone_hooks, hook)
        self._loads += 1
        self._loaded_steps = steps
        if saved is None or saved["shard"] != self._shard:  # the state of plain gossip fits all shards
            saved = {"weights": None, "optimizers": {}}
        self._expect(saved["weights"] and Weights(*saved["weights"]), saved["optimizers"])
        self._after_load()

    # The script's calls

    def _after_load(self, *_: Any) -> None:
        if self._saved and not self._replica.training.suspended:
            self._at_load = self._weights()
            self._has_moved = False

    def _before_optimizer(self, optimizer: Optimizer) -> None:
        if self._saved and not (self._has_moved or self.is_published):
            self._at_step = self._weights()
            # torch.distributed.checkpoint takes a step with a learning rate of 0 before it loads.
            self._has_moved = any(group.get("lr") != 0 for group in optimizer.param_groups)
        self._compare_states(optimizer)
        self._optimizer_steps += 1
        if self._optimizer_steps > PATIENCE:
            self._replica.training.on_step = None

    def before_round(self, steps: int, *, has_stepped: bool, active: bool) -> None:
        """Unless `is_published`, call this before the mixer may change the model or the declared optimizers."""
        if steps != self._loaded_steps:  # the rank has already taken part in rounds, without data
            self._expect(None, {})
        self.is_published = True
        for optimizer in [*self._declared, *self._found]:
            if not has_stepped:
                self._compare_states(optimizer)
            self._found.setdefault(optimizer, "settled")
        if self._saved:
            at_step = self._at_step if has_stepped or self._has_moved else self._weights()
            self._publish(at_step if active else None)

    def _publish(self, at_step: Weights | None) -> None:
        """Tell the other ranks about the weights. A rank that has not seen them before its step draws no conclusion."""
        assert self._saved is not None
        if self._loads:
            note: object = [self._saved, self._at_load, at_step]
            is_settled = at_step is None or self._saved.fit(self._at_load) or self._saved.fit(at_step)
        else:
            note = at_step and ("old" if self._saved.fit(at_step) else "new")
            is_settled = self._notes.world.rank != 0
        self._notes.publish(f"weights {self._loads}", json.dumps(note))
        if is_settled:
            self._saved = None

    def after_step(self) -> None:
        """Call this after each step of the mixer."""
        self._steps += 1
        if self._steps > PATIENCE:
            self._saved = None
            return
        rank = self._notes.world.global_rank(self._notes.world.rank)
        if self._saved and (texts := self._notes.collect(f"weights {self._loads}")):
            self._saved = None
            self._judge_weights(list(map(json.loads, texts)), rank)
        for optimizer, found in list(self._found.items()):
            self._found[optimizer] = "settled"
            if found == "other":
                self._fail(NOT_SAVED.format(part="optimizer", rank=rank))
            elif found == "empty":  # some loops reset their optimizer on purpose
                logger.info(f"rank {rank} resumes with an empty optimizer; its mixer was saved with one that had state")

    def _judge_weights(self, notes: list[Any], rank: int) -> None:
        if self._loads:
            saved, *seen = zip(*([x and Weights(*x) for x in note] for note in notes), strict=True)
            if not any(_is_average(saved, each) for each in seen):
                self._fail(NOT_SAVED.format(part="model", rank=rank))
        elif "old" in notes and "new" in notes:
            self._fail(NOT_LOADED.format(ranks=format_ranks([k for k, note in enumerate(notes) if note == "old"])))

    # Samples

    def _weights(self, *, is_saved: bool = False) -> Weights:
        """Sample the weights. A state, and whatever is compared with one, has only a few of the values."""
        parameters = changed_only_by_steps(self._replica.tensors, self._replica.mixed_parameters())
        samples = copies_on_cpu([_sample(x, x) for x in parameters])
        values = torch.cat([torch.zeros(0, device="cpu"), *samples]).nan_to_num()
        return Weights(_hashes(samples), (_sample(values, values) if is_saved or self._loads else values).tolist())

    def _held_by(self, optimizer: Optimizer) -> dict[int, Tensor]:
        """Return the optimizer's parameters or master copies, by their index in the model."""
        held = set(held_by(optimizer))
        parameters = enumerate(self._replica.tensors.parameters)
        return {k: x for k, p in parameters for x in (p, self._replica.master_of(p)) if x is not None and x in held}

    def _states(self, optimizer: Optimizer, dtype: torch.dtype = torch.float32) -> dict[tuple[int, str], str]:
        """Return a hash for each plain tensor that the optimizer keeps for a parameter of the model."""
        samples = {}
        for index, held in self._held_by(optimizer).items():
            state = optimizer.state.get(held)
            for name, x in state.items() if isinstance(state, dict) else ():
                if isinstance(x, Tensor) and x.ndim and x.layout == torch.strided and type(local_part(x)) is Tensor:
                    samples[index, str(name)] = _sample(x, held).to(dtype).float()
        return dict(zip(samples, _hashes(copies_on_cpu(list(samples.values()))), strict=True))

    def _compare_states(self, optimizer: Optimizer) -> None:
        """Note how the state differs. It may still be loaded later, if this step only initializes the optimizer."""
        if not self._saved_states or self._found.get(optimizer) == "settled":
            return
        states = self._states(optimizer)
        if any(value not in self._saved_states.get(key, [value]) for key, value in states.items()):
            self._found.setdefault(optimizer, "other")
        elif not states and self._held_by(optimizer).keys() & {index for index, _ in self._saved_states}:
            self._found.setdefault(optimizer, "empty")
        else:
            self._found[optimizer] = "settled"


def _sample(tensor: Tensor, parameter: Tensor) -> Tensor:
    """Return evenly spaced values. They are rounded to the parameter's dtype, as when an optimizer loads its state."""
    values = real_values(tensor).reshape(-1)
    return values[:: len(values) // SAMPLED_VALUES_PER_TENSOR | 1].to(parameter.dtype.to_real(), copy=True).float()


def _hashes(samples: Sequence[Tensor]) -> list[str]:
    return [digest(x).hex()[:8] for x in samples]


def _is_average(saved: Sequence[Weights], loaded: Sequence[Weights | None]) -> bool:
    """Return whether all ranks have loaded one model that lies between their saved ones, and is not a patchwork."""
    models = [each for each in loaded if each is not None]
    if not models or not all(map(models[0].fit, models)):
        return False
    hashes, values = models[0]
    if len(hashes) != len(saved[0].hashes) or len(values) != len(saved[0].values):
        return False
    # With a shared key, each tensor comes from one of the ranks.
    if all(any(value == each.hashes[k] for each in saved) for k, value in enumerate(hashes)):
        return False
    own = np.array([each.values for each in saved])
    mean = own.mean(axis=0)
    spread = np.linalg.norm(own - mean, axis=1).max()
    return bool(np.linalg.norm(values - mean) <= spread + ROUNDING * np.linalg.norm(mean))
