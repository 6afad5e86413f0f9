"""Rounds that a user's algorithm defines: the neighbours' messages one by one, and weights that the nodes choose."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor

from topokit.errors import InputError
from topokit.matrix import FloatArray, IntArray, MixingMatrix
from topokit_trainer.common.batches import to_device
from topokit_trainer.common.mixing.rounds import off_diagonal_entries
from topokit_trainer.common.ranks.world import World


@dataclass(frozen=True)
class Inbox:
    """What one node has received in a round. All tensors are on the device of the messages.

    Attributes
    ----------
    node : int
        The number of the receiver.
    senders : Tensor
        The numbers of its neighbours, in ascending order and without the node itself. There may be none.
    weights : Tensor
        The schedule's weight of each sender, in the dtype of the messages if that is a floating-point type.
    """

    node: int
    senders: Tensor
    weights: Tensor
    _places: Tensor = field(repr=False)
    _rows: Tensor = field(repr=False)  # shared by all inboxes, so that memory does not grow with the number of links

    @property
    def values(self) -> Tensor:
        """A copy of the messages, with one row per sender."""
        return self._rows.index_select(0, self._places)


def split_into_inboxes(matrix: MixingMatrix, local: range, rows: Tensor) -> list[Inbox]:
    """Return the inbox of each local node. `rows` has the local messages, and then the received ones by sender."""
    target, source, weight = off_diagonal_entries(matrix)
    bounds = np.searchsorted(target, np.arange(local.start, local.stop + 1))
    local_links = slice(bounds[0], bounds[-1])
    senders = source[local_links]
    places = senders - local.start
    is_remote = (places < 0) | (places >= len(local))
    _, order_of_remote = np.unique(senders[is_remote], return_inverse=True)
    places[is_remote] = len(local) + order_of_remote
    dtype = rows.dtype if rows.is_floating_point() else torch.float32
    weights = torch.tensor(weight[local_links], dtype=dtype, device="cpu")
    degrees = np.diff(bounds).tolist()

    def split_by_node(column: Tensor) -> Sequence[Tensor]:
        return torch.split(to_device(column, rows.device), degrees)

    senders_of = split_by_node(torch.tensor(senders, device="cpu"))
    weights_of = split_by_node(weights)
    places_of = split_by_node(torch.tensor(places, device="cpu"))
    return [Inbox(node, senders_of[k], weights_of[k], places_of[k], rows) for k, node in enumerate(local)]


def gather_mixing_matrix(weights: Tensor | FloatArray, nodes: int, world: World) -> MixingMatrix:
    """Join the rows of weights that the ranks have chosen, so that each sender knows its receivers."""
    local = world.local_nodes(nodes)
    if isinstance(weights, Tensor):
        given = weights.detach().cpu().to_dense()
    else:
        given = torch.from_numpy(np.array(weights))
    if given.shape != (len(local), nodes):
        raise InputError(
            f"mix_with needs weights of shape {(len(local), nodes)}, not {tuple(given.shape)}: a row for each node of "
            "this rank, and a column for each node of the run. Of a whole matrix W, pass W[nodes.keys]"
        )
    rows = given.to(torch.float64, copy=True).numpy()
    if given.is_floating_point():
        # Three thirds sum to 1.002 in bfloat16, by which the models would grow in every round.
        excess = rows.sum(1) - 1
        is_rounding = np.abs(excess) <= 2 * torch.finfo(given.dtype).eps
        rows[np.arange(len(local)), local] -= np.where(is_rounding, excess, 0)
    row, source = np.divmod(np.flatnonzero(rows != 0), nodes)
    everyone = world.gather((row + local.start, source, rows[row, source]))
    target, source, weight = map(np.concatenate, zip(*everyone, strict=True))
    return MixingMatrix(nodes, target, source, weight)


def require_working_links(chosen: MixingMatrix, working: MixingMatrix) -> None:
    """Raise `InputError` if the chosen weights use a link that a round with failures does not have."""

    def link_numbers(matrix: MixingMatrix) -> IntArray:
        target, source, _ = off_diagonal_entries(matrix)
        return target * chosen.nodes + source

    missing = np.setdiff1d(link_numbers(chosen), link_numbers(working))
    if missing.size:
        target, source = divmod(int(missing[0]), chosen.nodes)
        raise InputError(
            f"mix_with got a weight for the link from node {source} to node {target}, which does not work in this "
            "round; with failures, choose among the senders that `messages` returns for the same round"
        )
