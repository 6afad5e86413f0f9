"""Before the first round, check that all ranks have the same schedule, settings and shapes, and broadcast the model."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch

import topokit
from topokit.errors import InputError, join_with_and
from topokit.node_names import Name
from topokit.schedule import Schedule
from topokit_trainer.common.assignment import Claim, agree_on_schedule, assign_nodes_to_ranks
from topokit_trainer.common.logger import logger
from topokit_trainer.common.ranks.raw_bytes import fingerprint
from topokit_trainer.common.ranks.world import World
from topokit_trainer.gossip.ranks import require_same_node_order, require_whole, shard_groups, world_of
from topokit_trainer.gossip.selective_broadcast import broadcast_differing, find_differing_tensors
from topokit_trainer.mixer.agreement import SHOWN, Description, first_difference
from topokit_trainer.mixer.description import (
    adapter_settings,
    fingerprint_of_all,
    quantized_fingerprints,
    quantized_forms,
    quantized_parameters,
    trained_form_of,
)
from topokit_trainer.mixer.fingerprints import plain_tensors
from topokit_trainer.mixer.replica import Replica


class OverwrittenWeights(NamedTuple):
    """A rank's weights before and after the broadcast, by the results of `weights_fingerprint` that they could have."""

    before: tuple[str, ...]
    after: str

    def require_not_lost(self, replica: Replica, state: dict[str, Any]) -> None:
        """Raise `InputError` if the initial broadcast overwrote the weights that were saved with `state`.

        That happens if each rank loads its model before the mixer is created.
        """
        belonged = state["weights"] in (None, *self.before)
        if state["rounds"] and belonged and weights_fingerprint(replica) == self.after:
            raise InputError(
                "the model that was loaded was replaced by that of rank 0 when the mixer was created; create the mixer "
                "first, and then load the model, the optimizer and the mixer's state"
            )


def weights_fingerprint(replica: Replica) -> str:
    """Return a fingerprint of the trained parameters, which a new mixer can compute before it unfreezes layers."""
    if replica.unfrozen:
        return _fingerprint_without_unfrozen(replica)
    return "".join(fingerprint(stack).hex() for stack in replica.rows.gather())


def _fingerprint_without_unfrozen(replica: Replica) -> str:
    return fingerprint_of_all(replica.mixed_parameters(unfrozen=()))


def verify_and_assign_nodes(
    world: World, schedule: Schedule, replica: Replica, node: Name | None, *, broadcast: bool
) -> tuple[World, Schedule]:
    """Check that the ranks fit together. Return their world in the order of their nodes, and their one schedule."""
    settings = replica.settings
    require_whole(world, replica.tensors.parameters)
    options = {
        "broadcast": broadcast,
        "option acid": settings.acid,
        "choice of the way to split the batch": settings.adapts,
        "scale_weights": settings.scale_weights,
    }
    schedule, claims = verify_across_ranks(world, schedule, replica, settings.values() | options, node)
    for group in shard_groups(*replica.tensors.parameters):  # the other shards raise the same errors
        shards = world_of(group, world.device)
        of_shards = shards.gather(claims)
        own_claims = [theirs[world.process] for theirs in of_shards]
        schedule, _ = agree_on_schedule(schedule, own_claims, shards.rank, shards.gather)
        require_same_node_order([assign_nodes_to_ranks(world, schedule, theirs)[0].order for theirs in of_shards])
    world, note = assign_nodes_to_ranks(world, schedule, claims)
    if note and world.global_rank(world.rank) == 0:
        logger.info(note)
    return world, schedule


def verify_across_ranks(
    world: World, schedule: Schedule, replica: Replica, settings: dict[str, Any], node: Name | None = None
) -> tuple[Schedule, list[Claim]]:
    """Agree on a schedule. Raise `InputError` if designs, settings, mixed parameters or quantized weights differ."""
    tensors = replica.tensors
    rows = replica.rows
    names = {parameter: name for name, parameter in tensors.named_parameters().items()}
    forms = {f"mixed parameter {names[slot.parameter]}": trained_form_of(slot.place) for slot in rows.slots}
    own = Description(tensors=forms).with_settings(settings | adapter_settings(tensors.model))
    if settings.get("broadcast"):  # it leaves out quantized weights, so they must agree already
        own.tensors |= quantized_forms(tensors)
        own.quantized = quantized_fingerprints(tensors)
    world = world.in_process_order()
    identity = (schedule.content_hash, schedule.name, topokit.__version__)
    everyone = world.gather((identity, own, Claim.of(schedule, node)))
    identities, descriptions, claims = map(list, zip(*everyone, strict=True))
    _, schedule_names, versions = zip(*identities, strict=True)
    _require_same_version(versions)
    schedule, claims = agree_on_schedule(schedule, claims, world.rank, world.gather)
    _require_same_schedule([(claim.rounds, name) for claim, name in zip(claims, schedule_names, strict=True)])
    _require_same_model_and_settings(descriptions)
    return schedule, claims


def _require_same_version(versions: Sequence[str]) -> None:
    for rank, version in enumerate(versions):
        if version != versions[0]:
            raise InputError(
                f"rank {rank} has topokit {version}, rank 0 has {versions[0]}; install the same version everywhere"
            )


def _require_same_schedule(everyone: Sequence[tuple[str, str]]) -> None:
    first_hash, first_name = everyone[0]
    for rank, (own_hash, name) in enumerate(everyone):
        if own_hash != first_hash:
            raise InputError(
                f"rank {rank} has the schedule {name}, and rank 0 has {first_name} with other links or weights; use "
                f"the same schedule on all ranks (their hashes are {own_hash} and {first_hash})"
            )


def _require_same_model_and_settings(everyone: Sequence[Description]) -> None:
    first = everyone[0]
    for own in everyone:
        if list(own.tensors.values()) == list(first.tensors.values()):  # ranks may name their layers differently
            own.tensors = first.tensors
    differences = [first_difference(own, first) for own in everyone]
    difference = next(filter(None, differences), None)
    if difference:
        differing = [f"rank {rank}" for rank, other in enumerate(differences) if other == difference]
        agreeing = [f"rank {rank}" for rank, other in enumerate(differences) if other is None]
        raise InputError(f"{difference.between(differing, agreeing)}. All ranks need the same model and settings")


@torch.no_grad()
def broadcast_model(world: World, replica: Replica) -> OverwrittenWeights | None:
    """Overwrite the parameter rows, the frozen parameters and the buffers with the values of rank 0.

    Quantized parameters stay, because their codes belong to their own scales.

    If this rank's rows changed, return their fingerprints from before and after. Otherwise return None.
    """
    world = world.in_process_order()  # the script may have loaded its weights only on rank 0 of the process group
    rows = replica.rows
    model = replica.tensors
    before = [weights_fingerprint(replica)]
    if replica.frozen:  # a state may have been saved after these layers were unfrozen
        before.append(_fingerprint_without_unfrozen(replica))
    names = {parameter: name for name, parameter in model.named_parameters().items()}
    quantized = quantized_parameters(model)
    frozen = [(names[p], part) for p in model.frozen if p not in quantized for part in plain_tensors([p])]
    tensors = [*(part for _, part in frozen), *(slot.place for slot in rows.slots), *plain_tensors(model.buffers())]
    receivers = find_differing_tensors(world, tensors)
    broadcast_differing(world, tensors, receivers)
    rows.scatter()
    replaced = [name for index, (name, _) in enumerate(frozen) if world.rank in receivers.get(index, ())]
    if replaced:  # an adapter's file does not show which base model it was trained on
        which = join_with_and(dict.fromkeys(replaced), SHOWN)
        logger.info(f"rank {world.rank} gets the frozen {which} of rank 0, because its own differ")
    after = weights_fingerprint(replica)
    if after == before[0]:
        return None
    return OverwrittenWeights(tuple(before), after)
