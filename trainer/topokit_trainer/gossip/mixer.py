"""`GossipMixer`, which a user's own training loop calls to average parameters according to a schedule.

The mixer wraps neither the model nor the optimizer. It reads and writes parameters in place, between optimizer steps,
so schedulers, clipping, hooks, gradient scaling, compilation and state dicts work unchanged.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from math import inf
from numbers import Real
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh

from topokit.errors import InputError
from topokit.names import ScheduleLike
from topokit_trainer.gossip.member import Member, StepCounts
from topokit_trainer.gossip.memory import Options
from topokit_trainer.gossip.ranks import ranks_of, schedule_on
from topokit_trainer.outer import OuterStep
from topokit_trainer.outer.saved_settings import check_settings, settings_of
from topokit_trainer.parameters.master_weights import MasterWeights, masters_of
from topokit_trainer.parameters.model_tensors import ModelTensors
from topokit_trainer.parameters.state_dicts import full_state_dict, write_state_dict
from topokit_trainer.rounds import LOCAL_STEPS, Round

__all__ = ["LOCAL_STEPS", "GossipMixer", "Round"]


class GossipMixer:
    """Averages the parameters of this rank with those of its peers, one round of a schedule at a time.

    Call `mix` after ``optimizer.step()``: x+ = W (x - eta u(x)). To overlap communication with computation, call
    `start` before the forward pass, and `finish` between the backward pass and ``optimizer.step()``:
    x+ = W x - eta u(x). Under a launcher such as torchrun, the mixer creates the process group if there is none.
    Without a launcher, the mixer does nothing.

    Parameters
    ----------
    model : Module or iterable of Parameter
        The model to train. Every rank begins with the values of rank 0, frozen parameters and buffers included; only
        tensors that differ are sent. If you pass only parameters, buffers are not synchronized. Tensors listed in
        the model's ``_ddp_params_and_buffers_to_ignore`` are never synchronized.
    schedule : str, Path, Schedule or matrices
        The name of a topology, such as ``"one-peer-exponential"``, or anything else that `topokit.as_schedule`
        accepts. A named topology is built with one node per rank.
    mesh : DeviceMesh, optional
        The ranks that gossip: one axis of a device mesh, such as ``mesh["gossip"]``. Default: all ranks.
    every : int, optional
        The number of optimizer steps between two rounds. Default: 1, or 30 with outer steps.
    outer : OuterStep or str, optional
        Take an outer step with momentum after each ``every`` local steps, as DiLoCo does. Pass an `OuterStep`, or the
        name of one of its methods, such as ``"gossip-isoloco"`` or ``"isotropic"``. Call `mix` after every step.
    broadcast : bool
        Whether ranks begin with the parameters and buffers of rank 0, instead of their own.
    compressor : str, optional
        How to compress messages, as in ``topokit train --compressor``: for example ``"top-k:0.01"``, ``"sign"`` or
        ``"qsgd:16"``. Compressed gossip needs `mix` and a symmetric schedule, except that ``"bf16"`` with outer steps
        works on every schedule. Methods that compute the exact mean accept any compressor: a schedule of trees, and the
        outer steps diloco, isoloco, gossip-isoloco and average.
    consensus_step : float, optional
        The consensus step size of compressed rounds (CHOCO-SGD's gamma). By default, it is tuned in a short trial.
    master_weights : iterable of Tensor, dict or callable, optional
        The optimizer's own copies of the parameters, if it keeps any, such as float32 master weights. The mixer
        averages these copies, and writes the result to the model too. Pass a list in the order of the parameters, a
        dict from each parameter to its copy, or a function that returns a parameter's copy (or None). The function is
        called in every round.

    Attributes
    ----------
    rank, size : int
        The index of this rank among the ranks that gossip, and the number of ranks that gossip.
    schedule : Schedule or None
        The schedule in use, or None if there is only one rank.
    rounds : int
        The number of completed rounds.
    bytes_sent : int
        All bytes that this rank has sent so far.

    Raises
    ------
    InputError
        If the schedule does not fit the ranks, or the ranks have different settings. All ranks raise the error.

    Examples
    --------
    >>> model = nn.Linear(4, 2)
    >>> mixer = GossipMixer(model, "one-peer-exponential")
    >>> mixer.mix()
    Round(number=1, waited=0.0, bytes_sent=0, consensus_distance=None)
    """

    def __init__(
        self,
        model: nn.Module | Iterable[nn.Parameter],
        schedule: ScheduleLike,
        *,
        mesh: DeviceMesh | None = None,
        every: int | None = None,
        outer: OuterStep | str | None = None,
        broadcast: bool = True,
        compressor: str | None = None,
        consensus_step: float | None = None,
        master_weights: MasterWeights | None = None,
    ) -> None:
        if every is None:
            every = 1 if outer is None else LOCAL_STEPS
        self.every = _positive("every", every, "steps")
        if isinstance(outer, str):
            outer = OuterStep(outer)
        if outer is not None:
            outer.check(self.every)

        self._tensors = ModelTensors(model)
        self.model = self._tensors.model
        masters = masters_of(master_weights, self._tensors.given)
        self._world = ranks_of(mesh, self._tensors.parameters)
        self.rank = self._world.rank
        self.size = self._world.size
        self.schedule = schedule_on(self._world, schedule)
        if outer is None and self.schedule is not None and self.schedule.trees is not None:
            # With this outer step, the trees carry weight changes, which can be compressed.
            outer = OuterStep("average")
        if outer is not None:
            outer.check(self.every, compressor, self.schedule)
        self._options = Options(self.every, outer, compressor, consensus_step, broadcast)

        self._progress = StepCounts()
        self._paused = False
        self._averaged = False  # whether the model currently holds the averaged weights
        self._member: Member | None = None  # None with a single rank, where the mixer only counts steps
        if self.schedule is not None:
            self._member = Member(self._world, self.schedule, self._tensors, masters, self._options, self._progress)

    @property
    def rounds(self) -> int:
        """The number of completed rounds."""
        return self._progress.rounds

    @property
    def bytes_sent(self) -> int:
        """All bytes that this rank has sent to its peers: for initialization, rounds, averaging and measurements."""
        return round(self._world.traffic.bytes)

    # Rounds

    @torch.no_grad()
    def mix(self, *, measure: bool = False) -> Round:
        """Average with the peers of the next round; call it after every optimizer step.

        Parameters
        ----------
        measure : bool
            Whether to measure the consensus distance. That needs an all-reduce, so all ranks must pass the same value.

        Raises
        ------
        TopokitError
            If a peer has ended, or does not answer.
        """
        if self.under_way:
            raise InputError("a round is in progress, and needs finish(); use mix() alone, or start() with finish()")
        member = self._member_for_step()
        return Round(self.rounds) if member is None else member.mix(measure)

    @torch.no_grad()
    def start(self) -> None:
        """Start sending the current parameters to the peers of the next round. Call this before the forward pass.

        With ``every`` above one, a round lasts ``every`` steps, and further calls during the round do nothing.

        Raises
        ------
        InputError
            If the optimizer has stepped since the last call, and `finish` was not called.
        """
        if self._paused:
            return
        self._require_own()
        if self._member is not None:
            self._member.start()

    @torch.no_grad()
    def finish(self, *, measure: bool = False) -> Round:
        """Apply the result of the round in progress; call it after the backward pass and before ``optimizer.step()``.

        The arguments, the return value and the exceptions are the same as for `mix`.
        """
        member = self._member_for_step()
        return Round(self.rounds) if member is None else member.finish(measure)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Inside the block, `mix`, `start` and `finish` do nothing, and steps do not count."""
        before = self._paused
        self._paused = True
        try:
            yield
        finally:
            self._paused = before

    def _member_for_step(self) -> Member | None:
        """Return the `Member` that handles this step, or None if the mixer is paused or there is only one rank.

        With only one rank, this method counts the step itself.
        """
        if self._paused:
            return None
        self._require_own()
        if self._member is None:
            self._tensors.accept_unfrozen()
            self._progress.steps += 1
            if self._progress.steps % self.every == 0:
                self._progress.rounds += 1
        return self._member

    @property
    def under_way(self) -> bool:
        """Whether there is a round that `start` has begun and `finish` has not ended."""
        return self._member is not None and self._member.under_way is not None

    def _require_own(self) -> None:
        if self._averaged:
            raise InputError(
                "inside averaged() the model is the mean of all ranks; leave the 'with' block before the next round"
            )

    def consensus_distance(self, *, sample: int | None = None) -> float:
        """Measure the root mean square distance of the ranks' parameters from their mean; all ranks call this together.

        Parameters
        ----------
        sample : int, optional
            Estimate the distance from this many parameter values. All ranks must pass the same number. Each value costs
            8 to 16 bytes of traffic, and a few thousand values are enough for logging. By default, all values are used,
            which sends two to four times the size of a float32 model.

        Examples
        --------
        >>> GossipMixer(nn.Linear(4, 2), "ring").consensus_distance(sample=4096)
        0.0
        """
        if sample is not None:
            sample = _positive("sample", sample, "values")
        return 0.0 if self._member is None else self._member.consensus_distance(sample)

    # The averaged model

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Replace the model by the mean of all ranks' models inside the block, and restore it afterwards.

        All ranks must enter the block. A rank that has taken fewer steps first takes part in up to ten missed rounds,
        with a warning; see `join`. Floating-point buffers, such as BatchNorm's statistics, are averaged too. Other
        buffers are copied from rank 0.

        Raises
        ------
        InputError
            If a rank is more than ten rounds behind, or has exited.

        Examples
        --------
        >>> model = nn.Linear(4, 2)
        >>> with GossipMixer(model, "ring").averaged():
        ...     outputs = model(torch.ones(1, 4))
        """
        self._require_own()
        with ExitStack() as stack:
            if self._member is not None:
                self._require_rest("you request the averaged model")
                if not self.rounds and 0 < self._progress.steps < self.every:
                    warnings.warn(
                        f"the ranks have not gossiped yet: a round needs {self.every} calls of mix(), one after each "
                        f"optimizer step, and so far there were {self._progress.steps}",
                        RuntimeWarning,
                        stacklevel=3,
                    )
                stack.enter_context(self._member.averaged())
            self._averaged = True
            try:
                yield
            finally:
                self._averaged = False

    def average_state_dict(self, *, frozen: bool = True) -> dict[str, Any]:
        """Return the state dict of the averaged model, on the CPU; all ranks call this together.

        FSDP shards are gathered. With ``frozen=False``, parameters that were never trained are left out; load
        the result with ``strict=False``.
        """
        if self.model is None:
            raise InputError(
                "the mixer was given parameters, not a model, so it cannot build a state dict; call "
                "model.state_dict() inside `with mixer.averaged():`, and copy or save the result there"
            )
        with self.averaged():
            return full_state_dict(self.model, without=() if frozen else self._tensors.frozen_names())

    def save_average(self, path: str | Path, *, frozen: bool = True) -> None:
        """Save `average_state_dict` to a file: as safetensors if the suffix is ``.safetensors``, else with torch.save.

        All ranks must call this, and rank 0 writes the file.
        """
        state = self.average_state_dict(frozen=frozen)
        if not dist.is_initialized() or dist.get_rank() == 0:  # only global rank 0 writes, even if the model is sharded
            write_state_dict(path, state)

    @contextmanager
    def join(self) -> Iterator[None]:
        """Wrap a training loop, so that a rank that runs out of data keeps gossiping until all ranks have finished.

        All ranks must enter the block, as with the ``Join`` of DistributedDataParallel.

        Examples
        --------
        >>> with GossipMixer(nn.Linear(4, 2), "ring").join():
        ...     pass  # a loop over this rank's data
        """
        yield
        if self._member is not None:
            self._member.shadow_others()

    def _require_rest(self, what: str) -> None:
        if self.under_way:
            raise InputError(f"a round is in progress; call finish() before {what}")

    # Checkpoints

    def state_dict(self) -> dict[str, Any]:
        """Return the mixer's state, which is needed to resume along with the model and optimizer.

        Each rank must save its own state.
        """
        self._require_rest("the state is saved")
        state = {
            "version": 1,
            "schedule": None if self.schedule is None else self.schedule.content_hash,
            "name": None if self.schedule is None else self.schedule.name,
            "settings": self._settings(),
            "steps": self._progress.steps,
            "rounds": self.rounds,
            "compressed": None,
            "outer": None,
        }
        return state if self._member is None else state | self._member.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the mixer's state. Load the model's weights after creating the mixer, before or after this call.

        This warns if ``every``, the outer learning rate, the outer momentum or the overlap differs from the saved run.

        Raises
        ------
        InputError
            If the state is not a mixer's, or was saved with another schedule, outer step or compressor.
        """
        if not {"schedule", "steps", "rounds", "compressed"} <= state.keys():
            raise InputError("the state does not come from GossipMixer.state_dict()")
        self._require_schedule(state)
        check_settings(state.get("settings"), self._settings())
        self._require_memory(state)
        if self._member is not None:
            self._member.load_state_dict(state)
        self._progress.steps = state["steps"]
        self._progress.rounds = state["rounds"]

    # For trainer callbacks

    def skip_to(self, steps: int) -> None:
        """Set the step and round counters as if `steps` steps had been taken. The weights are not changed."""
        if not steps:
            return
        state = self.state_dict()
        state["steps"] = steps
        state["rounds"] = steps // self._options.steps_per_round
        if state["outer"] is not None:
            state["outer"]["rounds"] = state["rounds"]
        self.load_state_dict(state)

    def ignore_loads(self, ignore: bool) -> None:
        """Set whether weights that are loaded into the model are temporary, and must not reset the outer steps."""
        if self._member is not None and self._member.memory is not None:
            self._member.memory.loaded.suspended = ignore

    def wait_for_messages(self) -> None:
        """Wait until the messages of an overlapped outer step have arrived, without applying the step."""
        if self._member is not None and self._member.memory is not None and self._member.memory.outer is not None:
            self._member.memory.outer.wait_for_messages()

    def count_bytes(self, sent: int) -> None:
        """Add to `bytes_sent` the bytes that this rank has sent by other means, such as for a checkpoint."""
        self._world.traffic.bytes += sent

    def _settings(self) -> dict[str, Any]:
        rows = self._member.rows if self._member is not None and self._options.need_memory else None
        return settings_of(self.every, self._options.outer, self._options.compressor, rows)

    def _require_schedule(self, state: dict[str, Any]) -> None:
        saved = state["schedule"]
        if self.schedule is None:
            fits = saved is None
            own = "none (None)"
        else:
            fits = saved is not None and self.schedule.has_hash(saved)
            own = f"{self.schedule.name} ({self.schedule.content_hash})"
        if not fits:
            raise InputError(
                f"the state was saved with the schedule {state.get('name')} ({saved}), but this mixer has {own}; use "
                "the schedule that the run was started with, or begin with a new mixer"
            )

    def _require_memory(self, state: dict[str, Any]) -> None:
        """Check that the state and this mixer agree on whether compression and outer steps are used.

        States from older versions store no settings, so they allow no closer check.
        """
        memory = None if self._member is None else self._member.memory
        if (state["compressed"] is None) != (memory is None or memory.compressed is None):
            raise InputError(
                "the state was saved with another compressor; use the compressor that the run was started with"
            )
        if (state.get("outer") is None) != (memory is None or memory.outer is None):
            raise InputError(
                "the state was saved with other outer steps; use the outer step settings that the run was started with"
            )


def _positive(name: str, value: int, unit: str) -> int:
    if not isinstance(value, Real) or not 1 <= value < inf or int(value) != value:
        raise InputError(f"{name} is {value!r}; it must be a number of {unit}, at least 1")
    return int(value)
