"""Gossip in one's own training loop: an object that averages parameters along a schedule when it is told to.

It wraps neither the model nor the optimizer. Parameters are read and written in place, between optimizer steps, so that
schedulers, clipping, hooks, gradient scaling, compilation and state dicts stay what they are.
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
from topokit.schedule import Schedule
from topokit_trainer.gossip.member import Member, Progress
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
    schedule : str, Path or Schedule
        A topology by name, such as ``"one-peer-exponential"``, for as many nodes as there are ranks; a schedule file;
        or a schedule.
    mesh : DeviceMesh, optional
        The ranks that gossip: one axis of a mesh, as ``mesh["gossip"]``. Default: all ranks.
    every : int, optional
        Steps from one round to the next. Default: 1, or 30 with outer steps.
    outer : OuterStep or str, optional
        Follow ``every`` local steps by an outer step with momentum, as DiLoCo does: a method of `OuterStep`, such as
        ``"gossip-isoloco"`` or ``"isotropic"``. Call `mix` after every step.
    broadcast : bool
        Whether ranks begin with the parameters and buffers of rank 0, instead of their own.
    compressor : str, optional
        Compress what is sent, as ``topokit train --compressor`` does: ``"top-k:0.01"``, ``"sign"``, ``"qsgd:16"``. For
        `mix` on symmetric schedules; ``"bf16"`` with outer steps on all; any with an exact mean (a schedule of
        trees, or the outer steps diloco, isoloco, gossip-isoloco and average).
    consensus_step : float, optional
        The consensus step size of compressed rounds (CHOCO-SGD's gamma). Default: what a short trial finds.
    master_weights : iterable of Tensor, dict or callable, optional
        The copies of the parameters that the optimizer steps on, if it keeps any; they are mixed, and written to the
        model. Pass them in the order of the parameters, as a dict by parameter, or as a function that returns the copy
        of a parameter (or None) and is called in every round.

    Attributes
    ----------
    rank, size : int
        The index of this rank among the ranks that gossip, and their number.
    schedule : Schedule or None
        None if there is only one rank.
    rounds : int
        The number of completed rounds.
    bytes_sent : int
        All bytes that this rank has sent so far.

    Raises
    ------
    InputError
        On all ranks, if the schedule does not fit the ranks, or the ranks have different settings.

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
        schedule: str | Path | Schedule,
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
            outer = OuterStep("average")  # trees carry changes of the weights, which can be compressed
        if outer is not None:
            outer.check(self.every, compressor, self.schedule)
        self._options = Options(self.every, outer, compressor, consensus_step, broadcast)

        self._progress = Progress()
        self._paused = False
        self._averaged = False  # whether the model is the averaged one now
        self._member: Member | None = None  # a rank that is alone only counts steps
        if self.schedule is not None:
            self._member = Member(self._world, self.schedule, self._tensors, masters, self._options, self._progress)

    @property
    def rounds(self) -> int:
        """The number of completed rounds."""
        return self._progress.rounds

    @property
    def bytes_sent(self) -> int:
        """All bytes that this rank has sent to those it gossips with: the start, rounds, means and measurements."""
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
        """Send the parameters as they are now to the peers of the next round; call it before the forward pass.

        With ``every`` above one, a round lasts ``every`` steps, and further calls in it do nothing.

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

        Parameters, result and errors are those of `mix`.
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
        """Return the member that takes a step; None while paused, and for a rank alone, whose step is counted here."""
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
            Estimate it from this many values, the same on all ranks, at 8 to 16 bytes each. A few thousand suit
            logging. Default: all values, which sends two to four times the size of a float32 model.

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

        All ranks must enter the block. A rank with fewer steps catches up on at most ten rounds, with a warning; see
        `join`. Floating-point buffers (BatchNorm's statistics) are averaged too. Other buffers are copied from rank 0.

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
                self._require_rest("the averaged model is asked for")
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
            raise InputError("the mixer was given parameters, not a model; use averaged() and your own state dict")
        with self.averaged():
            return full_state_dict(self.model, without=() if frozen else self._tensors.frozen_names())

    def save_average(self, path: str | Path, *, frozen: bool = True) -> None:
        """Write `average_state_dict` to a file: as safetensors by that suffix, else with ``torch.save``.

        All ranks call this together; rank 0 writes.
        """
        state = self.average_state_dict(frozen=frozen)
        if not dist.is_initialized() or dist.get_rank() == 0:  # of all ranks, also where some hold shards
            write_state_dict(path, state)

    @contextmanager
    def join(self) -> Iterator[None]:
        """Wrap a training loop, so that a rank whose data ends early stays in the rounds until all loops have ended.

        All ranks enter together, as with the ``Join`` of DistributedDataParallel.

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
        """Return what a run needs to resume, besides the model and the optimizer; each rank saves its own."""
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
        """Resume from a saved state; load the model after the mixer was created, before or after this call.

        A warning names changes of ``every``, and of the outer learning rate, momentum or overlap.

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
        """Check what can be checked of an old state, which has no settings."""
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
