"""De Bruijn graphs: one static round that averages exactly after log_p n repetitions.

Node i receives from nodes p i, p i + 1, ..., p i + p - 1, modulo n. After s rounds, its value combines p^s consecutive
nodes. All nodes have equal weight as soon as n divides p^s.
"""

from __future__ import annotations

import numpy as np

from topokit.matrix import MixingMatrix
from topokit.matrix.factors import floor_log
from topokit.registry import Promise, topology


def _de_bruijn_size_error(nodes: int, base: int = 2) -> str | None:
    if nodes > 1 and base ** floor_log(nodes, base) == nodes:
        return None
    return f"of base {base} needs a power of {base}"


def _de_bruijn_promise(nodes: int, base: int = 2) -> Promise:
    return Promise(degree=min(base, nodes - 1), exact=base % nodes == 0)


@topology(
    "de-bruijn",
    "static",
    summary="node i receives from p i, ..., p i + p - 1 (mod n): exact after log_p n repetitions of the same round",
    source="de Bruijn 1946; Nguyen, Jiang, Ying, Uribe 2023 (arXiv 2311.01317)",
    obstacle=_de_bruijn_size_error,
    weights=None,
    directed=True,
    sizes="n = base^m",
    degree="base",
    exact="n = base",
    promise=_de_bruijn_promise,
    least={"base": 2},
    instead=("generalized-de-bruijn", "base-2"),
    ranked=False,
)
def de_bruijn(nodes: int, base: int = 2) -> MixingMatrix:
    """Build the de Bruijn matrix of n = p^m nodes: W[i, (p i + r) mod n] = 1/p for r = 0 ... p - 1.

    W is doubly stochastic, W^m = J, and no lower power equals J. W is not normal: all eigenvalues but one are 0, yet
    ``||W - J||_2 = 1`` for m >= 2. Metrics of a single round are therefore uninformative. Only the p nodes whose digits
    are all equal have a nonzero self weight.

    Parameters
    ----------
    base : int, default 2
        The base p, at least 2: the number of values that a node averages.

    Examples
    --------
    >>> W = de_bruijn(4).to_dense()
    >>> W[1], (W @ W)[1]
    (array([0. , 0. , 0.5, 0.5]), array([0.25, 0.25, 0.25, 0.25]))
    """
    return generalized_de_bruijn(nodes, base)


@topology(
    "generalized-de-bruijn",
    "static",
    summary="the de Bruijn graph for any n: node i receives from p i, ..., p i + p - 1 (mod n)",
    source="Reddy, Pradhan, Kuhl 1980; Imase, Itoh 1981",
    weights=None,
    directed=True,
    degree="base",
    exact="n divides base",
    promise=_de_bruijn_promise,
    least={"base": 2},
)
def generalized_de_bruijn(nodes: int, base: int = 2) -> MixingMatrix:
    """Build W[i, (p i + r) mod n] = 1/p for r = 0 ... p - 1, for any number of nodes.

    W is doubly stochastic. W^s = J if and only if n divides p^s, and ||W^s - J||_2 is at most (p^s mod n)/p^s.

    Parameters
    ----------
    base : int, default 2
        The base p, at least 2: the number of values that a node averages. If p exceeds the number of nodes, some values
        count more than once.

    Examples
    --------
    >>> generalized_de_bruijn(6).to_dense()[2]
    array([0. , 0. , 0. , 0. , 0.5, 0.5])
    """
    num_sources = min(base, nodes)
    digit = np.arange(num_sources)
    multiplicity = (base - 1 - digit) // nodes + 1  # how many of digit, digit + n, digit + 2n, ... are below the base
    target = np.arange(nodes).repeat(num_sources)
    source = (target * (base % nodes) + np.tile(digit, nodes)) % nodes
    return MixingMatrix.from_quotients(nodes, target, source, np.tile(multiplicity, nodes), base)
