"""EquiStatic: static circulant graphs from a few random shifts, whose averaging speed does not depend on n.

The basis matrix A(u) gives weight (n - 1)/n to the node u places ahead, and weight 1/n to the node itself. These
weights make the mean of A(1), ..., A(n - 1) exactly J, so that the mean of a few of them, drawn at random, is near J.
"""

from __future__ import annotations

from math import floor, gcd, log

import numpy as np

from topokit.errors import GraphError, InputError
from topokit.kinds.draws import Words
from topokit.matrix import MixingMatrix
from topokit.registry import Promise, topology
from topokit.system.integers import converts_numpy_arguments
from topokit.topologies.common import circulant_matrix

# Norms closer than this count as equal, so that FFT rounding errors do not decide which shifts are chosen.
NORM_TOLERANCE = 1e-9


@converts_numpy_arguments
def equistatic_shifts(nodes: int, epsilon: float, failure: float) -> int:
    """Return a number of shifts that makes ||W - J||_2 < epsilon likely: M = floor(8 ln(2n/P) / (3 epsilon^2)).

    P is the probability `failure`. Both P and epsilon are between 0 and 1. The rule is from Song et al. 2022 (arXiv
    2210.07881). It bounds a single draw and is far from tight: for 300 nodes it requires 92 shifts for epsilon = 0.5,
    while d-equistatic reaches a norm of 0.44 on average with 28 shifts.

    Examples
    --------
    >>> equistatic_shifts(300, epsilon=0.5, failure=0.1)
    92
    """
    if nodes < 2:
        raise InputError(f"EquiStatic needs at least 2 nodes, got {nodes}")
    for name, value in (("epsilon", epsilon), ("failure", failure)):
        if not 0 < value < 1:
            raise InputError(f"{name} must be more than 0 and less than 1, got {value}")
    return floor(8 * log(2 * nodes / failure) / (3 * epsilon**2))


def _number_of_shifts(nodes: int, shifts: int | None) -> int:
    if shifts is None:
        return (nodes - 1).bit_length()  # ceil(log2 n)
    return shifts


def _equistatic_promise(nodes: int, shifts: int | None, neighbours_per_shift: int) -> Promise:
    """Return the guarantees of EquiStatic. It is exact only if every peer is drawn equally often."""
    num_drawn_peers = neighbours_per_shift * _number_of_shifts(nodes, shifts)
    exact: bool | None = False
    if nodes - 1 <= neighbours_per_shift:
        exact = True
    elif num_drawn_peers % (nodes - 1) == 0:
        exact = None  # depends on the draw
    return Promise(degree=min(num_drawn_peers, nodes - 1), exact=exact)


@topology(
    "d-equistatic",
    "static",
    summary="node i receives from i + u (mod n) for a few random shifts u (the best of 20 draws)",
    source="Song, Li, Jin, Shi, Yan, Yin, Yuan 2022 (arXiv 2210.07881)",
    least={"shifts": 1, "tries": 1},
    weights=None,
    directed=True,
    degree="<= shifts (ceil(log2 n))",
    exact="n = 2, else by chance",
    promise=lambda nodes, shifts=None, **_: _equistatic_promise(nodes, shifts, 1),
)
def d_equistatic(nodes: int, shifts: int | None = None, tries: int = 20, seed: int = 0) -> MixingMatrix:
    """Build W = (1/M) (A(u_1) + ... + A(u_M)), the directed EquiStatic graph of M random shifts.

    Row i has the exact weight (n - 1)/(n M) at column i + u (mod n) for each time that u was drawn.

    A single small set of shifts can mix very slowly, and is disconnected if all shifts share a divisor with n.
    Several sets are therefore tried. ``make reproduce NAME=topologies`` measures the distribution.

    Parameters
    ----------
    shifts : int, optional
        Number M of shifts, drawn from 1 ... n - 1 with replacement. Default: ceil(log2 n), the degree of the static
        exponential graph. `equistatic_shifts` gives the size rule of the paper.
    tries : int, default 20
        Number of sets of shifts to draw; the one with the smallest ||W - J||_2 is kept. The paper draws one.
    seed : int, default 0
        Set t is drawn from round t of this seed (see `topokit.kinds.draws.Words`). Shift m is 1 plus the m-th integer
        drawn.

    Examples
    --------
    >>> W = d_equistatic(5, shifts=2)
    >>> print(*W.fractions()[:3])
    1/5 2/5 2/5
    """
    return _best_random_circulant(nodes, _number_of_shifts(nodes, shifts), tries, seed, mirrored=False)


@topology(
    "u-equistatic",
    "static",
    summary="node i exchanges with i + u and i - u (mod n) for a few random shifts u (the best of 20 draws)",
    source="Song, Li, Jin, Shi, Yan, Yin, Yuan 2022 (arXiv 2210.07881)",
    least={"shifts": 1, "tries": 1},
    weights=None,
    degree="<= 2 shifts (ceil(log2 n))",
    exact="n <= 3, else by chance",
    promise=lambda nodes, shifts=None, **_: _equistatic_promise(nodes, shifts, 2),
)
def u_equistatic(nodes: int, shifts: int | None = None, tries: int = 20, seed: int = 0) -> MixingMatrix:
    """Build W = (1/2M) (A(u_1) + A(u_1)^T + ... + A(u_M) + A(u_M)^T), the undirected EquiStatic graph.

    Parameters
    ----------
    shifts : int, optional
        Number M of shifts, drawn from 1 ... n - 1 with replacement; each adds up to two neighbours. Default: ceil(log2
        n).
    tries : int, default 20
        Number of sets of shifts to draw; the one with the smallest ||W - J||_2 is kept. The paper draws one.
    seed : int, default 0
        Sets are drawn as in `d_equistatic`.

    Examples
    --------
    >>> W = u_equistatic(5, shifts=1).to_dense()
    >>> bool((W == W.T).all()), W[0].round(3).tolist()
    (True, [0.2, 0.4, 0.0, 0.0, 0.4])
    """
    return _best_random_circulant(nodes, _number_of_shifts(nodes, shifts), tries, seed, mirrored=True)


def _best_random_circulant(nodes: int, shifts: int, tries: int, seed: int, *, mirrored: bool) -> MixingMatrix:
    """Draw `tries` sets of shifts, and return the connected circulant matrix with the smallest ||W - J||_2."""
    best_counts = None
    best_norm = np.inf
    for attempt in range(tries):
        drawn_shifts = 1 + Words(seed, attempt).below_each([nodes - 1] * shifts)
        shift_counts = np.bincount(drawn_shifts, minlength=nodes)
        if mirrored:
            shift_counts += np.roll(shift_counts[::-1], 1)
        # Positive self weights make the graph aperiodic. It is connected if n and the shifts have no common divisor.
        if gcd(nodes, *np.flatnonzero(shift_counts).tolist()) > 1:
            continue
        # W is circulant: its eigenvalues are the Fourier transform of its first row.
        row = shift_counts * ((nodes - 1) / (nodes * shift_counts.sum()))
        row[0] = 1 / nodes
        norm = float(np.abs(np.fft.rfft(row)[1:]).max())
        if norm < best_norm - NORM_TOLERANCE:
            best_counts = shift_counts
            best_norm = norm
    if best_counts is None:
        raise GraphError(
            f"none of {tries} sets of {shifts} shifts connects {nodes} nodes: use more shifts, more tries, or "
            "another seed"
        )
    distances = np.flatnonzero(best_counts)
    total = int(best_counts.sum())
    numerators = [total, *(best_counts[distances] * (nodes - 1))]
    return circulant_matrix(nodes, [0, *distances], numerators, nodes * total)
