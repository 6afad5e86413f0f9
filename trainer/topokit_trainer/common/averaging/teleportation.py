"""A round of TELEPORTATION: k models (tokens) mix with each other, and move to the next active nodes.

With W the matrix of the small topology among the tokens, token j becomes sum_l W_jl x_l. Mixing and moving share one
exchange: a mixed token is only needed at its next holder, so each holder sends its model directly to the next holders
of all tokens whose mixing uses that model.

Y. Takezawa, S. U. Stich, Scalable decentralized learning with teleportation, ICLR 2025.
"""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from topokit.matrix import IntArray, MixingMatrix
from topokit_trainer.common.batches import to_device
from topokit_trainer.common.mixing.operators import MixingOperator
from topokit_trainer.common.mixing.rounds import off_diagonal_entries, route_rows
from topokit_trainer.common.transport.exchange import append_received_rows


class TokenMovePlan:
    """One rank's plan for mixing the tokens (models) in a round, and for moving them to their next ranks.

    `before` and `after` hold the rank of each token before and after the round. On each rank, tokens are stored in
    ascending order.
    """

    def __init__(self, matrix: MixingMatrix, before: IntArray, after: IntArray, rank: int) -> None:
        target, source, weight = off_diagonal_entries(matrix)
        all_tokens = np.arange(before.size)
        row = np.empty_like(before)  # each token's parameter row on its current rank
        for holder in np.unique(before).tolist():
            is_held = before == holder
            row[is_held] = np.arange(np.count_nonzero(is_held))
        self.tokens = np.flatnonzero(after == rank)
        rows = int(np.count_nonzero(before == rank))
        # Each token also sends to itself, since it moves.
        senders = np.concatenate((source, all_tokens))
        receivers = np.concatenate((target, all_tokens))
        # `parameter_route` routes the parameters, and `state_route` routes the optimizer state and buffers, which are
        # not mixed. For these two routes, `own` and `state_rows` index each token's own values: local rows first, then
        # received rows.
        self.parameter_route, place = route_rows(rank, before[senders], row[senders], after[receivers], rows)
        self.state_route, self.state_rows = route_rows(rank, before, row, after, rows)
        is_received_here = after[target] == rank
        others, self.own = np.split(place, [np.count_nonzero(is_received_here)])
        indptr = np.searchsorted(
            np.searchsorted(self.tokens, target[is_received_here]), np.arange(self.tokens.size + 1)
        )
        self.operator = MixingOperator(self.tokens.size, indptr, others + self.tokens.size, weight[is_received_here])

    def mixing_operands(self, rows: Tensor, received: Tensor | None) -> tuple[Tensor, Tensor]:
        """Return the arguments of `operator`: a copy of this rank's next tokens, and the rows that they mix with.

        `rows` are this rank's tokens before the round, and `received` is what has arrived by `parameter_route`.
        """
        values = append_received_rows(rows, received)
        return _copy_rows(values, self.own), values

    def moved_state(self, rows: Tensor, received: Tensor | None) -> Tensor:
        """Return a copy of the unmixed state of this rank's next tokens. `received` has arrived by `state_route`."""
        return _copy_rows(append_received_rows(rows, received), self.state_rows)


def _copy_rows(values: Tensor, rows: IntArray) -> Tensor:
    # With indices on the CPU, the host would wait for the GPU.
    return values[to_device(torch.from_numpy(rows), values.device)]
