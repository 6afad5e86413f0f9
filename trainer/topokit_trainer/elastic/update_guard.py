"""Keep a site's local steps out of a round if they are not finite or have exploded; `explosions` has the rule.

The norm of the update is part of the site's report, so all sites, and a replay, come to the same verdict.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from math import sqrt

from torch import Tensor

from topokit.errors import TopokitError
from topokit_trainer.elastic.quorum import Quorum
from topokit_trainer.elastic.site import SiteRanks
from topokit_trainer.elastic.state import RunState
from topokit_trainer.explosions import Update, UpdateHistory
from topokit_trainer.mixing.finite import finite_rows

MOST_DISCARDED = 10  # a site leaves when it discards this many rounds in a row


class SiteGuard:
    """Returns a site to its last outer step when its update would spoil the run. All its ranks call each method.

    The argument `buffers` is the model's buffers after the last round, or None if the site has not trained yet.

    Attributes
    ----------
    update : Update or None
        The update that `inspect` has measured, or None if the site has taken no steps.
    discarded : bool
        Whether the local steps were discarded, by the last call of `inspect` or since.
    """

    def __init__(self, site: str, state: RunState, ranks: SiteRanks) -> None:
        self.history = UpdateHistory()
        self.update: Update | None = None
        self.discarded = False
        self._site = site
        self._state = state
        self._ranks = ranks
        self._in_a_row = 0

    def inspect(self, buffers: Sequence[Tensor] | None) -> None:
        """Before a quorum, discard the local steps if a parameter is NaN or Inf, and measure the update."""
        state = self._state
        stacks = state.stacks()
        self.discarded = False
        self.update = None
        if not self._are_finite(stacks):
            problem = f"the parameters of {self._site} are not finite at step {state.position.step}"
            self._require_patience(problem)
            state.outer.wait_for_device()
            if buffers is None or not self._are_finite(state.outer.slow):
                raise TopokitError(f"{problem}, and there are no earlier finite parameters to restore")
            self._discard(problem, buffers)
        elif steps := state.position.local_steps:
            norm = self._norm(state.outer.squared_update(stacks))
            self.update = self.history.describe(norm, steps, lambda: self._norm(state.outer.squared_weights()))
            if self.update.is_suspect:
                self._require_patience(f"the update of {self._site} has exploded at step {state.position.step}")

    def follow(self, quorum: Quorum, buffers: Sequence[Tensor] | None) -> None:
        """Before the exchange, discard the local steps if the quorum finds that they have exploded."""
        if why := quorum.exploded().get(self._site):
            self._discard(f"{self._site} is left out at step {self._state.position.step}: {why}", buffers)
        elif self.update is not None:
            self.history.accept(self.update)
            self._in_a_row = 0

    def _require_patience(self, problem: str) -> None:
        if self._in_a_row + 1 >= MOST_DISCARDED:
            raise TopokitError(f"{problem}, for the {MOST_DISCARDED}th round in a row; lower the learning rate")

    def _discard(self, problem: str, buffers: Sequence[Tensor] | None) -> None:
        state = self._state
        self.discarded = True
        self._in_a_row += 1
        state.outer.wait_for_device()
        # Buffers, such as running statistics, are spoilt together with the parameters.
        state.put([*state.outer.slow, *(state.buffers() if buffers is None else buffers)])
        state.reset_optimizers()
        message = f"{problem}; the site returns to its last outer step, and its optimizer is reset"
        warnings.warn(message, RuntimeWarning, stacklevel=8)

    def _are_finite(self, stacks: list[Tensor]) -> bool:
        return all(self._ranks.gather(bool(finite_rows(stacks).all())))

    def _norm(self, square: float) -> float:
        """Return the norm over all shards of the site's model."""
        return sqrt(sum(self._ranks.gather(square)[: self._ranks.shards]))
