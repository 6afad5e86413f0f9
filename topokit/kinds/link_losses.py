"""The probability with which each link fails in a round."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from topokit.errors import InputError
from topokit.matrix import FloatArray, IntArray

EQUAL_RATE_TOLERANCE = 1e-9  # the two directions of a link may differ by rounding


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
