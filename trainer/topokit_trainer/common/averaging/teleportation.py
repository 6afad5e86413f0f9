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
from topokit_trainer.common.mixing.consensus import cached_blocks
from topokit_trainer.common.mixing.operators import MixingOperator
from topokit_trainer.common.mixing.rounds import off_diagonal_entries, route_rows
from topokit_trainer.common.transport.exchange import append_received_rows


class TokenMovePlan:
    """One rank's plan for mixing the tokens (models) in a round, and for moving them to their next ranks.

    `before` and `after` hold the rank of each token before and after the round. On each rank, tokens are stored in
    ascending order.

    Attributes
    ----------
    is_in_place : bool
        Whether the rank has one token after the round, and at most one before it. It then needs no temporary model.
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
        self._rows = rows
        self.is_in_place = self.tokens.size == 1 and rows <= 1
        if self.is_in_place:
            # The next token is the operator's row 0, and the received rows follow; see `place_token_`.
            is_last_token = others < rows
            self._needs_last_token = bool(is_last_token.any())
            others = np.where(is_last_token, self.own[0], others) - rows
        self.operator = MixingOperator(self.tokens.size, indptr, others + self.tokens.size, weight[is_received_here])

    def place_token_(self, row: Tensor, received: Tensor | None) -> None:
        """If `is_in_place`, turn the rank's only row and the received rows into the arguments of `operator`.

        The next token moves into `row`. If it mixes with the token that was there, the two swap places.
        """
        index = int(self.own[0]) - self._rows
        if index < 0:  # the token stays on this rank
            return
        assert received is not None
        arrived = received[index : index + 1]
        if not self._needs_last_token:
            row.copy_(arrived)
            return
        for here, there in cached_blocks(row, arrived, on_gpu=2):
            last_token = here.clone()
            here.copy_(there)
            there.copy_(last_token)
            del last_token  # so that the next block reuses its memory

    def mix_into_(self, target: Tensor, rows: Tensor, received: Tensor | None) -> None:
        """Write this rank's next tokens into `target`, which begins in the memory of its last tokens, `rows`.

        `received` is what has arrived by `parameter_route`, and may be overwritten.
        """
        if self.is_in_place:
            self.place_token_(target, received)
            self.operator.mix_(target, received)
        elif self.tokens.size:
            values = append_received_rows(rows, received)
            target.copy_(self.operator.mix_(_copy_rows(values, self.own), values))

    def move_state_(self, rows: Tensor, received: Tensor | None) -> Tensor:
        """Return the unmixed state of the next tokens, in `rows` if it fits. `received` came by `state_route`."""
        if self.is_in_place and self._rows:
            return rows if received is None else rows.copy_(received)
        return _copy_rows(append_received_rows(rows, received), self.state_rows)


def _copy_rows(values: Tensor, rows: IntArray) -> Tensor:
    # With indices on the CPU, the host would wait for the GPU.
    return values[to_device(torch.from_numpy(rows), values.device)]
