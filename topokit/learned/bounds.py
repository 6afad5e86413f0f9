"""Lower bounds on the objectives of all graphs within limits.

The sizes of balls bound the SLEM of every symmetric W with W 1 = 1. Let p be a polynomial of degree k with p(1) = 1,
and let V_i be the number of nodes within distance k of node i. Row i of p(W) sums to 1 and has at most V_i nonzero
entries, so its squared entries sum to at least 1/V_i. The squared entries of the whole matrix sum to at most
1 + (n - 1) max p^2, where the maximum is over [-SLEM, SLEM]. The best p is the Chebyshev polynomial T_k, which gives
T_k(1/SLEM)^2 <= (n - 1)/(sum_i 1/V_i - 1). For k = 1 this is the second-moment bound.

Linear programming gives tighter bounds for regular graphs, whose Laplacian is d I - A. Let F_i(A)[u, v] be the number
of non-backtracking walks of length i from u to v: F_0 = 1, F_1 = x, F_2 = x^2 - d, F_{i+1} = x F_i - (d - 1) F_{i-1}. A
closed non-backtracking walk has at least three steps, so trace F_1(A) = trace F_2(A) = 0, and trace F_i(A) >= 0 for
i >= 3. Let f = sum_i f_i F_i with f_0 = 1, f_i >= 0 for i >= 3, and f <= 0 on an interval that contains all eigenvalues
of A except d. Then

    n <= trace f(A) = f(d) + sum of f over the other eigenvalues <= f(d),

So if f(d) < n, no graph has all its other eigenvalues in that interval. The solver's result is not trusted: f(d) is
recomputed from the coefficients after their signs are enforced, and is corrected for the maximum of f on the interval.

.. [1] H. Nozaki, "Linear programming bounds for regular graphs", Graphs and Combinatorics 31, 2015.
.. [2] M. Fiedler, "Algebraic connectivity of graphs", Czechoslovak Mathematical Journal 23(98), 1973.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from heapq import heappop, heappush
from math import acosh, cos, cosh, inf, pi, sqrt
from typing import NamedTuple

import numpy as np
from numpy.polynomial import Chebyshev
from scipy import optimize

from topokit.learned.limits import Limits
from topokit.learned.objectives import SPECTRAL, Objective
from topokit.matrix import FloatArray, IntArray

MOST_DISTANCE = 2000  # limit on the radius of balls, which matters if they grow slowly
MOST_TERMS = 30  # maximum degree of the polynomial f
PROGRAMS = 12  # linear programs per interval; each adds constraints at the maxima of the previous f
PIECES = 50  # bisection steps per bound, for up to 50 nodes
FEWER = 20  # and for more nodes
PIECES_A_SECOND = 5  # bisection steps per second of the time limit
CLOSE = 5e-7  # relative tolerance at which the bisection of a bound stops
MARGIN = 1e-10  # f(d) must be below n by this fraction, to allow for rounding errors
PIVOTS = 20  # steps of the simplex method, after which a linear program is passed to the solver
TOLERANCE = 1e-9  # in the simplex method, smaller numbers count as 0


class Bound(NamedTuple):
    """A lower bound on the cost of all graphs within the limits, and the name of the argument that proves it."""

    cost: float
    name: str


def lower_bound(objective: Objective, limits: Limits, time_limit: float = inf) -> Bound:
    """Return the tightest available lower bound on the cost of any graph within the limits.

    If `limits.regular` is set, the bound covers only regular graphs of that degree. A shorter time limit gives a looser
    bound. On a typical machine, the computation uses up to a fifth of the time limit.
    """
    n = limits.nodes
    edges = limits.most_edges
    degree = limits.regular or int(min(limits.degrees.max(), n - 1))
    slem, radius = ball_slem(n, degree, edges)
    name = "second moment"
    if radius != 1:
        name = f"sizes of balls of radius {radius}"
    bounds = [Bound(objective.of_ends(1 - slem, 1 + slem), name if slem else "trivial")]
    if objective.name == "fiedler":
        # mu_n is at most n, and at most twice the maximum degree. mu_2 is at most the minimum degree, unless the graph
        # is complete.
        max_mu_n = min(n, 2 * degree)
        bounds = [Bound(-max_mu_n * (1 - slem) / (1 + slem), name if slem else "complete graph")]
        mean_degree = 2 * edges // n
        if mean_degree < n - 1:
            bounds.append(Bound(-float(mean_degree), "smallest degree"))
    if limits.regular is not None and objective.fixed:
        bounds.append(_regular_graph_bound(objective, n, degree, time_limit))
    return max(bounds, key=lambda bound: bound.cost)


def _regular_graph_bound(objective: Objective, n: int, degree: int, time_limit: float) -> Bound:
    """Return a lower bound on the cost of connected regular graphs, whose weights are not optimised."""
    scale = 1.0
    if objective.weights == "metropolis-hastings":
        scale = 1 / (1 + degree)
    if degree == n - 1:
        return Bound(objective.of_ends(scale * n, scale * n), "only the complete graph")
    if degree == 2:
        low, high = (scale * (2 - 2 * cos(2 * pi * k / n)) for k in (1, n // 2))
        return Bound(objective.of_ends(low, high), "only the ring")
    max_bisections = PIECES if n <= 50 else FEWER
    bisections = int(min(max_bisections, PIECES_A_SECOND * time_limit))
    if objective.name in ("fiedler", "metropolis-hastings"):
        cost = _regular_cost(objective.name, n, degree, bisections)
    else:
        # These objectives depend only on mu_n / mu_2, which follows from the SLEM with the best constant weight.
        slem = _regular_cost("laplacian", n, degree, bisections)
        cost = objective.of_ends(1 - slem, 1 + slem)
    return Bound(cost, "linear programming")


def ball_slem(nodes: int, degree: int, edges: int) -> tuple[float, int]:
    """Return a lower bound on the SLEM of any symmetric weights, and the ball radius that proves it.

    The bound holds for all graphs with `nodes` nodes, maximum degree `degree` and at most `edges` edges. It follows
    from counting the nodes within a given distance of each node; see the module's docstring.
    """
    edge_ends = min(2 * edges, nodes * degree)
    low_degree, nodes_above = divmod(edge_ends, nodes)
    # The sum of 1/V_i. For the radius 1, it is that of 1/(d_i + 1), which is smallest for near-equal degrees.
    inverse_sizes = (nodes - nodes_above) / (low_degree + 1) + nodes_above / (low_degree + 2)
    best_slem = 0.0
    best_radius = 1
    paths = float(degree - 1)  # maximum number of nodes within k - 1 steps of an edge's end, without going back
    for radius in range(1, MOST_DISTANCE):
        if inverse_sizes <= 1:
            break
        slem = 1 / cosh(acosh(sqrt((nodes - 1) / (inverse_sizes - 1))) / radius)
        if slem > best_slem:
            best_slem = slem
            best_radius = radius
        inverse_sizes = nodes / (1 + edge_ends / nodes * (1 + paths))
        paths = (degree - 1) * (1 + paths)
    return best_slem, best_radius


@lru_cache(maxsize=256)
def _regular_cost(name: str, nodes: int, degree: int, pieces: int) -> float:
    """Return a lower bound on an objective for connected regular graphs other than rings and complete graphs."""
    lowest = float(max(-degree, degree - nodes))  # eigenvalues of L are at most min(2 d, n)
    close = max(CLOSE / 10, 2.0**-pieces)
    programs = _Programs(nodes, degree)
    if name == "fiedler":
        return _least_high(programs, lowest, 0.0, degree, close) - degree
    if name == "metropolis-hastings":  # |1 - mu/(d + 1)| = |(a + 1)/(d + 1)| for the eigenvalue a = d - mu of A
        scale = degree + 1
        return _largest(
            lambda slem: programs.exclude(max(-1 - slem * scale, lowest), slem * scale - 1),
            1 / scale,  # the second largest eigenvalue of A is at least 0
            1.0,
            close,
        )
    return _least_slem(programs, lowest, pieces)


class _Interval(NamedTuple):
    """A range [left, right] of the smallest adjacency eigenvalue, with a bound on the SLEM of its graphs."""

    bound: float  # comes first, because it orders the heap
    left: float
    right: float
    min_h_left: float  # the lower and the upper estimate of h(left); see `_least_slem`
    max_h_left: float
    max_h: float


def _least_slem(programs: _Programs, lowest: float, bisections: int) -> float:
    """Return a lower bound on the SLEM with the best constant weight, which falls with mu_2 and grows with mu_n.

    Let h(a) be a lower bound on the second largest eigenvalue of A, given that the smallest eigenvalue is at least a. h
    increases with a. If the smallest eigenvalue is in [left, right], then mu_2 <= d - h(left) and mu_n >= d - right.
    The interval with the smallest bound is bisected repeatedly (branch and bound).
    """
    degree = programs.degree
    slem_of = SPECTRAL["laplacian"].of_ends
    highest = -degree / (programs.nodes - 1)
    heap = [_Interval(slem_of(degree, degree - highest), lowest, highest, 0.0, float(degree), float(degree))]
    for _ in range(bisections):
        bound, left, right, min_h_left, max_h_left, max_h = heap[0]
        gap = (slem_of(degree - max_h_left, degree - left) - bound) / max(abs(bound), CLOSE)
        if gap <= CLOSE:
            break
        heappop(heap)
        middle = (left + right) / 2
        tolerance = (right - left) / 20
        h_left = _least_high(programs, left, min_h_left, max_h_left, tolerance)
        h_middle = _least_high(programs, middle, h_left, max_h, tolerance)
        left_bound = slem_of(degree - h_left, degree - middle)
        heappush(heap, _Interval(left_bound, left, middle, h_left, h_left + tolerance, h_middle + tolerance))
        right_bound = slem_of(degree - h_middle, degree - right)
        heappush(heap, _Interval(right_bound, middle, right, h_middle, h_middle + tolerance, max_h))
    return heap[0].bound


def _least_high(programs: _Programs, low: float, least: float, most: float, close: float) -> float:
    """Return a lower bound on the second largest adjacency eigenvalue, given that the smallest is at least `low`."""
    return _largest(lambda high: programs.exclude(low, high), least, most, close)


def _largest(excluded: Callable[[float], bool], least: float, most: float, close: float) -> float:
    """Bisect for the largest excluded number, given that `least` is excluded and `most` is not."""
    while most - least > close:
        middle = (least + most) / 2
        if excluded(middle):
            least = middle
        else:
            most = middle
    return least


class _Programs:
    """The linear programs for regular graphs of one size and degree. Their variables are f_1, f_2, and so on."""

    def __init__(self, nodes: int, degree: int) -> None:
        self.nodes = nodes
        self.degree = degree
        self.terms = _terms(nodes, degree)
        self.at_degree = _orthonormal(degree, self.terms, np.array([float(degree)]))[0]
        self._samples = np.cos(np.linspace(0, np.pi, 10 * self.terms))
        self._tight: IntArray | None = None  # the constraints that held with equality in the last solution

    def exclude(self, low: float, high: float) -> bool:
        """Return whether no regular graph can have all its other eigenvalues in [low, high]."""
        places = (low + high) / 2 + (high - low) / 2 * self._samples
        most = self.nodes * (1 - MARGIN)
        for _ in range(PROGRAMS):
            solution = self._solve(places)
            if solution is None:
                return False
            f = np.append(1.0, solution)
            f[3:] = np.maximum(f[3:], 0)
            # The program requires f <= 0 only at sample points, so no valid polynomial has a smaller f(d).
            reached = float(self.at_degree @ f)
            if reached >= most:
                return False
            where, maxima = _maxima(self.degree, f, low, high)
            top = max(float(maxima.max()), 0.0)
            if top < 1 and (reached - top) / (1 - top) < most:
                return True
            places = np.append(places, where[maxima > 0])
        return False

    def _solve(self, places: FloatArray) -> FloatArray | None:
        """Minimise f(d), subject to f(d) >= 0 and f <= 0 at `places`. Return None if there is no solution."""
        costs = self.at_degree[1:]
        signs = -np.eye(self.terms + 1)[3:]  # f_i >= 0 for i >= 3
        constraints = np.vstack((signs, -self.at_degree, _orthonormal(self.degree, self.terms, places)))
        rows = constraints[:, 1:]
        upper = -constraints[:, 0]  # f_0 = 1
        # A bisection solves hundreds of similar programs, whose solutions are a few pivots apart. These take much less
        # time than a call of the solver.
        solution = None
        if self._tight is not None:
            solution = _solve_by_pivots(costs, rows, upper, self._tight)
        if solution is None:
            # Without integer variables, `milp` calls the same solver as `linprog`, with less overhead.
            at_most = optimize.LinearConstraint(rows, ub=upper)
            solution = optimize.milp(costs, constraints=at_most, bounds=optimize.Bounds()).x
        if solution is not None and len(places) == len(self._samples):  # all programs have these rows
            self._tight = np.argsort(upper - rows @ solution)[: self.terms]
        return solution


def _solve_by_pivots(costs: FloatArray, rows: FloatArray, upper: FloatArray, tight: IntArray) -> FloatArray | None:
    """Minimise costs @ x subject to rows @ x <= upper by the dual simplex method, starting at equality in `tight`.

    Return None if that start does not lead to a solution within `PIVOTS` steps.
    """
    tight = tight.copy()
    for _ in range(PIVOTS):
        try:
            inverse = np.linalg.inv(rows[tight])
        except np.linalg.LinAlgError:  # these rows determine no vertex
            return None
        multipliers = -costs @ inverse
        if multipliers.min() < -TOLERANCE:
            return None
        vertex = inverse @ upper[tight]
        excess = rows @ vertex - upper
        entering = excess.argmax()
        if excess[entering] <= TOLERANCE:
            return np.asarray(vertex, dtype=np.float64)
        # The row whose multiplier reaches 0 first makes way for the most violated row.
        rates = rows[entering] @ inverse
        (falling,) = (rates > TOLERANCE).nonzero()
        if not falling.size:
            return None
        leaving = falling[(multipliers[falling] / rates[falling]).argmin()]
        tight[leaving] = entering
    return None


def _terms(nodes: int, degree: int) -> int:
    """Return the degree of the polynomials: twice the smallest diameter that the Moore bound allows."""
    distance = 0
    ball = 1
    sphere = degree
    while ball < nodes:
        distance += 1
        ball += sphere
        sphere *= degree - 1
    return max(4, min(2 * distance, MOST_TERMS))


def _orthonormal(degree: int, terms: int, x: FloatArray) -> FloatArray:
    """Evaluate F_i / sqrt(d (d - 1)^(i - 1)) at points, shape (points, terms + 1)."""
    step = np.sqrt(degree - 1.0)
    values = [np.ones_like(x), x / np.sqrt(degree)]
    values.append((x * values[1] - np.sqrt(degree)) / step)
    for _ in range(3, terms + 1):
        values.append(x * values[-1] / step - values[-2])
    return np.stack(values, axis=1)


def _maxima(degree: int, f: FloatArray, low: float, high: float) -> tuple[FloatArray, FloatArray]:
    """Return the candidate maxima of a polynomial on [low, high], and the polynomial's values at those points."""
    terms = len(f) - 1
    slope = Chebyshev.interpolate(lambda x: _orthonormal(degree, terms, x) @ f, terms, (low, high)).deriv()
    flat = slope.trim(1e-14 * np.abs(slope.coef).max()).roots().real  # includes real roots that rounding made complex
    places = np.append(flat[(low < flat) & (flat < high)], (low, high))
    return places, _orthonormal(degree, terms, places) @ f
