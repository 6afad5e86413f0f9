"""Compute the averaged model: the mean of the parameters over all ranks, and the state that goes with it."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from topokit.errors import join_with_and
from topokit.schedule import Schedule
from topokit_trainer.common.averaging.all_reduce import AllReduce
from topokit_trainer.common.averaging.engine import RoundEngine
from topokit_trainer.common.averaging.interface import Averaging
from topokit_trainer.common.averaging.trees import TreeMean
from topokit_trainer.common.logger import warn
from topokit_trainer.common.mixing.consensus import column_slices, node_mean
from topokit_trainer.common.mixing.finite import finite_rows
from topokit_trainer.common.outer.differences import average_differences_, compressor_for_mean
from topokit_trainer.common.parameters.rows import ParameterRows, real_values
from topokit_trainer.common.parameters.untrained import MAX_LISTED_TENSORS, Kind
from topokit_trainer.common.ranks.raw_bytes import fingerprint
from topokit_trainer.common.ranks.world import World
from topokit_trainer.gossip.selective_broadcast import broadcast_differing, find_differing_tensors
from topokit_trainer.mixer.agreement import short_hash
from topokit_trainer.mixer.description import form_of
from topokit_trainer.mixer.replica import Replica
from topokit_trainer.mixer.untrained_state import UntrainedState, has_nan

STATISTICS_DECAY = 0.9  # in each step, BatchNorm keeps this fraction of its statistics by default


@contextmanager
def averaged(
    replica: Replica,
    engine: RoundEngine,
    schedule: Schedule,
    weight: float,
    leader: int | None,
    *,
    exact: bool,
    missed_steps: int = 0,
    checks_fit: bool = False,
) -> Iterator[None]:
    """Replace the model by the mean over all ranks, and restore it on exit.

    A rank whose values are not finite is left out of the mean, and keeps the mean on exit. See also `Mixer.averaged`.

    Parameters
    ----------
    weight : float
        The weight of this rank, in any unit that all ranks use. A rank that passes 0 is left out, and gets its own
        values back, for the next round to judge.
    leader : int or None
        The rank whose state that has no mean is used, unless that rank is left out. None if rounds copy no state.
    exact : bool
        Whether to average the parameters in float64, even if the ranks share their slow weights. One rank suffices.
    missed_steps : int
        The steps that other ranks have trained since this rank's last batch. Its statistics then count less.
    checks_fit : bool
        Whether this rank warns if the copied state may not fit the mean, because its parameters are far from it.
    """
    world = engine.world
    rows = replica.rows
    stacks = rows.gather()
    state = _state_differing_across_ranks(world, replica.untrained)
    to_average = {name: real_values(x) for name, x in state.items() if replica.untrained.kind(name).has_mean(x)}
    to_copy = {name: x for name, x in state.items() if name not in to_average}
    own_share = _share_of_mean(world, stacks, weight)
    rows_of_state = [_as_row(x, world) for x in to_average.values()]
    weight_of_state = 0.0 if has_nan(to_copy.values()) else weight * _freshness(missed_steps)
    share_of_state = _share_of_mean(world, rows_of_state, weight_of_state)
    source = _source_of_copies(world, replica.untrained, to_copy, leader, is_sound=bool(own_share and share_of_state))

    to_restore = list(state.values()) if share_of_state or not weight else []
    keeps_parameters = bool(own_share) or not weight
    if keeps_parameters:
        to_restore += stacks
    with _restore_on_exit(to_restore, rows) as own:
        with torch.no_grad():
            if _can_average_differences(replica, world, own_share, exact):
                _average_differences(replica, engine, schedule, own_share)
            else:
                _average_exactly(world, _unequal_stacks(world, stacks), own_share)
            if checks_fit and keeps_parameters:
                replica.untrained.warn_of_misfit(f"rank {world.process}", own[len(own) - len(stacks) :], stacks)
            _average_untrained_state(world, replica.untrained, to_average, share_of_state)
            if to_copy:
                tensors = list(to_copy.values())
                broadcast_differing(world, tensors, find_differing_tensors(world, tensors, source), source)
            rows.scatter()
        yield


@torch.no_grad()
def replace_stale_statistics(world: World, untrained: UntrainedState, weight: float, missed_steps: int) -> None:
    """If some rank has missed steps, give all ranks the statistics of the averaged model. All ranks call this."""
    if not any(world.gather(missed_steps)):
        return
    state = _state_differing_across_ranks(world, untrained)
    own = {name: real_values(x) for name, x in state.items() if untrained.kind(name).has_mean(x)}
    rows = [_as_row(x, world) for x in own.values()]
    _average_untrained_state(world, untrained, own, _share_of_mean(world, rows, weight * _freshness(missed_steps)))


def _freshness(missed_steps: int) -> float:
    """Return how much a rank's statistics count. Without batches, they do not follow the parameters that it gets."""
    return max(STATISTICS_DECAY**missed_steps, 1e-9)  # a weight of 0 would mean that they are not finite


@contextmanager
def _restore_on_exit(tensors: Sequence[Tensor], rows: ParameterRows) -> Iterator[list[Tensor]]:
    """Yield the tensors' present values. On exit, give them these again, and write the rows to the model."""
    own = [tensor.clone() for tensor in tensors]
    try:
        yield own
    finally:
        with torch.no_grad():
            for tensor, value in zip(tensors, own, strict=True):
                tensor.copy_(value)
            rows.scatter()


def _average_untrained_state(world: World, untrained: UntrainedState, own: dict[str, Tensor], share: Tensor) -> None:
    means = {}
    for name, tensor in own.items():
        mean = node_mean([_as_row(tensor, world)], share, world)[0]
        means[name] = mean.to(tensor.dtype).view(tensor.shape)
    if share:  # a rank that is left out is far from the mean in any case
        untrained.warn_of_distant_means(means, own)
    for name, tensor in own.items():
        tensor.copy_(means[name])


def _warn_of_late_buffers(names: list[str], source: int) -> None:
    if names:
        warn(
            f"rounds have not copied {join_with_and(names, MAX_LISTED_TENSORS)}, "
            "which the model did not have when the mixer was created. "
            f"The averaged model has the values of rank {source}, which may not fit the mean of the parameters; "
            "register such buffers in the model's constructor, if only as None"
        )


def _state_differing_across_ranks(world: World, untrained: UntrainedState) -> dict[str, Tensor]:
    """Return the saved buffers, and the frozen parameters that have changed, unless they are equal on all ranks."""
    changed_here = {name for name in untrained.changed() if not untrained.is_buffer(name)}
    changed = set().union(*world.gather(changed_here))
    state = untrained.values(name for name in untrained.names(*Kind) if untrained.is_buffer(name) or name in changed)
    forms = {name: form_of(x) for name, x in state.items()}
    forms_hash = short_hash(repr(list(forms.values())))  # without the names: ranks may name their layers differently
    if len(set(world.gather(forms_hash))) > 1:
        everyone = world.gather(forms)  # a buffer that has grown unequally has no mean, so each rank keeps its own
        state = {name: state[name] for name in everyone[0] if len({theirs.get(name) for theirs in everyone}) == 1}
    names = list(state)
    return {names[index]: state[names[index]] for index in find_differing_tensors(world, list(state.values()))}


def _source_of_copies(
    world: World, untrained: UntrainedState, names: Collection[str], leader: int | None, *, is_sound: bool
) -> int:
    """Return the rank from which the averaged model takes the tensors that have no mean."""
    source = world.rank_of(0) if leader is None else leader
    if names:
        source = _choose_source_rank(world, source, is_sound=is_sound)
    if leader is None:
        late = [name for name in names if untrained.kind(name) is Kind.FOLLOWED]
        _warn_of_late_buffers(late, world.process_of(source))
    return source


def _choose_source_rank(world: World, leader: int, *, is_sound: bool) -> int:
    """Return `leader` if it is sound, and otherwise the first rank that is."""
    sound = world.gather(is_sound)
    if sound[leader] or not any(sound):
        return leader
    return sound.index(True)


def _share_of_mean(world: World, stacks: Sequence[Tensor], weight: float) -> Tensor:
    """Return this rank's share of the mean. A rank that is left out or not finite gets zero, unless all ranks do."""
    if stacks:
        is_finite = finite_rows(stacks)[0].double()
    else:
        is_finite = torch.ones(1, dtype=torch.float64, device=world.device)
    own_weight = is_finite * weight
    total_weight = float(world.sum(own_weight.clone()))
    if not total_weight:
        return torch.full_like(own_weight, 1 / world.size).cpu()
    return (own_weight / total_weight).cpu()


def _average_exactly(world: World, stacks: Sequence[Tensor], share: Tensor) -> None:
    for stack in stacks:
        for columns in column_slices(stack.shape[1]):
            stack[:, columns] = node_mean([stack[:, columns]], share, world)[0]


def _can_average_differences(replica: Replica, world: World, share: Tensor, exact: bool) -> bool:
    """Return whether the outer steps compute a mean, and only local steps separate the models from the slow weights."""
    outer = replica.outer
    if outer is None or not (outer.averaging.exact or outer.step.all_reduces):
        return False
    assert replica.loaded is not None
    has_loaded = replica.loaded.peek() is not None  # the slow weights follow only at the next step
    spoils_mean = bool(share) and not finite_rows(replica.rows.stacks).all()  # because no rank is finite
    return not any(world.gather(exact or has_loaded or spoils_mean))


def _average_differences(replica: Replica, engine: RoundEngine, schedule: Schedule, share: Tensor) -> None:
    """Average the compressed differences from the slow weights, or the models if the ranks' slow weights differ."""
    world = engine.world
    outer = replica.outer
    stacks = replica.rows.stacks
    assert outer is not None
    # These two calls involve the ranks of a site, so they come before any decision that only the gossiping ranks take.
    outer.wait_for_messages()  # messages have no tags, so two exchanges cannot run at once
    outer.wait_for_device()
    transport = engine.transport([*stacks, *outer.slow])
    unequal = _unequal_stacks(world, stacks)
    if not unequal or _unequal_stacks(world, outer.slow):  # different hardware rounds isotropic steps differently
        _average_exactly(world, unequal, share)
        return
    in_rounds = engine.exchange.bytes_sent
    averaging = _new_exact_averaging(engine, schedule, compressor_for_mean(outer.step, replica.settings.compressor))
    average_differences_(averaging, transport, stacks, outer, float(share) * world.size)
    engine.exchange.bytes_sent = in_rounds  # these bytes belong to no round


def _new_exact_averaging(engine: RoundEngine, schedule: Schedule, compressor: str | None) -> Averaging:
    """Return a new exact mean, which shares no error buffers or weights with that of the rounds."""
    if compressor is None and schedule.trees is None:
        return AllReduce(engine, exact=True)
    return TreeMean(engine, schedule.trees or engine.mean_trees(), compressor, engine.tree_seconds_per_byte())


def _unequal_stacks(world: World, stacks: Sequence[Tensor]) -> list[Tensor]:
    """Return the stacks that may differ between ranks. Right after an exact mean, there are none."""
    everyone = world.gather([fingerprint(stack) for stack in stacks])
    if any(theirs != everyone[0] for theirs in everyone):
        return list(stacks)
    # The fast fingerprints can miss a difference, so a slower hash confirms that the stacks are equal.
    return [stacks[index] for index in find_differing_tensors(world, stacks)]


def _as_row(buffer: Tensor, world: World) -> Tensor:
    return buffer.to(world.device).reshape(1, -1)
