"""Recommend a topology: rank every family that exists for a number of nodes by the cost of reaching consensus.

A node sends its messages one after the other, so the busiest node determines the cost. The score is the number of
model-sized messages that the busiest node sends to reduce the consensus error 1000-fold in the worst case. For random
schedules, it is the expected number of messages in the rounds that reduce the expected squared error by a factor of
1000^2. If a network is given, topologies are ranked by time: the number of rounds times the predicted seconds per
round. The caller can also choose explicitly between rounds, messages and seconds.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, fields, replace
from functools import partial
from html import escape
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, get_args

from topokit.convergence.averaging import worst_case_rounds
from topokit.convergence.messages import busiest_messages, expected_rounds
from topokit.designer import design  # which fills the registry
from topokit.errors import ConvergenceError, GraphError, InputError, LinkError, count
from topokit.learned.schedules import sequence_schedule
from topokit.learned.sequences.sequences import learn_sequence
from topokit.network import Network, round_seconds
from topokit.network.allreduce import linked_allreduce_seconds
from topokit.registry import TOPOLOGIES, Topology
from topokit.schedule import Schedule
from topokit.sizes import RANKED_PERIOD, RANKING
from topokit.tables import to_html
from topokit.topologies.tree_packing import TREE_PACKING

__all__ = ["Candidate", "Fewest", "Recommendation", "recommend"]

Fewest = Literal["rounds", "messages", "seconds"]

LEARNED = "learned-sequence"
FACTOR = 1000
MAX_PEERS = 4
MAX_PERIOD = 200  # topologies with a longer period, in rounds, are not ranked
DRAWN = 20  # number of rounds that are sampled to measure a random schedule
SEARCHED = 10  # sequences are searched only up to this many nodes, where a search takes about a second
STEPS = 50  # number of moves in each chain of that sequence search
SHOWN = 8  # number of candidates that a notebook displays
MAX_COMPLETE = 300  # above this many nodes, the complete graph is not built, because all its metrics are known
MAX_KEPT = 1000  # above this many nodes, a ranking keeps only the schedule of its best candidate in memory


@dataclass(frozen=True)
class Candidate:
    """One topology in a ranking, with its metrics.

    Attributes
    ----------
    name, parameters
        Name and parameters of the topology, including its seed. The parameters of ``"learned-sequence"`` are options of
        `topokit design --learn`.
    ranked, why
        Whether the topology fits the limits and was measured, and a short explanation of its result.
    schedule, period, exact, contraction, symmetric
        The schedule, if it was built, and its `topokit.Claims`. Above 1,000 nodes, only the best candidate keeps its
        schedule in memory; the other schedules are rebuilt on first access.
    max_degree : int or None
        Maximum in-degree and out-degree in a round.
    rounds, score, seconds
        The cost of reducing the consensus error 1000-fold (in the worst case, or in expectation for random schedules):
        the number of rounds, which is the period if averaging is exact; the messages that the busiest node sends; and
        the predicted seconds, if a network was given.
    """

    name: str
    parameters: Mapping[str, Any]
    ranked: bool
    why: str
    schedule: Schedule | None = field(default=None, repr=False)
    period: int | None = None
    max_degree: int | None = None
    rounds: int | None = None
    score: float | None = None
    seconds: float | None = None
    exact: bool | None = None
    contraction: float | None = None
    symmetric: bool | None = None

    def _release_schedule(self) -> None:
        """Free the memory of the schedule; `__getattribute__` builds it again on demand."""
        kept = vars(self)["schedule"]
        # Searched sequences and packed trees cannot be designed from a name and parameters alone.
        if isinstance(kept, Schedule) and self.name not in (LEARNED, TREE_PACKING):
            vars(self)["schedule"] = partial(design, self.name, kept.nodes, **self.parameters)

    if not TYPE_CHECKING:  # if type checkers saw `__getattribute__`, they would accept any attribute name

        def __getattribute__(self, name: str) -> Any:
            if name == "schedule" and isinstance(build := vars(self)[name], partial):
                vars(self)[name] = build()
            return super().__getattribute__(name)

    @property
    def label(self) -> str:
        """The name with the parameters that were chosen, for instance ``random-regular degree=4 seed=0``."""
        return " ".join([self.name, *(f"{name}={value}" for name, value in self.parameters.items())])

    def to_dict(self) -> dict[str, Any]:
        """Return all attributes except the schedule as a JSON-serializable dict."""
        found = {part.name: getattr(self, part.name) for part in fields(self) if part.name != "schedule"}
        return found | {"parameters": dict(self.parameters)}


@dataclass(frozen=True)
class Recommendation:
    """A ranking of topologies, best first. Topologies that do not fit the limits come last.

    Attributes
    ----------
    all_reduce : float or None
        Predicted seconds of a ring all-reduce of the same vector, if a network was given.
    fewest : {"rounds", "messages", "seconds"}
        The metric that the topologies are ranked by.
    """

    nodes: int
    candidates: tuple[Candidate, ...]
    all_reduce: float | None = None
    fewest: Fewest = "messages"

    @property
    def best(self) -> Candidate | None:
        """The best candidate, or None if no topology fits the limits."""
        return next((c for c in self.candidates if c.ranked), None)

    def sentence(self) -> str:
        """Return one sentence that names the best topology and its cost.

        Examples
        --------
        >>> print(recommend(24).sentence())
        base-3 reduces the consensus error 1000-fold with the fewest messages: at most 5 per node
        """
        best = self.best
        if best is None:
            return f"no topology fits: {self._way_out()}"
        amount = _amount(best, self.fewest)
        # All-to-all exchanges are ranked last even if they are cheaper.
        beaten = any(_amount(other, self.fewest) < amount for other in self.candidates if other.ranked)
        aside = " (excluding all-to-all)" if beaten else ""
        cost = {
            "rounds": f"in the fewest rounds{aside}: {best.rounds}",
            "messages": f"with the fewest messages{aside}: at most {amount:.4g} per node",
            "seconds": f"in the least time{aside}: {amount:.4g} s",
        }
        text = f"{best.label} reduces the consensus error {FACTOR}-fold {cost[self.fewest]}"
        if best.period is None:
            text += " in expectation"
        if self.all_reduce is None:
            return text
        per_round = (best.seconds or 0) / (best.rounds or 1)
        return f"{text} (one round: {per_round:.4g} s; ring all-reduce: {self.all_reduce:.4g} s)"

    def __str__(self) -> str:
        return self.sentence()

    def table(self) -> tuple[list[str], list[list[Any]]]:
        """Return the column headings and one row per candidate. Each row begins with the rank, or with ``"out"``."""
        columns = {"topology": "label", "peers per round": "max_degree", "rounds": "rounds", "messages": "score"}
        columns |= {"seconds": "seconds"} if any(c.seconds is not None for c in self.candidates) else {}
        columns |= {"symmetric": "symmetric", "why": "why"}
        return ["", *columns], [
            [place if c.ranked else "out", *(getattr(c, name) for name in columns.values())]
            for place, c in enumerate(self.candidates, start=1)
        ]

    def _repr_html_(self) -> str:
        headings, rows = self.table()
        return f"<p>{escape(self.sentence())}</p>{to_html(headings, rows[:SHOWN])}"

    def _way_out(self) -> str:
        unlinked = [c for c in self.candidates if c.score is not None]  # unranked only because a link is missing
        if unlinked:
            return (
                f"every topology needs links that the network does not have ({unlinked[0].name}: "
                f"{unlinked[0].why}); each row of a links file describes one direction only; `topokit design "
                "--learn` uses only links that exist in both directions"
            )
        degrees = [(c.max_degree, c.name) for c in self.candidates if c.max_degree is not None]
        if not degrees:
            return "; ".join(f"{c.name} {c.why}" for c in self.candidates)
        degree, name = min(degrees, key=lambda pair: pair[0])
        return f"the smallest degree of any topology for {count(self.nodes, 'node')} is {degree} ({name})"


def recommend(
    nodes: int,
    *,
    max_degree: int | None = None,
    undirected: bool = False,
    network: Network | None = None,
    message_bytes: str | float | None = None,
    seed: int = 0,
    fewest: Fewest | None = None,
    trees: bool = True,
) -> Recommendation:
    """Rank every topology that exists for a number of nodes (at least 2) and fits the limits.

    Parameters
    ----------
    max_degree : int, optional
        Maximum number of messages that a node may send, and receive, per round.
    undirected : bool, default False
        If True, only topologies whose mixing matrices are all symmetric are ranked.
    network, message_bytes : optional
        The network on which to predict seconds, and the size of the model: a string such as "100MB", or bytes.
    seed : int, default 0
        Seed for the random topologies and for the search.
    fewest : {"rounds", "messages", "seconds"}, optional
        The metric to rank by. Default: seconds if a network is given, otherwise messages.
    trees : bool, default True
        Whether a ranking by seconds includes ``tree-packing``, designed for the network. If False, only gossip
        topologies are ranked.

    Returns
    -------
    Recommendation
        The candidates, best first. Ties are broken by fewer rounds, then fewer messages, exact averaging, symmetric
        matrices, and the shorter period. Up to 10 nodes, the result of a short search for sequences is included. The
        complete graph of more than three nodes comes last, because an all-reduce computes the same mean with 2(n-1)/n
        messages per node instead of n-1.

    Examples
    --------
    >>> recommend(16).best.name
    'one-peer-hypercube'
    >>> recommend(12, max_degree=2, undirected=True).best.label
    'base-3'
    >>> recommend(20, fewest="rounds", max_degree=1).best.label
    'euclid'
    """
    if nodes < 2:
        raise InputError(f"a topology needs at least 2 nodes, got {nodes}")
    if max_degree is not None and max_degree < 1:
        raise InputError(
            f"max_degree must be at least 1, got {max_degree}: a node that sends nothing cannot reach consensus"
        )
    if (network is None) != (message_bytes is None):
        raise InputError("predicting seconds requires both a network and a message size")
    by: Fewest = fewest or ("messages" if network is None else "seconds")
    if by not in get_args(Fewest):
        raise InputError(f"the argument 'fewest' is {by!r}; expected one of {', '.join(get_args(Fewest))}")
    if by == "seconds" and network is None:
        raise InputError("ranking by seconds requires a network: pass one, or rank by 'messages' or 'rounds'")
    RANKING.check(nodes)
    asked = _Request(nodes, max_degree, undirected, seed, by)
    families: list[Iterable[Candidate]] = [asked.of_family(entry) for entry in TOPOLOGIES.values() if entry.ranked]
    families.append(asked.searched())
    all_reduce = None
    if network is not None and message_bytes is not None:
        if trees and by == "seconds":
            families.append([asked.packed_trees(network, message_bytes)])
        families = [map(partial(_timed, network=network, message_bytes=message_bytes), family) for family in families]
        all_reduce = linked_allreduce_seconds(network, message_bytes)
    return Recommendation(nodes, _best_of_each(families, asked), all_reduce, by)


def _best_of_each(families: Iterable[Iterable[Candidate]], asked: _Request) -> tuple[Candidate, ...]:
    """Rank the best candidate of each family. Candidates are built one at a time, to save memory."""
    candidates: list[Candidate] = []
    for family in families:
        best = min(family, key=asked.place, default=None)
        if best is None:
            continue
        candidates.append(best)
        candidates.sort(key=asked.place)
        if asked.nodes > MAX_KEPT:
            for candidate in candidates[1:]:
                candidate._release_schedule()
    return tuple(candidates)


def _timed(candidate: Candidate, network: Network, message_bytes: str | float) -> Candidate:
    if candidate.schedule is None or candidate.rounds is None:
        return candidate
    try:
        cost = round_seconds(candidate.schedule, network, message_bytes)
    except LinkError as error:
        return replace(candidate, ranked=False, why=str(error)) if candidate.ranked else candidate
    return replace(candidate, seconds=candidate.rounds * cost.seconds)


def _amount(candidate: Candidate, fewest: Fewest) -> float:
    return {"rounds": candidate.rounds, "messages": candidate.score, "seconds": candidate.seconds}[fewest] or 0


class _Request(NamedTuple):
    """The arguments of `recommend`."""

    nodes: int
    max_degree: int | None
    undirected: bool
    seed: int
    fewest: Fewest

    def place(self, candidate: Candidate) -> tuple[object, ...]:
        """Return the sort key of a candidate in the ranking; smaller is better."""
        return (
            not candidate.ranked,
            candidate.ranked and self.all_to_all(candidate),
            _amount(candidate, self.fewest),
            candidate.rounds or 0,
            candidate.score or 0,
            not candidate.exact,
            not candidate.symmetric,
            candidate.period or 0,
            # Remaining ties go to fewer parameters, then to a family made for special sizes, then to a named topology.
            len(candidate.parameters),
            candidate.name not in TOPOLOGIES or TOPOLOGIES[candidate.name].sizes == "any",
            candidate.name not in TOPOLOGIES,
        )

    def all_to_all(self, candidate: Candidate) -> bool:
        """Return whether every node sends to all others in a single round."""
        if candidate.name == TREE_PACKING:
            return False  # tree packing sends only shares of the vector, as an all-reduce does
        return candidate.max_degree == self.nodes - 1 > 2 and candidate.rounds == 1

    def of_family(self, entry: Topology) -> Iterator[Candidate]:
        """Yield the candidates of one topology family, one for each number of peers that is worth trying.

        If the family has a ``degree`` parameter, the largest feasible degree up to its default is used.
        """
        parameters: dict[str, Any] = {"seed": self.seed} if "seed" in entry.parameters else {}
        if "degree" in entry.parameters:
            usual = int(entry.parameters["degree"])
            fitting = range(min(usual, self.max_degree or usual), 1, -1)
            exist = (degree for degree in fitting if entry.obstacle(self.nodes, degree=degree) is None)
            parameters["degree"] = next(exist, usual)
        if "peers" not in entry.parameters:
            yield self.candidate(entry, parameters)
            return
        least = int(entry.parameters["peers"])
        most = max(least, min(MAX_PEERS, self.max_degree or MAX_PEERS))
        tried = {*range(least, most + 1), *(self.shortest(entry, least) if self.fewest == "rounds" else ())}
        for peers in sorted(tried):
            yield self.candidate(entry, {**parameters, "peers": peers})

    def shortest(self, entry: Topology, least: int) -> list[int]:
        """Return the numbers of peers to try when minimising rounds: the smallest for each achievable exact period.

        All-to-all exchanges are excluded.
        """
        found: dict[int, int] = {}  # maps each period to the fewest peers that achieve it
        for peers in range(least, min(self.nodes - 2, self.max_degree or self.nodes) + 1):
            if entry.obstacle(self.nodes, peers=peers) is None and entry.promise is not None:
                promise = entry.promise(self.nodes, peers=peers)
                if promise.exact and promise.period is not None:
                    found.setdefault(promise.period, peers)
        return list(found.values())

    def searched(self) -> list[Candidate]:
        """Return candidates from a short search for exact sequences; only for small numbers of nodes.

        `topokit design --learn` reproduces them.
        """
        found = []
        for degree in range(1, min(MAX_PEERS, self.max_degree or MAX_PEERS) + 1 if self.nodes <= SEARCHED else 1):
            short = learn_sequence(self.nodes, degree=degree, seed=self.seed, steps=STEPS)
            if short.method == "search" and short.exact:
                parameters = {"period": short.period, "max_degree": degree, "seed": self.seed}
                again = learn_sequence(self.nodes, degree=degree, seed=self.seed, period=short.period)
                found.append(self.judged(_measured(LEARNED, parameters, sequence_schedule(again))))
        return found

    def packed_trees(self, network: Network, message_bytes: str | float) -> Candidate:
        """Return the candidate of trees designed for the network.

        It is not ranked if the network is too large, or is not connected by links in both directions.
        """
        try:
            schedule = design(TREE_PACKING, self.nodes, network=network, message_bytes=message_bytes)
        except (GraphError, LinkError) as error:
            return Candidate(TREE_PACKING, {}, False, str(error))
        return self.judged(_measured(TREE_PACKING, {}, schedule))

    def candidate(self, entry: Topology, parameters: dict[str, Any]) -> Candidate:
        """Build and evaluate one topology. It is not ranked if it does not exist or would take too long to evaluate."""
        name = entry.label(parameters)
        fixed = () if entry.numbered is None else (entry.numbered.parameter,)
        shown = {key: value for key, value in parameters.items() if key not in fixed}
        if (obstacle := entry.obstacle(self.nodes, **parameters)) is not None:
            near = " or ".join(map(str, entry.nearest(self.nodes, **parameters)))
            return Candidate(name, shown, False, f"{obstacle}: use {near} nodes" if near else obstacle)
        promise = None if entry.promise is None else entry.promise(self.nodes, **parameters)
        if promise is not None and promise.period is not None and promise.period > MAX_PERIOD:
            return Candidate(name, shown, False, f"its period of {promise.period} rounds is too long")
        if entry.name == "complete" and self.nodes > MAX_COMPLETE:
            most = self.nodes - 1  # the metrics are known without building the n(n - 1) messages
            known = Candidate(name, shown, True, "", period=1, max_degree=most, rounds=1, score=most)
            return self.judged(replace(known, exact=True, contraction=0.0, symmetric=True))
        try:
            if promise is not None:
                RANKED_PERIOD.check(promise.nonzeros(self.nodes))
            return self.judged(_measured(name, shown, design(name, self.nodes, **shown)))
        except (GraphError, ConvergenceError) as error:
            return Candidate(name, shown, False, str(error))

    def judged(self, found: Candidate) -> Candidate:
        """Check a candidate against the user's limits, and return it with `ranked` and `why` set accordingly."""
        schedule, most, against = found.schedule, found.max_degree or 0, None
        if schedule is not None and (schedule.copies > 1 or schedule.mixing != "doubly-stochastic"):
            what = f"keeps {schedule.copies} copies of the model" if schedule.copies > 1 else f"is {schedule.mixing}"
            against = f"{what}, which plain D-SGD cannot use"
        elif self.max_degree is not None and most > self.max_degree:
            against = f"a node sends {count(most, 'message')} per round, more than the limit of {self.max_degree}"
        elif self.undirected and not found.symmetric:
            against = "it is directed, but an undirected topology was requested"
        elif found.rounds is None:
            known = found.period is not None or schedule is None or schedule.claims.expected_contraction is not None
            against = "does not converge for all initial values" if known else "its expected contraction is not known"
        if against is not None:
            return replace(found, ranked=False, why=against, score=None)
        return replace(found, why=self.why(found))

    def why(self, found: Candidate) -> str:
        """Describe how fast a candidate converges."""
        rounds, after = count(found.rounds or 0, "round"), count(found.period or 0, "round")
        if found.period is None:
            return f"random: reduces the error {FACTOR}-fold in {rounds}, in expectation"
        if self.all_to_all(found) and found.exact:
            share = 2 * (self.nodes - 1) / self.nodes
            return f"exact after 1 round, but an all-reduce needs only {share:.3g} messages per node"
        if found.schedule is not None and found.schedule.trees is not None:
            return f"exact after 1 round, along {count(len(found.schedule.trees), 'tree')} designed for this network"
        if found.exact:
            return f"exact after {after}"
        if found.contraction is None or found.contraction > 1 - 1e-9:
            return f"reduces the error {FACTOR}-fold in {rounds}"
        left = f"multiplies the error by at most {found.contraction:.4g}"
        if found.contraction > 0.9999:
            left = f"multiplies the error by at most 1 - {1 - found.contraction:.2g}"
        return f"each round {left}" if found.period == 1 else f"each period of {after} {left}"


def _measured(name: str, parameters: Mapping[str, Any], schedule: Schedule) -> Candidate:
    claims, rounds = schedule.claims, schedule.period
    if rounds is None:
        expected = claims.expected_contraction
        rounds = None if expected is None else expected_rounds(expected, FACTOR)
    elif not claims.exact_averaging:
        plain = schedule.copies == 1 and schedule.mixing == "doubly-stochastic"
        rounds = worst_case_rounds(schedule.rounds, FACTOR) if plain else None
    score = None if rounds is None else busiest_messages(schedule.rule, rounds)
    found = Candidate(name, parameters, True, "", schedule, schedule.period, most_peers(schedule), rounds, score)
    return replace(
        found, exact=claims.exact_averaging, contraction=claims.period_contraction, symmetric=claims.symmetric
    )


def most_peers(schedule: Schedule) -> int:
    """Return the maximum in-degree or out-degree in a round. Random schedules are measured on 20 rounds."""
    flows = [schedule.rule.traffic(t) for t in range(schedule.period or DRAWN)]
    return max(int(max(flow.in_degree.max(), flow.out_degree.max())) for flow in flows)
