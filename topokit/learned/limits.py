"""Constraints on a learned graph: degrees, edges, allowed pairs, and edges between hosts."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray
from scipy import sparse

from topokit.errors import GraphError, InputError
from topokit.graphs.adjacency import adjacency_of_edges, reachable_mask
from topokit.matrix import BoolArray, IntArray
from topokit.network.model import Network
from topokit.network.names import has_default_host_names, node_names
from topokit.system.arguments import require_type
from topokit.system.integers import convert_numpy_fields
from topokit.system.pickling import PickledWithoutCaches
from topokit.system.sizes import SEARCH_NODES_LIMIT


@dataclass(frozen=True)
class Limits(PickledWithoutCaches):
    """Limits on a connected undirected graph.

    Parameters
    ----------
    nodes : int
        Number of nodes n, at least 2.
    max_degree : int or array_like of int, shape (n,), optional
        Maximum degree, as one number or one per node.
    edges : int, optional
        Maximum number of edges.
    min_edges : int, optional
        Minimum number of edges. With constant weights, additional edges can slow mixing down, so a search may otherwise
        use fewer edges than allowed.
    allowed : array_like of bool, shape (n, n), or sequence of pairs, optional
        Which pairs of nodes may be joined.
    hosts : array_like of int, shape (n,), optional
        Host index of each node.
    host_edges : int or array_like of int, shape (hosts,), optional
        Maximum number of edges that leave a host, which is the number of messages that its network card sends, and
        receives, per round.
    names : sequence of str, optional
        The name of each node, by which it gets its row of label counts. `of_network` sets them.

    Raises
    ------
    InputError
        If a number is out of range, or an array has the wrong shape.

    Examples
    --------
    >>> limits = Limits(6, max_degree=3)
    >>> limits.regular, limits.most_edges
    (3, 9)
    >>> limits.broken(np.array([[0, 1], [1, 2]]))
    'the graph is not connected: no path joins nodes 0 and 3'
    """

    nodes: int
    max_degree: int | ArrayLike | None = None
    edges: int | None = None
    min_edges: int | None = None
    allowed: ArrayLike | Sequence[tuple[int, int]] | None = field(default=None, repr=False)
    hosts: ArrayLike | None = field(default=None, repr=False)
    host_edges: int | ArrayLike | None = None
    names: Sequence[str] | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        convert_numpy_fields(self)
        if int(_as_integers(self.nodes, "the number of nodes", ())) < 2:
            raise InputError(f"a graph to learn needs at least 2 nodes, got {self.nodes}")
        SEARCH_NODES_LIMIT.check(self.nodes)
        for what, value in (("edges", self.edges), ("min_edges", self.min_edges)):
            if value is not None and int(_as_integers(value, what, ())) < 1:
                raise InputError(f"{what} must be at least 1, got {value}")
        if self.hosts is None and self.host_edges is not None:
            raise InputError("host_edges needs the host of each node: pass hosts= too")
        if self.degrees.min() < 1:
            node = int(self.degrees.argmin())
            raise InputError(f"max_degree of node {node} is {self.degrees[node]}; expected at least 1")
        if self.host_of is not None and self.leaving.min() < 0:
            raise InputError(f"host_edges must not be negative, got {self.leaving.min()}")
        _ = self.partners  # validates `allowed`

    @classmethod
    def of_network(cls, network: Network, **limits: Any) -> Limits:
        """Return limits for the nodes, hosts and links of a network: pairs without links both ways are not allowed.

        Examples
        --------
        >>> limits = Limits.of_network(Network.uniform(4, "1Gbit/s", nodes_per_host=2), host_edges=1)
        >>> limits.nodes, limits.hosts.tolist()
        (4, [0, 0, 1, 1])
        """
        SEARCH_NODES_LIMIT.check(network.nodes)
        mask = network.linked
        allowed = limits.pop("allowed", None)
        if allowed is not None:
            mask &= cls(network.nodes, allowed=allowed).pairs
        names = None
        if not has_default_host_names(network):
            names = tuple(node_names(network))
        limits.setdefault("names", names)
        return cls(network.nodes, allowed=mask, hosts=network.host_of, **limits)

    @cached_property
    def pairs(self) -> BoolArray:
        """Which pairs may be joined, shape (n, n), symmetric."""
        n = self.nodes
        mask = np.ones((n, n), dtype=np.bool_)
        if self.allowed is not None:
            given = _as_array(self.allowed, "allowed")
            if given.shape == (n, n):
                if not np.array_equal(given, given.T):
                    u, v = np.argwhere(given != given.T)[0]
                    raise InputError(f"the matrix 'allowed' is not symmetric: it differs at ({u}, {v}) and ({v}, {u})")
                mask = given.astype(np.bool_)
            elif given.ndim == 2 and given.shape[1] == 2 and given.dtype.kind in "iu":
                if given.size and not (given.min() >= 0 and given.max() < n):
                    node = given.max() if given.min() >= 0 else given.min()
                    raise InputError(f"'allowed' names node {node}, but nodes are numbered 0 to {n - 1}")
                mask = np.zeros((n, n), dtype=np.bool_)
                mask[given[:, 0], given[:, 1]] = mask[given[:, 1], given[:, 0]] = True
            else:
                raise InputError(f"'allowed' has shape {given.shape}; expected ({n}, {n}), or pairs of node numbers")
        np.fill_diagonal(mask, False)
        return mask

    @property
    def fixed_pairs(self) -> BoolArray | None:
        """Which pairs must stay joined, shape (n, n), or None. Only the limits of `added_edges` have such pairs."""
        return None

    @cached_property
    def partners(self) -> IntArray:
        """The number of nodes that each node is allowed to have an edge to, shape (n,)."""
        if self.allowed is None:
            return np.full(self.nodes, self.nodes - 1, dtype=np.int64)
        return np.asarray(self.pairs.sum(axis=1), dtype=np.int64)

    @cached_property
    def degrees(self) -> IntArray:
        """Maximum degree of each node, shape (n,)."""
        return np.minimum(
            self.nodes - 1, _broadcast_integers(self.max_degree, "max_degree", self.nodes, "nodes", self.nodes)
        )

    @cached_property
    def host_of(self) -> IntArray | None:
        """Host index of each node, or None."""
        if self.hosts is None:
            return None
        given = _as_integers(self.hosts, "hosts")
        if given.shape != (self.nodes,) or given.min() < 0:
            raise InputError(
                f"hosts must be {self.nodes} numbers: for each node, the index of its host, counted from 0"
            )
        return given

    @cached_property
    def leaving(self) -> IntArray:
        """Maximum number of edges that leave each host, shape (hosts,)."""
        count = 1
        if self.host_of is not None:
            count = int(self.host_of.max()) + 1
        return _broadcast_integers(self.host_edges, "host_edges", count, "hosts", self.nodes**2)

    @cached_property
    def most_edges(self) -> int:
        """Maximum number of edges of any graph within the limits on edges and degrees."""
        max_by_degrees = int(np.minimum(self.degrees, self.partners).sum() // 2)
        if self.edges is None:
            return max_by_degrees
        return min(max_by_degrees, self.edges)

    @cached_property
    def fewest_edges(self) -> int:
        """Minimum number of edges: n - 1, or `min_edges` if that is larger."""
        return max(self.nodes - 1, self.min_edges or 0)

    @cached_property
    def regular(self) -> int | None:
        """The degree d, if a common maximum degree is the only limit and d-regular graphs exist; otherwise None."""
        n = self.nodes
        d = int(self.degrees[0])
        allows_all_pairs = self.host_edges is None and bool((self.partners == n - 1).all())
        has_common_degree = bool((self.degrees == d).all())
        regular_graph_exists = n * d % 2 == 0 and (d > 1 or n == 2)
        if allows_all_pairs and has_common_degree and regular_graph_exists and self.most_edges == n * d // 2:
            return d
        return None

    def require(self) -> None:
        """Raise `GraphError` if no connected graph can meet the limits. The message names the limit at fault.

        Only necessary conditions are checked; a search may still find no graph.

        Examples
        --------
        >>> Limits(8, edges=6).require()
        Traceback (most recent call last):
            ...
        topokit.errors.GraphError: at most 6 edges cannot connect 8 nodes: allow 7 or more
        """
        n = self.nodes
        if self.allowed is not None:
            unreached = reachable_mask(sparse.csr_array(self.pairs), 0).argmin()  # 0 if all nodes are reached
            if unreached:
                raise GraphError(f"the allowed edges never connect node {unreached} with node 0: allow more pairs")
        if self.edges is not None and self.edges < n - 1:
            raise GraphError(f"at most {self.edges} edges cannot connect {n} nodes: allow {n - 1} or more")
        edge_ends = int(np.minimum(self.degrees, self.partners).sum())
        if edge_ends < 2 * (n - 1):
            raise GraphError(
                f"the degree limits allow only {edge_ends // 2} edges, but connecting {n} nodes takes {n - 1}: raise "
                f"{self.name_of('max_degree')}"
            )
        if self.fewest_edges > self.most_edges:
            raise GraphError(
                f"{self.name_of('min_edges')} asks for {self.fewest_edges} edges, but the other limits allow "
                f"at most {self.most_edges}"
            )
        if self.host_of is None:
            return
        used_hosts = np.unique(self.host_of)
        if used_hosts.size == 1:
            return
        max_leaving = self.leaving[used_hosts]
        limit = self.name_of("host_edges")
        if max_leaving.min() < 1:
            raise GraphError(
                f"no edge may leave host {used_hosts[max_leaving.argmin()]}, so it is isolated: raise {limit}"
            )
        if max_leaving.sum() < 2 * (used_hosts.size - 1):
            raise GraphError(
                f"{limit} allows only {int(max_leaving.sum()) // 2} edges between {used_hosts.size} hosts, but "
                f"connecting them takes {used_hosts.size - 1}: raise {limit}"
            )

    def name_of(self, limit: str) -> str:
        """Return the name by which error messages refer to a limit."""
        return limit

    def relaxed(self) -> list[tuple[str, Limits]]:
        """Return one (name, limits) pair for each limit that is set, with that limit removed.

        Examples
        --------
        >>> [name for name, _ in Limits(4, max_degree=2, edges=4).relaxed()]
        ['max_degree', 'edges']
        """
        relaxations = []
        for name in ("max_degree", "edges", "min_edges", "host_edges", "allowed"):
            if getattr(self, name) is not None:
                without_limit: dict[str, Any] = {name: None}
                relaxations.append((name, replace(self, **without_limit)))
        return relaxations

    def broken(self, edges: IntArray) -> str | None:
        """Describe the first limit that the edges violate, or return None for a valid, connected, simple graph."""
        n = self.nodes
        u, v = edges.T
        if (u == v).any() or len(np.unique(np.sort(edges, axis=1), axis=0)) < len(edges):
            return "the graph has a self-loop or a duplicate edge"
        unreached = reachable_mask(adjacency_of_edges(n, edges), 0).argmin()  # 0 if all nodes are reached
        if unreached:
            return f"the graph is not connected: no path joins nodes 0 and {unreached}"
        degree = np.bincount(edges.ravel(), minlength=n)
        if (degree > self.degrees).any():
            node = int((degree - self.degrees).argmax())
            return f"node {node} has {degree[node]} neighbours, at most {self.degrees[node]} are allowed"
        if not self.fewest_edges <= len(edges) <= self.most_edges:
            return f"the graph has {len(edges)} edges; the limits allow {self.fewest_edges} to {self.most_edges}"
        if self.allowed is not None and not self.pairs[u, v].all():
            i, j = edges[~self.pairs[u, v]][0]
            return f"nodes {i} and {j} are joined, which is not allowed"
        crossing_edges = self.crossing(edges)
        if (crossing_edges > self.leaving).any():
            host = int((crossing_edges - self.leaving).argmax())
            return f"{crossing_edges[host]} edges leave host {host}, at most {self.leaving[host]} are allowed"
        return None

    def crossing(self, edges: IntArray) -> IntArray:
        """Count the edges that leave each host, shape (hosts,).

        Examples
        --------
        >>> Limits(4, hosts=[0, 0, 1, 1]).crossing(np.array([[0, 1], [1, 2], [0, 3]]))
        array([2, 2])
        """
        if self.host_of is None:  # all nodes are on host 0
            return np.zeros(self.leaving.size, dtype=np.int64)
        ends = self.host_of[edges]
        return np.bincount(ends[ends[:, 0] != ends[:, 1]].ravel(), minlength=self.leaving.size)


def require_limits(limits: object) -> None:
    """Raise `InputError` unless an argument is a `Limits`."""
    require_type("limits", limits, Limits, "a topokit.learned.Limits, such as Limits(16, max_degree=4)")


def _as_array(given: Any, what: str) -> NDArray[Any]:
    try:
        return np.asarray(given)
    except ValueError as error:
        raise InputError(f"{what} is not an array: its rows differ in length") from error


def _as_integers(given: Any, what: str, shape: tuple[int, ...] | None = None) -> IntArray:
    """Validate and return integers. Floats such as 2.5 are rejected instead of truncated."""
    array = _as_array(given, what)
    if array.dtype.kind not in "iu" or shape not in (None, array.shape):
        expected = "an integer" if shape == () else "integers"
        raise InputError(f"{what} must be {expected}, got {given!r}")
    return array.astype(np.int64)


def _broadcast_integers(given: Any, what: str, count: int, things: str, default: int) -> IntArray:
    """Broadcast one integer to `count` integers, or validate an array of `count` integers."""
    array = _as_integers(default if given is None else given, what)
    if array.shape not in ((), (count,)):
        raise InputError(f"{what} has shape {array.shape}; expected a number, or one for each of {count} {things}")
    return np.full(count, array)
