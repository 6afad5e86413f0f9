"""Store and load the design data of a schedule of trees: the network, the size of the vector, and the dual prices."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, NamedTuple

import numpy as np
from pydantic import BeforeValidator, Field, ValidationError

from topokit.errors import InputError, ScheduleError, prefixing_errors
from topokit.kinds.trees import Trees as Trees
from topokit.kinds.trees import even_trees as even_trees
from topokit.matrix import FloatArray
from topokit.network.capacities import Capacities, Direction, Limit, NetworkPart
from topokit.network.model import Network
from topokit.network.names import has_default_host_names, node_names, subnetwork
from topokit.network.quantities import parse_size
from topokit.schedule import Schedule
from topokit.schedule.file_models import FileModel
from topokit.schedule.recipe import hash_of_inputs, with_further_requests
from topokit.trees.packing import pack_trees

PROVENANCE_KEY = "packing"  # the key of the design data in a schedule's provenance


class _PriceFile(FileModel):
    part: NetworkPart
    where: list[int]
    direction: Direction
    price: Annotated[float, Field(ge=0, le=2)]


class _CertificateFile(FileModel):
    links: str
    prices: list[_PriceFile]


def _size_in_bytes(size: Any) -> Any:
    """Convert a size such as "1MB", which `trees_among` stores as it was given."""
    return parse_size(size) if isinstance(size, str) else size


class _PackingFile(FileModel):
    message_bytes: Annotated[float, Field(ge=0, le=1e30), BeforeValidator(_size_in_bytes)]
    seconds: float
    bound: float
    certificate: _CertificateFile


class StoredDesign(NamedTuple):
    """The design inputs and the proof that a schedule of trees stores.

    These are the network, the size of the vector, the claimed lower bound in seconds, and the dual prices that prove
    this bound.
    """

    network: Network
    message_bytes: float
    bound: float
    prices: dict[Limit, float]

    def price_array(self, capacities: Capacities) -> FloatArray:
        """Return the dual price of each rate limit of the network. Raise if a price refers to an unknown limit."""
        unknown = self.prices.keys() - set(capacities.limits[1:])
        if unknown:
            raise ScheduleError(
                f"provenance.{PROVENANCE_KEY} has a price for {min(unknown)}, which its network does not have"
            )
        return np.array([self.prices.get(limit, 0.0) for limit in capacities.limits])


def certified_trees(network: Network, message_bytes: float) -> Trees:
    """Design trees for a network. The certificate is in their `remarks`, which go into the provenance."""
    packing = pack_trees(network, message_bytes)
    prices = [{**limit._asdict(), "price": price} for limit, price in packing.prices.items()]
    remarks: dict[str, Any] = {
        PROVENANCE_KEY: {
            "message_bytes": message_bytes,
            "seconds": packing.seconds,
            "bound": packing.bound,
            "certificate": {"links": network.dumps(), "prices": prices},
        }
    }
    if (network.linked | np.eye(network.nodes, dtype=bool)).all():  # only then may an export send between any two
        remarks["all_pairs_linked"] = True
    if not has_default_host_names(network):
        remarks["labels"] = node_names(network)
    kind = Trees(packing.trees)
    kind.remarks = remarks
    return kind


def stored_design(schedule: Schedule) -> StoredDesign | None:
    """Return the stored design data, or None if the schedule has no trees or was designed without a network.

    Raises
    ------
    ScheduleError
        If the entry in the provenance is malformed.

    Examples
    --------
    >>> from topokit import design
    >>> schedule = design("tree-packing", 4, network=Network.uniform(4, "1Gbit/s"), message_bytes="1GB")
    >>> stored = stored_design(schedule)
    >>> stored.network.nodes, stored.message_bytes, round(stored.bound, 6)
    (4, 1000000000.0, 12.0)
    """
    if schedule.trees is None or PROVENANCE_KEY not in schedule.provenance:
        return None
    try:
        file = _PackingFile.model_validate(schedule.provenance[PROVENANCE_KEY])
    except ValidationError as error:
        fault = error.errors()[0]
        place = ".".join(["provenance", PROVENANCE_KEY, *map(str, fault["loc"])])
        raise ScheduleError(
            f"{place!a}: {fault['msg']}; design the trees again, or remove the key {PROVENANCE_KEY!r}"
        ) from None
    with prefixing_errors(f"provenance.{PROVENANCE_KEY}", ScheduleError):
        network = Network.loads(file.certificate.links, "its links", nodes=schedule.nodes)
    prices = {Limit(each.part, tuple(each.where), each.direction): each.price for each in file.certificate.prices}
    return StoredDesign(network, file.message_bytes, file.bound, prices)


def trees_among(schedule: Schedule, nodes: Sequence[int], message_bytes: float | None = None) -> Schedule:
    """Redesign the trees for a subset of the nodes. Node ``nodes[k]`` becomes node k of the result.

    Parameters
    ----------
    schedule : Schedule
        If the schedule stores the network that it was designed for, the new trees are designed for the corresponding
        part of that network. Otherwise they are `even_trees`.
    nodes : sequence of int
        Distinct nodes of the schedule, at least one.
    message_bytes : float, optional
        Size of the vector as transmitted, in bytes. Default: the size in the original design.

    Raises
    ------
    InputError
        If `nodes` is empty, repeats a node or names an unknown one; a `LinkError` if the nodes are not connected.

    Examples
    --------
    >>> from topokit import design
    >>> schedule = design("tree-packing", 8, network=Network.uniform(8, "1Gbit/s"), message_bytes="1GB")
    >>> trees_among(schedule, [0, 2, 5]).trees == even_trees(3)
    True
    """
    if not nodes or len(set(nodes)) < len(nodes) or not set(nodes) <= set(range(schedule.nodes)):
        raise InputError(
            f"nodes must be one or more distinct numbers from 0 to {schedule.nodes - 1}, got {list(nodes)}"
        )
    stored = stored_design(schedule)
    if stored is None:
        kind = Trees(even_trees(len(nodes)))
    else:
        kind = certified_trees(subnetwork(stored.network, nodes), message_bytes or stored.message_bytes)
    provenance = {"topology": "tree-packing", "of": schedule.content_hash, **kind.remarks}
    if schedule.labels is not None:
        provenance["labels"] = [schedule.labels[node] for node in nodes]
    redesigned = Schedule.of(kind, provenance=provenance)
    if stored is None:
        return redesigned
    inputs = hash_of_inputs("trees_among", stored.network, nodes, message_bytes or stored.message_bytes)
    return with_further_requests(redesigned, inputs)
