"""The rounds of another schedule in which links and nodes fail at random, and each link's own loss rate."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from numbers import Real
from typing import Any, ClassVar, NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from topokit.errors import InputError, ScheduleError
from topokit.kinds.draws import Words, check_seed
from topokit.kinds.edges import Pairwise
from topokit.kinds.kind import Kind, RoundEncoder, found_value, round_content
from topokit.kinds.teleport import Teleport
from topokit.kinds.trees import Trees
from topokit.matrix import FloatArray, IntArray, MixingMatrix
from topokit.matrix.traffic import MessageList, Traffic

# Failures have their own random words, so that they are independent of a base with the same seed.
FAILURE_RANDOM_STREAM = 1
EQUAL_RATE_TOLERANCE = 1e-9  # the two directions of a link may differ by rounding


class Failing(Kind):
    """Rounds of `base` in which each link and each node fails independently; see `topokit.with_failures`.

    Examples
    --------
    >>> from topokit.kinds import Cyclic
    >>> kind = Failing(Cyclic([np.full((2, 2), 0.5)]), 0.5, 0, seed=0)
    >>> sorted({float(kind.round(t).to_dense()[0, 0]) for t in range(10)})
    [0.5, 1.0]
    """

    name: ClassVar[str] = "failures"
    copies = 1

    def __init__(self, base: Kind, link_failures: float | LinkLosses, node_failures: float, seed: int) -> None:
        self.node_failures = check_failure_probability(node_failures, "node")
        reason = _why_failures_unsupported(base)
        if reason is not None:
            raise InputError(f"failures cannot be added to {reason}")
        self.link_failures = _validate_link_failures(link_failures, base)
        self.base = base
        self.nodes = base.nodes
        self.seed = check_seed(seed)
        self.mixing = base.mixing
        can_fail = bool(self.link_failures or node_failures)
        # The receiver adds a lost weight to its self weight. That preserves the column sums only in symmetric rounds.
        if base.mixing == "doubly-stochastic" and can_fail and base.violates("symmetric"):
            self.mixing = "row-stochastic"

    @property
    def without_failures(self) -> Kind:
        """The base."""
        return self.base

    def round(self, t: int) -> MixingMatrix:
        """Draw round t."""
        W = self.base.round(t)
        if self.mixing == "doubly-stochastic":
            self._require_symmetric(t, W)
        (entries, link, ends), rates = _links_with_rates(self, W)
        words = Words(self.seed, t, FAILURE_RANDOM_STREAM)
        is_node_down = words.happen(self.node_failures, self.nodes)
        is_link_down = words.happen(rates, len(ends))
        is_link_down |= is_node_down[ends].any(axis=1)
        arrived = entries[~is_link_down[link]]
        # Push-sum needs columns that sum to 1, so there the sender keeps the share that it could not deliver.
        credited_nodes = W.source if self.mixing == "column-stochastic" else W.target
        undelivered_weights = W.weight.copy()
        undelivered_weights[arrived] = 0
        all_nodes = np.arange(self.nodes)
        return MixingMatrix.from_entries(
            self.nodes,
            np.concatenate((W.target[arrived], all_nodes)),
            np.concatenate((W.source[arrived], all_nodes)),
            np.concatenate((W.weight[arrived], np.bincount(credited_nodes, undelivered_weights, self.nodes))),
        )

    def _require_symmetric(self, t: int, W: MixingMatrix) -> None:
        """Refuse a late round of a function in which failures would change the mean, unlike in its first rounds."""
        fault = self.base.find_late_asymmetry(t, W) if self.link_failures or self.node_failures else None
        if fault is not None:
            raise ScheduleError(f"{fault}; its first rounds are symmetric, so with failures, all rounds must be")

    def traffic(self, t: int) -> Traffic:
        """Count the peers and messages of round t. A lost message costs as much as one that arrives."""
        return self.base.traffic(t)

    def phases(self, t: int) -> list[MessageList]:
        """Return the messages of round t, including those that are lost."""
        return self.base.phases(t)

    def content(self, encode: RoundEncoder = round_content) -> dict[str, Any]:
        """Return the base, the probabilities and the seed as JSON values."""
        base = {"format": "topokit-schedule", "version": 1, "kind": self.base.name, "nodes": self.nodes}
        return {
            "base": base | self.base.content(encode),
            "link_failures": serialize_link_failures(self.link_failures),
            "node_failures": self.node_failures,
            "seed": self.seed,
        }

    def connections(self) -> Sequence[MixingMatrix] | None:
        """Return the connections of the base, because every link works at times."""
        return self.base.connections()


class RoundLinks(NamedTuple):
    """The undirected links that the messages of a round use."""

    entries: IntArray  # the indices of the matrix entries that are messages
    link: IntArray  # for each of these entries, its row in `ends`
    ends: IntArray  # the links as sorted pairs u < v, shape (m, 2)


def links_of_round(W: MixingMatrix) -> RoundLinks:
    """Find the messages of a round, and the link that each of them uses."""
    entries = np.flatnonzero((W.target != W.source) & (W.weight != 0))
    target, source = W.target[entries], W.source[entries]
    keys, link = np.unique(np.minimum(target, source) * W.nodes + np.maximum(target, source), return_inverse=True)
    return RoundLinks(entries, link, np.column_stack(np.divmod(keys, W.nodes)))


@lru_cache(maxsize=8)  # a period repeats its rounds, and finding their links takes longer than drawing the failures
def _links_with_rates(rule: Failing, W: MixingMatrix) -> tuple[RoundLinks, FloatArray]:
    links = links_of_round(W)
    return links, loss_rates(rule.link_failures, *links.ends.T)


def check_failure_probability(value: Any, what: str) -> float:
    """Validate and return the probability that a "link" or a "node" fails."""
    if isinstance(value, Real) and 0 <= float(value) < 1:
        return abs(float(value))  # -0.0 would change the hash
    consequence = ""
    if isinstance(value, Real) and float(value) == 1:
        consequence = ", with which no message would ever arrive"
    raise InputError(
        f"the probability of {what} failures must be at least 0 and below 1, such as 0.1 for 10%; got "
        f"{found_value(value)}{consequence}"
    )


def describe_failures(link_failures: float | LinkLosses, node_failures: float) -> str:
    """Say what fails, such as "10% of the links"."""
    phrases = []
    if isinstance(link_failures, LinkLosses):
        rates = np.minimum(100 * link_failures.loss, 99.9)  # a link that is used delivers at times
        low, high = f"{rates.min():.3g}", f"{rates.max():.3g}"
        if low == high:
            phrases.append(f"{low}% of the links")
        else:
            phrases.append(f"links with loss rates of {low} to {high}%")
    elif link_failures:
        phrases.append(f"{100 * link_failures:g}% of the links")
    if node_failures:
        phrases.append(f"{100 * node_failures:g}% of the nodes")
    return " and ".join(phrases) or "no links"


def _validate_link_failures(link_failures: float | LinkLosses, base: Kind) -> float | LinkLosses:
    """Validate the probability, or keep the rates of the links that the base can use."""
    if not isinstance(link_failures, LinkLosses):
        return check_failure_probability(link_failures, "link")
    if link_failures.nodes != base.nodes:
        raise InputError(f"the loss rates are for {link_failures.nodes} nodes, but the schedule has {base.nodes}")
    if base.is_black_box:  # its links are not known in advance, so each round looks up its own
        return link_failures
    rounds = base.connections()
    if rounds is not None:
        source, target = np.concatenate([links_of_round(W).ends for W in rounds]).T
        return link_failures.of_links(source, target)
    if len(link_failures.loss) < base.nodes * (base.nodes - 1) // 2:
        raise InputError("it chooses its peers at random, so every pair of nodes needs a loss rate")
    return link_failures.of_links(*np.triu_indices(base.nodes, 1))


def _why_failures_unsupported(base: Kind) -> str | None:
    """Name a kind of schedule for which failures are not defined, with the reason."""
    gossip = "use a gossip topology, such as 'base-2'"
    if isinstance(base, Trees):
        return f"trees, where a lost message takes the sum of a whole subtree with it; {gossip}"
    if isinstance(base, Teleport):
        return f"TELEPORTATION, where a lost message takes a model with it; {gossip}"
    if isinstance(base, Pairwise):
        return "asynchronous pairs, which have no common rounds; lower their rates instead"
    if isinstance(base, Failing):
        return "a schedule that already has failures; pass the original schedule"
    if base.copies > 1:
        return f"a schedule with two copies per node, where no own value can replace a lost message; {gossip}"
    return None


class LinkLosses:
    """Each link's own loss rate. A link is a pair of nodes, and it fails in both directions at once.

    Parameters
    ----------
    nodes : int
        Number of nodes.
    source, target, loss : array_like
        The numbers of each link's nodes, in any order, and its rate from 0 to 1. A link may be repeated with the same
        rate. Self-loops are ignored.
    labels : sequence, optional
        The nodes' names, for error messages.

    Examples
    --------
    >>> losses = LinkLosses(3, [0, 2], [1, 1], [0.1, 0.4])
    >>> losses.rates([1, 1], [0, 2]).tolist()
    [0.1, 0.4]
    """

    def __init__(
        self, nodes: int, source: ArrayLike, target: ArrayLike, loss: ArrayLike, labels: Sequence[Any] | None = None
    ) -> None:
        self.nodes = nodes
        self._labels = labels
        if not np.shape(source) == np.shape(target) == np.shape(loss):
            raise InputError("the loss rates need one source and one target each")
        is_link = np.not_equal(source, target)
        keys = self._link_keys(source, target)[is_link]
        rates = np.asarray(loss, dtype=np.float64)[is_link] + 0.0  # -0.0 would change the hash
        is_valid = (rates >= 0) & (rates <= 1)
        if not is_valid.all():
            k = is_valid.argmin()
            raise InputError(
                f"{self._describe_link(keys[k])} has the loss rate {rates[k]:g}; expected 0 to 1, as in 0.1 for 10%"
            )
        self._keys, first, link = np.unique(keys, return_index=True, return_inverse=True)
        self.loss = rates[first]
        self.loss.flags.writeable = False
        is_conflict = np.abs(rates - self.loss[link]) > EQUAL_RATE_TOLERANCE
        if is_conflict.any():
            k = is_conflict.argmax()
            raise InputError(
                f"{self._describe_link(keys[k])} has two loss rates, {self.loss[link[k]]:g} and {rates[k]:g}, "
                "but a link fails in both directions at once; give it one rate, such as 1 - (1 - p)(1 - q) for the "
                "directions' p and q; for a matrix of directions, pass --header delivery or --header loss"
            )

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, LinkLosses):
            return NotImplemented
        return self.content() == other.content()

    def __hash__(self) -> int:
        return hash(self.loss.tobytes())

    def rates(self, source: ArrayLike, target: ArrayLike) -> FloatArray:
        """Return the rates of links that are used. Raise `InputError` if one has no rate, or never works."""
        keys = self._link_keys(source, target)
        places = self._keys.searchsorted(keys)
        is_unlisted = places == self._keys.searchsorted(keys, side="right")
        if is_unlisted.any():
            key = keys[is_unlisted][0]
            raise InputError(
                f"{self._describe_link(key)} has no loss rate; list every link that is used, with 0 if it never fails"
            )
        rates: FloatArray = self.loss[places]
        never_works = rates == 1
        if never_works.any():
            key = keys[never_works][0]
            raise InputError(
                f"{self._describe_link(key)} loses every message in a direction, or the table has only its other "
                "direction; remove it from the graph"
            )
        return rates

    def of_links(self, source: IntArray, target: IntArray) -> float | LinkLosses:
        """Keep only the rates of these links. If they are all equal, return that rate."""
        rates = self.rates(source, target)
        if (rates == rates[:1]).all():
            return float(rates.max(initial=0))
        return LinkLosses(self.nodes, source, target, rates, self._labels)

    def renumbered(self, number: Sequence[int], labels: Sequence[Any] | None) -> LinkLosses:
        """Return the rates for nodes with these `labels`, after node k became node ``number[k]``."""
        source, target = np.take(number, np.divmod(self._keys, self.nodes))
        return LinkLosses(self.nodes, source, target, self.loss, labels)

    def content(self) -> dict[str, Any]:
        """Return the links, sorted and with source < target, and their rates as JSON values."""
        source, target = np.divmod(self._keys, self.nodes)
        return {"source": source.tolist(), "target": target.tolist(), "loss": self.loss.tolist()}

    def _link_keys(self, source: ArrayLike, target: ArrayLike) -> IntArray:
        low, high = np.sort(np.array([source, target], dtype=np.int64), axis=0)
        if low.min(initial=0) < 0 or high.max(initial=0) >= self.nodes:
            raise InputError(f"the links of the loss rates must join nodes from 0 to {self.nodes - 1}")
        return np.asarray(low * self.nodes + high)

    def _describe_link(self, key: int) -> str:
        names = range(self.nodes) if self._labels is None else self._labels
        return "the link " + " - ".join(str(names[node]) for node in divmod(key, self.nodes))


def loss_rates(link_failures: float | LinkLosses, source: IntArray, target: IntArray) -> FloatArray:
    """Return the probability that each of the links fails, whether they have their own rates or a common one."""
    if isinstance(link_failures, LinkLosses):
        return link_failures.rates(source, target)
    return np.full(np.shape(source), link_failures, dtype=np.float64)


def serialize_link_failures(link_failures: float | LinkLosses) -> float | dict[str, Any]:
    """Return the common rate, or the links' own, as a JSON value."""
    if isinstance(link_failures, LinkLosses):
        return link_failures.content()
    return link_failures
