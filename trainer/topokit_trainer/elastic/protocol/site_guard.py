"""Keep a site's local steps out of a round if they are not finite or have exploded.

The norm of the update is part of the site's report, so all sites, and a replay, come to the same verdict.
"""

from __future__ import annotations

from torch.optim import Optimizer

from topokit.errors import TopokitError
from topokit_trainer.common.logger import warn
from topokit_trainer.common.mixing.finite import ROUNDS_UNTIL_SECOND_WARNING
from topokit_trainer.elastic.quorum.roles import OUTSIZED, Quorum
from topokit_trainer.elastic.site.ranks import SiteRanks
from topokit_trainer.elastic.site.state import RunState
from topokit_trainer.mixer.explosions import LASTING, Update
from topokit_trainer.mixer.guard import Guard


class SiteGuard(Guard):
    """A `Guard` that follows the quorum's verdict. Unlike a fixed rank, a site whose updates stay bad can leave.

    Attributes
    ----------
    update : Update or None
        The update that `inspect` has measured, or None if the site has taken no steps.
    discarded : bool
        Whether the local steps were discarded, by the last call of `inspect` or since.
    outsized : int
        The number of rounds in a row that `Quorum.outsized` has counted. It stays at `LASTING`, to warn only once.
    """

    def __init__(self, site: str, state: RunState, ranks: SiteRanks) -> None:
        super().__init__(state.replica, ranks.total, [one for one in state.objects if isinstance(one, Optimizer)])
        self.update: Update | None = None
        self.discarded = False
        self.outsized = 0
        self._site = site
        self._state = state

    def inspect(self, *, has_trained: bool, measures: bool) -> None:
        """Before a quorum, discard the local steps if a parameter is NaN or Inf. It also `measures` the update."""
        position = self._state.position
        stacks = self._replica.stacks()
        self.discarded = not self.are_finite(stacks)
        self.update = None
        if self.discarded:
            problem = f"the parameters of {self._site} are not finite at step {position.step}"
            self._require_patience(problem)
            self._outer.wait_for_device()
            if not has_trained or not self.are_finite(self._outer.slow):
                raise TopokitError(f"{problem}, and there are no earlier finite parameters to restore")
            self.discard(problem)
        elif not (measures and self._replica.settings.compares_updates):
            self.end_streak()
        elif position.local_steps:
            self.update = self.measure(stacks, position.local_steps)
            if self.update.is_suspect:
                self._require_patience(f"the update of {self._site} has exploded at step {position.step}")

    def follow(self, quorum: Quorum) -> None:
        """Before the exchange, discard the local steps if the quorum finds that they have exploded."""
        if why := quorum.exploded().get(self._site):
            self.discard(f"{self._site} is left out at step {self._state.position.step}: {why}")
            self.discarded = True
        elif self.update is not None:
            self.accept(self.update)
            if self.outsized < LASTING:
                self.outsized = quorum.outsized().get(self._site, 0)
                if self.outsized == LASTING:
                    warn(f"{self._site} {OUTSIZED}")

    def _require_patience(self, problem: str) -> None:
        if self.streak + 1 >= ROUNDS_UNTIL_SECOND_WARNING:
            raise TopokitError(
                f"{problem}, for the {ROUNDS_UNTIL_SECOND_WARNING}th round in a row; lower the learning rate"
            )
