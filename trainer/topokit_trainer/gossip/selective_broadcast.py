"""A broadcast from one rank that sends each tensor only to the ranks on which it differs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from hashlib import sha256
from itertools import zip_longest

import numpy as np
from torch import Tensor

from topokit.errors import InputError
from topokit_trainer.common.mixing.rounds import Route
from topokit_trainer.common.ranks.raw_bytes import as_bytes
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.transport.exchange import Exchange
from topokit_trainer.mixer.description import form_of
from topokit_trainer.mixer.fingerprints import differing, digests

# Tensors are sent in bundles of this many bytes, so that small tensors do not each pay the link's latency.
BUNDLE_BYTES = 1 << 26
SINGLE_ROW_INDEX = np.array([0])


def find_differing_tensors(world: World, tensors: Sequence[Tensor], root: int = 0) -> dict[int, tuple[int, ...]]:
    """Compare tensors across ranks. Map the index of each unequal tensor to the ranks that differ from `root`."""
    forms = [form_of(tensor) for tensor in tensors]
    everyone = world.gather((sha256(repr(forms).encode()).digest(), digests(tensors)))
    if len({all_forms for all_forms, _ in everyone}) > 1:
        _raise_tensor_mismatch(world.gather(forms))
    return differing([values for _, values in everyone], root)


def _raise_tensor_mismatch(everyone: list[list[str]]) -> None:
    for rank, forms in enumerate(everyone):
        for here, there in zip_longest(forms, everyone[0]):
            if here != there:
                raise InputError(
                    f"a frozen parameter or buffer is {here} on rank {rank}, and {there} on rank 0; all ranks need the "
                    "same model"
                )


def broadcast_differing(
    world: World, tensors: Sequence[Tensor], receivers: Mapping[int, tuple[int, ...]], root: int = 0
) -> None:
    """Overwrite tensors with the values of `root`, on the ranks in `receivers`; see `find_differing_tensors`."""
    groups: dict[tuple[int, ...], list[Tensor]] = {}
    for index, ranks in receivers.items():
        groups.setdefault((root, *ranks), []).append(tensors[index])
    for members, group in groups.items():
        if world.routes is None:
            steps = _binomial_broadcast_routes(world.rank, members)
        else:
            steps = _broadcast_routes_on_links(world, members)
        if not steps:
            continue
        for bundle in _split_into_bundles(group):
            _broadcast_along(world, steps, bundle)


def _split_into_bundles(tensors: Sequence[Tensor]) -> Iterator[list[Tensor]]:
    bundle: list[Tensor] = []
    size = 0
    for tensor in tensors:
        if bundle and size + tensor.nbytes > BUNDLE_BYTES:
            yield bundle
            bundle = []
            size = 0
        bundle.append(tensor)
        size += tensor.nbytes
    yield bundle


def _binomial_broadcast_routes(rank: int, members: tuple[int, ...]) -> list[Route]:
    """Return the receives and sends of `rank`, in order, for a binomial-tree broadcast from the first of `members`."""
    if rank not in members:
        return []
    position = members.index(rank)
    steps = []
    served = 1  # the number of members that already have the values; it doubles in each phase
    while served < len(members):
        if position < served and position + served < len(members):
            steps.append(Route({members[position + served]: SINGLE_ROW_INDEX}, {}))
        elif served <= position < 2 * served:
            steps.append(Route({}, {members[position - served]: SINGLE_ROW_INDEX}))
        served *= 2
    return steps


def _broadcast_routes_on_links(world: World, members: tuple[int, ...]) -> list[Route]:
    """Like `_binomial_broadcast_routes`, but along the tree of the world's links.

    Ranks that are not in `members` already have the values, so they only send.
    """
    assert world.routes is not None
    parent, children = world.routes.parent_and_children(world.rank, members[0])
    steps = [Route({child: SINGLE_ROW_INDEX}, {}) for child in children if child in members]
    if parent is not None and world.rank in members:
        steps.insert(0, Route({}, {parent: SINGLE_ROW_INDEX}))
    return steps


def _broadcast_along(world: World, steps: Sequence[Route], tensors: Sequence[Tensor]) -> None:
    rows = [as_bytes(tensor.to(world.device).contiguous()).unsqueeze(0) for tensor in tensors]
    for route in steps:
        received = Exchange(world).start([(route, rows)]).wait()
        if route.receives:
            rows = [row for row in received if row is not None]
            for tensor, row in zip(tensors, rows, strict=True):
                tensor.copy_(row[0].view(tensor.dtype).view(tensor.shape))
