"""Plan the next round of a split batch from the machines' statuses. All machines, and a replay, get the same plan."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from math import ceil, dist, inf
from typing import NamedTuple

from topokit.network.shares import divide
from topokit.network.strategies import (
    ALONE,
    COMPRESSED,
    EXACT,
    FORESIGHT,
    HIDEABLE,
    LOCAL,
    WORTHWHILE,
    ExchangeSeconds,
    Strategy,
    choose_strategy,
    overlap_seconds,
    step_seconds,
)
from topokit_trainer.mixer.split import messages
from topokit_trainer.mixer.split.status import Link, Plan, Status

ROUND_STEPS = 15  # the usual length of a round
LONGEST_ROUND = 30.0  # seconds; a site that joins, or that has no samples, waits for the end of the round
FEWEST_EXCHANGES = 3  # to measure them; a round's first may wait for a machine that is still loading its state
MEETING_SHARE = 0.002  # rounds get longer if the meetings between them would take more of the time
RETRY_SHARE = 0.005  # the fraction of the time that is spent on trying machines without samples again
STEADY = 1.03  # the shares change only if that makes a step this many times as fast
STATE_SIZE = 3  # the model and Adam's two moments, relative to a gradient
OUTER_STEP = 3  # its seconds relative to those of compression, as measured on a CPU
MOST_FAILURES = 3
CRAWL = 1e-9  # samples per second; stands for a speed that is unknown
LOST = "their messages keep getting lost"


class Rules(NamedTuple):
    """What the machines of a run can do.

    Attributes
    ----------
    compressor, ratio : str, float
        The compressor of the ways that are not exact, and the size of its messages relative to exact ones.
    skips_steps : bool
        Whether a machine's loop can skip steps, as that of a site does.
    may_leave : bool
        Whether some machines can exchange without the others.
    overlaps : bool
        Whether exact gradients travel during the backward pass.
    """

    compressor: str
    ratio: float
    skips_steps: bool = True
    may_leave: bool = True
    overlaps: bool = False


def next_plan(
    last: Plan, statuses: Mapping[str, Status], rules: Rules, *, waits: bool = False, closing: bool = False
) -> Plan:
    """Return the plan that follows the round of `last`.

    Parameters
    ----------
    statuses : mapping
        The status of each machine, in an order that is the same on all machines.
    waits : bool
        Whether the machines must meet again before their next step, for example because a site is joining.
    closing : bool
        Whether all machines need the model now.
    """
    return _Planner(last, statuses, rules).plan(waits=waits, closing=closing)


class _Planner:
    def __init__(self, last: Plan, statuses: Mapping[str, Status], rules: Rules) -> None:
        self._last = last
        self._statuses = statuses
        self._rules = rules
        self._step = max(status.step for status in statuses.values())
        self._total = max(status.last_step for status in statuses.values()) or inf
        self._left = self._total - self._step
        self._paces = {name: status.pace for name, status in statuses.items() if status.pace is not None}
        self._needs_samples = any(status.needs_samples for status in statuses.values())
        # The other machines have also waited for the last one to arrive.
        self._measured = min((own.exchange for own in statuses.values() if own.exchange is not None), default=None)

    def plan(self, *, waits: bool, closing: bool) -> Plan:
        plan = self._with_link(self._after_round())
        if not waits and self._left > 0:
            plan = self._with_steps(plan)
        needed = plan.behind if closing or self._left <= 0 or plan.way == LOCAL else []
        return _with_takers(plan, [*needed, *(plan.counts if plan.steps else ())])

    # What the last round has shown

    def _after_round(self) -> Plan:
        """Return a plan without steps, with the machines that lack the state of the donor."""
        last = self._last
        statuses = self._statuses
        holders = [name for name, status in statuses.items() if status.step == self._step]
        donor = max(holders, key=lambda name: last.counts.get(name, -1))
        own = statuses[donor]
        drifted = [name for name in holders if dist(statuses[name].sums, own.sums) > own.tolerance]
        behind = [name for name in statuses if name not in holders]
        has_failed = any(status.has_lost for status in statuses.values()) and set(last.linked) <= set(statuses)
        failures = last.failures + has_failed if self._step == last.first else 0
        empty = replace(last, first=self._step, steps=0, probes=False, news="", failures=failures)
        is_exact = last.is_exact and not drifted
        return replace(empty, donor=donor, takers=drifted, drifted=drifted, behind=behind, is_exact=is_exact)

    def _with_link(self, plan: Plan) -> Plan:
        """Update the seconds of an exchange, from a probe or from the round's exchanges."""
        last = self._last
        statuses = self._statuses.values()
        if last.probes:
            links = [status.link for status in statuses if status.link is not None]
            if len(links) < len(statuses):
                return replace(plan, linked=[])
            link = Link(*map(max, zip(*links, strict=True)))
            return replace(plan, latency=link.latency, transfer=link.transfer, codec=link.codec)
        measured = self._measured
        if measured is None:
            return plan
        latency = min(last.latency, measured)
        if last.compressor is None:
            visible = measured - latency  # the backward pass may have hidden the rest of the transfer
            return replace(plan, latency=latency, transfer=min(max(last.transfer, visible), visible + self._overlap()))
        return replace(plan, latency=latency, codec=max(measured - latency - last.transfer * self._rules.ratio, 0.0))

    def _overlap(self) -> float:
        """Return the seconds of a transfer that the backward pass can hide."""
        paces = [pace for pace in self._paces.values() if pace.speed]
        return overlap_seconds(paces) if self._rules.overlaps and paces else 0.0

    def _exact_seconds(self, plan: Plan) -> float:
        """Return the seconds that an exact exchange adds to a step."""
        if self._rules.overlaps and self._measured is not None and self._last.compressor is None:
            return self._measured
        return plan.latency + plan.transfer - min(self._overlap(), HIDEABLE * plan.transfer)

    # The next round

    def _with_steps(self, plan: Plan) -> Plan:
        names = list(self._statuses)
        reason = next(filter(None, (status.needs_local for status in self._statuses.values())), "")
        if reason or plan.failures >= MOST_FAILURES:
            news = messages.forced_local(reason or LOST) if len(names) > 1 else ""
            return replace(plan, way=LOCAL, compressor=None, is_exact=False, drifted=[], news=news)
        if len(names) > 1 and plan.linked != names:
            return self._probing(plan)
        if len(self._paces) < len(names):
            return plan
        if len(names) == 1:
            return self._lone(plan, names[0])
        unsure = [name for name, status in self._statuses.items() if not status.is_sure]
        if unsure:
            is_slow = self._exact_seconds(plan) > WORTHWHILE
            return self._trial(plan, unsure, compresses=is_slow)
        if overdue := self._overdue(plan):
            return self._trial(plan, overdue, compresses=plan.way == COMPRESSED)
        return self._chosen(plan)

    def _probing(self, plan: Plan) -> Plan:
        """Return a round that measures the link. Loading a compressor takes a second, which a lone machine can save."""
        paces = [pace for pace in self._paces.values() if pace.speed]
        is_known = len(paces) == len(self._statuses) and not self._needs_samples
        has_one_worker = is_known and paces[0].batch in divide(paces[0].batch, 1, paces)
        plan = replace(plan, way=EXACT, probes=True, linked=list(self._statuses), measured_since=self._step, told="")
        return replace(plan, compressor=None if has_one_worker else self._rules.compressor)

    def _lone(self, plan: Plan, name: str) -> Plan:
        pace = self._paces[name]
        steps = self._round_steps(pace.seconds(pace.batch) if pace.speed else 0.0, 0.0)
        return self._started(replace(plan, way=ALONE, linked=[], told=""), {name: pace.batch}, steps, None)

    def _trial(self, plan: Plan, tried: list[str], *, compresses: bool) -> Plan:
        """Return one step in which the `tried` machines have samples, so that they are timed."""
        paces = {name: pace for name, pace in self._paces.items() if name in tried or name in plan.counts}
        if not any(pace.speed for pace in paces.values()):
            paces = {name: pace._replace(speed=pace.ranks) for name, pace in paces.items()}
        elif len(tried) == len(self._paces):
            # Unequal shares show the fixed cost of a pass, without which one machine alone would seem too slow.
            best = max(paces, key=lambda name: paces[name].speed)
            paces[best] = paces[best].faster(2)
        own = [pace._replace(speed=pace.speed or CRAWL) for pace in paces.values()]
        counts = dict(zip(paces, divide(own[0].batch, 1, own, all_steps=True), strict=True))
        return self._started(plan, counts, 1, self._rules.compressor if compresses else None)

    def _overdue(self, plan: Plan) -> list[str]:
        """Return the machines that have been without samples for so long that another try costs next to nothing."""
        working = [self._paces[name].seconds(count) for name, count in plan.counts.items() if name in self._paces]
        overdue = []
        for name, pace in self._paces.items():
            pause = self._step - plan.last_work.get(name, self._step)
            delay = pace.seconds(pace.least * pace.ranks) + plan.latency + plan.transfer * (1 + STATE_SIZE)
            is_cheap = delay <= RETRY_SHARE * pause * max(working, default=0.0)
            if not plan.counts.get(name) and pause >= ROUND_STEPS and is_cheap:
                overdue.append(name)
        return overdue

    def _chosen(self, plan: Plan) -> Plan:
        names = list(self._paces)
        exchanges = self._exchanges(plan)
        way, is_settled = self._way(plan, exchanges)
        counts = {names[k]: count for k, count in way.counts.items()}
        if self._needs_confirmation(plan, way):
            steps = int(min(ROUND_STEPS, self._left))
            return self._started(replace(plan, doubts=True), plan.counts, steps, plan.compressor)
        plan = replace(plan, doubts=False)
        compressor = self._rules.compressor if way.name in (COMPRESSED, LOCAL) else None
        if way.name == LOCAL:
            plan = replace(plan, counts=counts, compressor=compressor, every=way.every, is_exact=False)
        else:
            refresh = plan.latency + STATE_SIZE * plan.transfer if len(counts) < len(names) else 0.0
            steps = self._round_steps(way.seconds, refresh)
            plan = self._started(plan, self._steady(plan, counts, way), steps, compressor)
            if 2 * refresh <= steps * way.seconds:  # they download while the others train, and can then take over
                plan = _with_takers(plan, plan.behind)
        plan = replace(plan, way=way.name)
        told = repr((way.name, list(plan.counts)))
        if told == plan.told or not is_settled:
            return plan
        return replace(plan, told=told, news=messages.choice(plan, way, exchanges, self._paces))

    def _needs_confirmation(self, plan: Plan, way: Strategy) -> bool:
        """Return whether a run that has settled would change for good because of one round, which may have stalled."""
        loses_exactness = way.name in (COMPRESSED, LOCAL) and way.name != plan.way
        loses_ranks = len(way.counts) < len(self._paces) and not self._rules.skips_steps
        has_settled = bool(plan.told) and self._last.steps >= ROUND_STEPS
        return (loses_exactness or loses_ranks) and has_settled and not plan.doubts

    def _exchanges(self, plan: Plan) -> ExchangeSeconds:
        compressed = plan.latency + plan.transfer * self._rules.ratio + plan.codec
        local = compressed + plan.latency + OUTER_STEP * plan.codec  # with a meeting and an outer step
        return ExchangeSeconds(self._exact_seconds(plan), compressed, local)

    def _way(self, plan: Plan, exchanges: ExchangeSeconds) -> tuple[Strategy, bool]:
        """Return the way for the next round, and whether the run will keep it if the measurements stay the same."""
        rules = self._rules
        if plan.way == COMPRESSED:  # returning would not make the result exact again
            exchanges = exchanges._replace(exact=inf)
        may_leave = rules.may_leave and (rules.skips_steps or not self._needs_samples)
        paces = list(self._paces.values())
        choose = partial(
            choose_strategy, paces, exchanges, self._total, needs_samples=self._needs_samples, may_leave=may_leave
        )
        has_remedy = plan.way != EXACT or bool(plan.told and set(self._paces) - set(plan.counts))
        if has_remedy:
            return choose(horizon=inf), True
        lasting = choose(horizon=self._left)
        cautious = choose(horizon=min(self._left, FORESIGHT * (self._step - plan.measured_since + 1)))
        # Leaving out sites without samples needs no caution: it keeps the result, and they can return.
        working = {k: count for k, count in cautious.counts.items() if count}
        if rules.skips_steps and lasting.name in (EXACT, ALONE) and lasting.counts == working:
            return lasting, True
        return cautious, cautious == lasting

    def _steady(self, plan: Plan, counts: dict[str, int], way: Strategy) -> dict[str, int]:
        """Return the last round's shares if the new `counts` are hardly better, so that noise does not move them."""
        is_one_for_another = len(plan.counts) == len(counts) == 1 and set(plan.counts) <= set(self._paces)
        if list(plan.counts) != list(counts) and not is_one_for_another:
            return counts
        seconds = step_seconds([self._paces[name] for name in plan.counts], list(plan.counts.values()))
        return plan.counts if seconds <= STEADY * way.compute else counts

    def _round_steps(self, seconds: float, refresh: float) -> int:
        """Return the length of a round whose steps take `seconds`. Rounds begin short, while little is known."""
        longest = min(max(2 * self._last.steps, 1), self._left)
        if not seconds:
            return int(min(longest, ROUND_STEPS))
        meeting = min(status.planning for status in self._statuses.values())
        steps = max(ROUND_STEPS, 2 * refresh / seconds)
        if self._total / ROUND_STEPS * meeting > WORTHWHILE:  # the rounds of a short run do not depend on timing
            steps = max(steps, meeting / (MEETING_SHARE * seconds))
        fewest = FEWEST_EXCHANGES if self._rules.overlaps else 1  # only a measurement shows how much is hidden
        return int(min(longest, max(ceil(min(steps, LONGEST_ROUND / seconds)), fewest)))

    def _started(self, plan: Plan, counts: dict[str, int], steps: int, compressor: str | None) -> Plan:
        last_work = {
            name: self._step if counts.get(name) else plan.last_work.get(name, self._step) for name in self._statuses
        }
        is_exact = plan.is_exact and compressor is None
        return replace(plan, counts=counts, steps=steps, compressor=compressor, is_exact=is_exact, last_work=last_work)


def _with_takers(plan: Plan, names: list[str]) -> Plan:
    """Let those of the machines that are behind copy the donor's state."""
    takers = [name for name in plan.behind if name in names]
    return replace(plan, takers=[*plan.takers, *takers], behind=[name for name in plan.behind if name not in takers])
