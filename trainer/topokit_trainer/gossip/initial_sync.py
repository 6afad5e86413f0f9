"""Before the first round, check that all ranks have the same schedule, settings and shapes, and broadcast the model."""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor, nn

import topokit
from topokit.errors import InputError
from topokit.schedule import Schedule
from topokit_trainer.gossip.broadcast import copy_from_first, find_differing, form_of
from topokit_trainer.parameters.fingerprints import digests, plain_tensors
from topokit_trainer.parameters.rows import ParameterRows
from topokit_trainer.ranks.raw_bytes import fingerprint
from topokit_trainer.ranks.world import World

# Maps each parameter's name to a description of its dtype and shape, and to its strides.
Forms: TypeAlias = dict[str, tuple[str, tuple[int, ...]]]


class Overwritten(NamedTuple):
    """The fingerprints of a rank's weights before and after the broadcast."""

    before: str
    after: str

    def require_not_lost(self, rows: ParameterRows, state: dict[str, Any]) -> None:
        """Raise `InputError` if the initial broadcast overwrote the weights that were saved with `state`.

        That happens if each rank loads its model before the mixer is created.
        """
        # States from older versions have no fingerprint of the weights.
        belonged = state.get("weights", self.before) == self.before
        if state["rounds"] and belonged and fingerprint_of(rows) == self.after:
            raise InputError(
                "the model that was loaded was replaced by that of rank 0 when the mixer was created; create the mixer "
                "first, and then load the model, the optimizer and the mixer's state"
            )


def fingerprint_of(rows: ParameterRows) -> str:
    """Return a quick fingerprint of the trained parameters."""
    return "".join(fingerprint(stack).hex() for stack in rows.gather())


def verify_across_ranks(
    world: World, schedule: Schedule, rows: ParameterRows, settings: dict[str, Any], model: nn.Module | None = None
) -> None:
    """Raise `InputError` if the ranks have different schedules, settings or parameter shapes."""
    names = {} if model is None else {parameter: name for name, parameter in model.named_parameters()}
    forms = {
        names.get(slot.parameter, f"number {number}"): (form_of(slot.place), slot.place.stride())
        for number, slot in enumerate(rows.slots)
    }
    everyone = world.gather((schedule.content_hash, schedule.name, topokit.__version__, settings, forms))
    first_hash, first_name, first_version, first_settings, first_forms = everyone[0]
    for rank, (own_hash, name, version, own_settings, own_forms) in enumerate(everyone):
        if own_hash != first_hash and version != first_version:
            raise InputError(
                f"rank {rank} has topokit {version}, rank 0 has {first_version}, and they disagree on the schedule "
                f"{first_name}; install the same version everywhere, or use one schedule file on all ranks"
            )
        if own_hash != first_hash:
            raise InputError(
                f"rank {rank} has the schedule {name} ({own_hash}), rank 0 has {first_name} ({first_hash}); use the "
                "same schedule on all ranks"
            )
        for what, value in own_settings.items():
            if value != first_settings[what]:
                raise InputError(
                    f"{what} is {value!r} on rank {rank}, and {first_settings[what]!r} on rank 0; use the same "
                    "value on all ranks"
                )
        if list(own_forms.values()) != list(first_forms.values()):
            raise InputError(f"{_difference(own_forms, first_forms, rank)}; all ranks need the same shapes and dtypes")


def _difference(here: Forms, there: Forms, rank: int) -> str:
    """Name the first parameter that differs between a rank and rank 0."""
    for name in [*there, *here]:
        if name not in here or name not in there:
            has, lacks = (f"rank {rank}", "rank 0") if name in here else ("rank 0", f"rank {rank}")
            return f"{has} averages the parameter {name}, {(here | there)[name][0]}, and {lacks} does not"
        (form, strides), (first_form, first_strides) = here[name], there[name]
        if form != first_form:
            return f"the parameter {name} is {form} on rank {rank}, and {first_form} on rank 0"
        if strides != first_strides:
            return f"the parameter {name} has strides {strides} on rank {rank}, and {first_strides} on rank 0"
    return f"rank {rank} has its parameters in a different order than rank 0"


@torch.no_grad()
def broadcast_model(world: World, rows: ParameterRows, others: Iterable[Tensor]) -> Overwritten | None:
    """Overwrite the parameter rows and `others` with the values of rank 0.

    If this rank's rows changed, return their fingerprints from before and after. Otherwise return None.
    """
    before = fingerprint_of(rows)
    tensors = [*(slot.place for slot in rows.slots), *plain_tensors(others)]
    copy_from_first(world, tensors, find_differing(world, tensors))
    rows.scatter()
    after = fingerprint_of(rows)
    return None if after == before else Overwritten(before, after)


def warn_of_unequal_buffers(world: World, buffers: Sequence[Tensor]) -> None:
    """Warn if `buffers`, which are not broadcast, differ between ranks."""
    everyone = world.gather(digests(plain_tensors(x for x in buffers if x.layout == torch.strided)))
    if world.rank == 0 and any(theirs != everyone[0] for theirs in everyone):
        warnings.warn(
            "the ranks' models have different buffers, which stay different, because the mixer was given only "
            "parameters; GossipMixer(model, ...) copies the buffers of rank 0 to all ranks",
            RuntimeWarning,
            stacklevel=4,
        )
