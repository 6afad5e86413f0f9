"""Adapt the trees of the exact mean to the measured rates of the links.

One site, the first by name, designs the trees and puts them into its report. All sites, including joiners and a
replay, read the trees from that report, so no site depends on its own solver or its own clock.

The time of the current trees is predicted from the faster of each link's last two transfers, and the time of new trees
from conservative rates. The trees therefore change only if a link was slow twice in a row, and the predicted gain is
clear. New trees that still turn out slower are dropped. New trees may avoid the slow link entirely. To detect when that
link recovers, the sites periodically use the default trees for one round, which is called a retry.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from topokit.network import Network
from topokit.trees import Tree, pack_trees
from topokit_trainer.elastic.quorum.log import RECENT_LINES, quorum_of
from topokit_trainer.elastic.quorum.reports import Routes
from topokit_trainer.elastic.quorum.roles import Quorum
from topokit_trainer.elastic.routing.links import LinkRates, relayed_pairs, with_links
from topokit_trainer.elastic.routing.schedules import QuorumSchedules, trees_as_lists, trees_of_lists

CONFIRMATIONS = 2  # a link counts as slow after this many consecutive slow transfers
LEAST_SPEEDUP = 1.25
LEAST_GAIN = 0.25  # seconds per exchange
RETRY_COST = 0.1  # retries may increase the total time of exchanges by this fraction
RETRY_AFTER = (10, 200)  # the minimum and maximum number of quorums between retries
REPORT_LAG = 2  # quorums from an exchange to the first report that can react to its measurements
SEARCH_PAUSE = 10  # quorums to wait after an unsuccessful search for trees, unless the exchange time changes
CATCH_UP = RECENT_LINES  # lines of the log that a new designer reads; they must reach back to the last retry


class Rerouter:
    """Decides which trees a site proposes for the next quorum."""

    def __init__(self, site: str, schedules: QuorumSchedules) -> None:
        self._site = site
        self._schedules = schedules
        self._rates = LinkRates()
        self._quorums_read = 0
        self._quorums: deque[Quorum] = deque(maxlen=CONFIRMATIONS + 1)  # the most recent quorums
        self._paused_until = 0  # the number of the quorum at which searches for new trees resume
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
        """Return the duration of the fastest of the last `exchanges` exchanges, or None if the members have changed."""
        quorums = list(self._quorums)[-exchanges - 1 :]
        if len(quorums) <= exchanges:
            return None
        if not all(quorum.steps and quorum.current.keys() == quorums[-1].members.keys() for quorum in quorums):
            return None
        return min(max(report.exchange_seconds for report in quorum.current.values()) for quorum in quorums[1:])

    def _review(self, options: _Options, routes: Routes) -> Routes:
        """Decide whether to keep, replace or drop the adapted trees that are currently in use."""
        if options.number == routes.since + CONFIRMATIONS - 1 + REPORT_LAG and self._have_failed(routes):
            self._pause(options.number + RETRY_AFTER[1], options.seconds(options.default, CONFIRMATIONS))
            return Routes(sites=routes.sites, news="restored the default trees, because the adapted ones were slower")
        if options.number < routes.retry:
            return self._replace(options, routes)
        if options.number < routes.retry + REPORT_LAG:
            return routes
        # The retry has measured the default trees once. One measurement suffices, since the link was slow before.
        renewed = options.faster_than(options.seconds(options.default, transfers=1))
        if renewed is None:
            return Routes(sites=routes.sites, news="restored the default trees, which are fast enough again")
        return renewed.model_copy(update={"news": ""})

    def _replace(self, options: _Options, routes: Routes) -> Routes:
        """Return faster trees than the current adapted trees in `routes`, or `routes` itself if none are found."""
        better = self._improve(options, trees_of_lists(routes.trees))
        if better is None:
            return routes
        # The fallback is the default trees, so drop the new trees only if they are also slower than the default trees.
        known = [seconds for seconds in (routes.seconds_before, better.seconds_before) if seconds is not None]
        return better.model_copy(update={"seconds_before": max(known, default=None)})

    def _have_failed(self, routes: Routes) -> bool:
        """Return whether the new trees are slower than the previous trees, for example because of unknown latencies."""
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
        """Skip searches for new trees before quorum `until`, while the predicted exchange time stays near `seconds`."""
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
        """Design trees, and return them if their predicted exchange time is clearly below `seconds`."""
        if seconds < LEAST_GAIN:
            return None
        network = self._cautious_network()
        trees = pack_trees(network, self._schedules.message_bytes).trees
        predicted = self._schedules.seconds(trees, network)
        if not _is_clearly_faster(predicted, than=seconds):
            return None
        retry_loss = self._schedules.seconds(self.default, network) / predicted - 1  # as a multiple of one exchange
        soonest, latest = RETRY_AFTER
        return Routes(
            sites=list(self._sites),
            trees=trees_as_lists(trees),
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
