"""Trees that follow the measured rates of the links.

One site, the first by name, designs the trees and puts them into its report. All sites, including joiners and a
replay, read the trees from that report, so none depends on its own solver or its own clock.

The current trees are judged by the better of each link's last two transfers, and new trees by cautious rates. So the
trees change only if a link was slow twice in a row, and the predicted gain is clear. If they turn out slower all the
same, they are dropped. New trees may no longer use the slow link. To notice when it recovers, the sites return to the
default trees for one round from time to time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from topokit.network import Network
from topokit.trees import Tree, pack_trees
from topokit_trainer.elastic.links import LinkRates, relayed_pairs, with_links
from topokit_trainer.elastic.quorum import RECENT_LINES, Quorum, Routes, quorum_of
from topokit_trainer.elastic.schedules import QuorumSchedules, routes_as_trees

CONFIRMATIONS = 2  # slow transfers in a row after which a link counts as slow
LEAST_SPEEDUP = 1.25
LEAST_GAIN = 0.25  # seconds per exchange
RETRY_COST = 0.1  # the share of the time in exchanges that retries may add
RETRY_AFTER = (10, 200)  # quorums, at least and at most
REPORT_LAG = 2  # quorums from an exchange to the first report that can react to its measurements
SEARCH_PAUSE = 10  # quorums without a search after one that found nothing, unless the exchange time changes
CATCH_UP = RECENT_LINES  # lines of the log that a new designer reads; they must reach back to the last retry


class Rerouter:
    """Decides which trees a site proposes for the next quorum."""

    def __init__(self, site: str, schedules: QuorumSchedules) -> None:
        self._site = site
        self._schedules = schedules
        self._rates = LinkRates()
        self._quorums_read = 0
        self._quorums: deque[Quorum] = deque(maxlen=CONFIRMATIONS + 1)  # the latest
        self._paused_until = 0  # the number of a quorum
        self._paused_seconds = 0.0  # the predicted exchange time when the pause began

    def propose(self, history: Sequence[str]) -> Routes | None:
        """Return the trees to propose in this site's next report, given the lines of the run's log.

        Return None if the default trees should be used, or if another site is responsible for proposing.
        """
        if not history:
            return None
        last = quorum_of(history[-1])
        if len(last.members) < 3 or min(last.members) != self._site:
            return None
        number = last.leader.quorums + 1
        unread = min(number - self._quorums_read, CATCH_UP, len(history))
        for line in history[len(history) - unread :]:
            self._quorums.append(quorum_of(line))
            self._rates.add(self._quorums[-1].reports)
        self._quorums_read = number
        routes = self._routes_in_force(last)
        if not self._rates.measured:
            return routes
        options = _Options(self._schedules, self._rates, last, number, self._exchange_seconds(1))
        if routes is None:
            return self._improve(options, options.default)
        return self._review(options, routes)

    def _routes_in_force(self, last: Quorum) -> Routes | None:
        sites = tuple(sorted(last.members))
        relayed = relayed_pairs(last.members.values())
        if last.routes is None or not self._schedules.can_follow(last.routes, sites, relayed):
            return None
        return last.routes.model_copy(update={"news": ""})

    def _exchange_seconds(self, exchanges: int) -> float | None:
        """Return the shortest of the last few exchanges; None unless they were all between the present members."""
        quorums = list(self._quorums)[-exchanges - 1 :]
        if len(quorums) <= exchanges:
            return None
        if not all(quorum.steps and quorum.current.keys() == quorums[-1].members.keys() for quorum in quorums):
            return None
        return min(max(report.exchange_seconds for report in quorum.current.values()) for quorum in quorums[1:])

    def _review(self, options: _Options, routes: Routes) -> Routes:
        """Keep, replace or drop the trees that are in force."""
        if options.number == routes.since + CONFIRMATIONS - 1 + REPORT_LAG and self._have_failed(routes):
            self._pause(options.number + RETRY_AFTER[1], options.seconds(options.default, CONFIRMATIONS))
            return Routes(sites=routes.sites, news="restored the default trees, because the adapted ones were slower")
        if options.number < routes.retry:
            return self._replace(options, routes)
        if options.number < routes.retry + REPORT_LAG:
            return routes
        # The retry has measured the default trees once. That suffices, because the link was slow before.
        renewed = options.faster_than(options.seconds(options.default, transfers=1))
        if renewed is None:
            return Routes(sites=routes.sites, news="restored the default trees, which are fast enough again")
        return renewed.model_copy(update={"news": ""})

    def _replace(self, options: _Options, routes: Routes) -> Routes:
        """Return better trees than the adapted ones that are in force, or else those."""
        better = self._improve(options, routes_as_trees(routes))
        if better is None:
            return routes
        # Trees that fail are replaced by the default trees, so they have failed only if they are slower than those too.
        known = [seconds for seconds in (routes.seconds_before, better.seconds_before) if seconds is not None]
        return better.model_copy(update={"seconds_before": max(known, default=None)})

    def _have_failed(self, routes: Routes) -> bool:
        """Return whether new trees are slower than the old ones were, as unknown latencies or slow CPUs can cause."""
        seconds = self._exchange_seconds(CONFIRMATIONS)
        if seconds is None or routes.seconds_before is None:
            return False
        return _is_clearly_faster(routes.seconds_before, than=seconds)

    def _improve(self, options: _Options, trees: Sequence[Tree]) -> Routes | None:
        seconds = options.seconds(trees, CONFIRMATIONS)
        is_unchanged = self._paused_seconds / LEAST_SPEEDUP < seconds < self._paused_seconds * LEAST_SPEEDUP
        if is_unchanged and options.number < self._paused_until:
            return None
        routes = options.faster_than(seconds)
        if routes is None:
            self._pause(options.number + SEARCH_PAUSE, seconds)  # all sites wait while the solver runs
        return routes

    def _pause(self, until: int, seconds: float) -> None:
        """Search no new trees before a quorum, as long as the predicted exchange time stays near `seconds`."""
        self._paused_until = until
        self._paused_seconds = seconds


def _is_clearly_faster(seconds: float, *, than: float) -> bool:
    return than >= max(LEAST_SPEEDUP * seconds, seconds + LEAST_GAIN)


class _Options:
    """Predicts exchange times and designs trees for the members of a quorum, at the measured rates.

    Parameters
    ----------
    number : int
        The number of the next quorum.
    last_exchange : float or None
        The measured seconds of the last exchange, if they are known.
    """

    def __init__(
        self, schedules: QuorumSchedules, rates: LinkRates, last: Quorum, number: int, last_exchange: float | None
    ) -> None:
        sites = tuple(sorted(last.members))
        relayed = relayed_pairs(last.members.values())
        self.default = schedules.trees(sites, relayed)
        self._network = schedules.network(sites, relayed)
        self._has_file = schedules.knows_links(sites)
        self._schedules = schedules
        self._rates = rates
        self._sites = sites
        self._last_exchange = last_exchange
        self.number = number

    def seconds(self, trees: Sequence[Tree], transfers: int) -> float:
        """Predict the exchange time of trees if each link is as fast as the best of its last few transfers."""

        def rate(source: int, target: int) -> float:
            return self._rates.at_most((self._sites[source], self._sites[target]), transfers)

        return self._schedules.seconds(trees, with_links(self._network, self._network.linked, rate))

    def faster_than(self, seconds: float) -> Routes | None:
        """Design trees, and return them if they are clearly faster than `seconds`."""
        if seconds < LEAST_GAIN:
            return None
        network = self._cautious_network()
        trees = pack_trees(network, self._schedules.message_bytes).trees
        predicted = self._schedules.seconds(trees, network)
        if not _is_clearly_faster(predicted, than=seconds):
            return None
        retry_loss = self._schedules.seconds(self.default, network) / predicted - 1  # in exchanges
        soonest, latest = RETRY_AFTER
        return Routes(
            sites=list(self._sites),
            trees=[(str(tree.share), list(tree.parents)) for tree in trees],
            since=self.number,
            seconds_before=self._last_exchange,
            retry=self.number + min(max(round(retry_loss / RETRY_COST), soonest), latest),
            news=f"adapted the trees to the measured rates, for a predicted speedup of {seconds / predicted:.1f}",
        )

    def _cautious_network(self) -> Network:
        def rate(source: int, target: int) -> float | None:
            pair = (self._sites[source], self._sites[target])
            return self._rates.likely(pair) or (None if self._has_file else self._rates.guessed(pair))

        return with_links(self._network, self._network.linked, rate)
