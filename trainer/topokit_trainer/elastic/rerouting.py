"""Trees that follow the measured rates of the links.

One site, the first by name, designs the trees and puts them into its report. All sites, including joiners and a
replay, read the trees from that report, so none depends on its own solver or its own clock.

The current trees are judged by the better of each link's last two transfers, and new trees by cautious rates. So the
trees change only if a link was slow twice in a row, and the gain is clear. New trees may no longer use that link. To
notice when it recovers, the sites return to the default trees for one round from time to time.
"""

from __future__ import annotations

from collections.abc import Sequence

from topokit.network import Network
from topokit.trees import Tree, pack_trees, tree_seconds
from topokit_trainer.elastic.links import LinkRates, relayed_pairs, with_links
from topokit_trainer.elastic.quorum import Entry, Quorum, Routes
from topokit_trainer.elastic.schedules import QuorumSchedules, routes_as_trees

CONFIRMATIONS = 2  # slow transfers in a row after which a link counts as slow
LEAST_SPEEDUP = 1.25
LEAST_GAIN = 0.25  # seconds per exchange
RETRY_COST = 0.1  # the share of the time in exchanges that retries may add
RETRY_AFTER = (10, 200)  # quorums, at least and at most
REPORT_LAG = 2  # quorums from an exchange to the first report that can react to its measurements
SEARCH_PAUSE = 10  # quorums without a search after one that found nothing, unless the exchange time changes
CATCH_UP = 20  # lines of the history that a site reads when it becomes the designer


class Rerouter:
    """Decides which trees a site proposes for the next quorum."""

    def __init__(self, site: str, schedules: QuorumSchedules) -> None:
        self._site = site
        self._schedules = schedules
        self._rates = LinkRates()
        self._lines_read = 0
        self._futile_at = -SEARCH_PAUSE  # the quorum of the last search that found nothing better
        self._futile_seconds = 0.0  # of the trees at that time

    def propose(self, history: Sequence[str]) -> Routes | None:
        """Return the routes for this site's next report; None means the default trees, or that another site decides."""
        if not history:
            return None
        last = Quorum(Entry.model_validate_json(history[-1]).reports)
        sites = tuple(sorted(last.members))
        if len(sites) < 3 or sites[0] != self._site:
            return None
        for line in history[max(self._lines_read, len(history) - CATCH_UP) :]:
            self._rates.add(Entry.model_validate_json(line).reports)
        self._lines_read = len(history)
        return self._decide(last, sites, len(history))

    def _decide(self, last: Quorum, sites: tuple[str, ...], number: int) -> Routes | None:
        relayed = relayed_pairs(last.members.values())
        routes = last.routes
        if routes is not None and self._schedules.can_follow(routes, sites, relayed):
            routes = routes.model_copy(update={"news": ""})
        else:
            routes = None
        if not self._rates.measured:
            return routes
        options = _Options(self._schedules, self._rates, sites, last, number)
        if routes is None:
            return self._improve(options, options.default, number)
        if number < routes.retry:
            return self._improve(options, routes_as_trees(routes), number) or routes
        if number < routes.retry + REPORT_LAG:
            return routes
        # The retry has measured the default trees once. That suffices, because the link was slow before.
        renewed = options.faster_than(options.seconds(options.default, transfers=1))
        if renewed is None:
            return Routes(sites=list(sites), news="restored the default trees, which are fast enough again")
        return renewed.model_copy(update={"news": ""})

    def _improve(self, options: _Options, trees: Sequence[Tree], number: int) -> Routes | None:
        seconds = options.seconds(trees, CONFIRMATIONS)
        is_unchanged = abs(seconds - self._futile_seconds) < 0.1 * seconds
        if is_unchanged and number < self._futile_at + SEARCH_PAUSE:  # all sites wait while the solver runs
            return None
        routes = options.faster_than(seconds)
        if routes is None:
            self._futile_at = number
            self._futile_seconds = seconds
        return routes


class _Options:
    """Predicts and designs trees for the members of a quorum, at the measured rates.

    number: of the next quorum
    """

    def __init__(
        self, schedules: QuorumSchedules, rates: LinkRates, sites: tuple[str, ...], last: Quorum, number: int
    ) -> None:
        relayed = relayed_pairs(last.members.values())
        self.default = schedules.trees(sites, relayed)
        self._network = schedules.network(sites, relayed)
        self._has_file = schedules.knows_links(sites)
        self._size = schedules.message_bytes
        self._rates = rates
        self._sites = sites
        self._number = number

    def seconds(self, trees: Sequence[Tree], transfers: int) -> float:
        """Predict the exchange time of trees if each link is as fast as the best of its last few transfers."""

        def rate(source: int, target: int) -> float:
            return self._rates.at_most((self._sites[source], self._sites[target]), transfers)

        return tree_seconds(trees, with_links(self._network, self._network.linked, rate), self._size)

    def faster_than(self, seconds: float) -> Routes | None:
        """Design trees, and return them if they are clearly faster than `seconds`."""
        if seconds < LEAST_GAIN:
            return None
        network = self._cautious_network()
        packing = pack_trees(network, self._size)
        if seconds < max(LEAST_SPEEDUP * packing.seconds, packing.seconds + LEAST_GAIN):
            return None
        retry_loss = tree_seconds(self.default, network, self._size) / packing.seconds - 1  # in exchanges
        soonest, latest = RETRY_AFTER
        return Routes(
            sites=list(self._sites),
            trees=[(str(tree.share), list(tree.parents)) for tree in packing.trees],
            retry=self._number + min(max(round(retry_loss / RETRY_COST), soonest), latest),
            news=f"adapted the trees to the measured rates: an exchange should take {packing.seconds:.1f} s "
            f"instead of {seconds:.1f} s",
        )

    def _cautious_network(self) -> Network:
        def rate(source: int, target: int) -> float | None:
            pair = (self._sites[source], self._sites[target])
            return self._rates.likely(pair) or (None if self._has_file else self._rates.guessed(pair))

        return with_links(self._network, self._network.linked, rate)
