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
from topokit.learned.objectives import SPECTRAL_OBJECTIVES, GraphObjective
from topokit.matrix import FloatArray, IntArray

MAX_BALL_RADIUS = 2000  # limit on the radius of balls, which matters if they grow slowly
MAX_POLYNOMIAL_DEGREE = 30  # maximum degree of the polynomial f
MAX_PROGRAMS_PER_INTERVAL = 12  # linear programs per interval; each adds constraints at the maxima of the previous f
SMALL_GRAPH_BISECTIONS = 50  # bisection steps per bound, for up to 50 nodes
LARGE_GRAPH_BISECTIONS = 20  # and for more nodes
BISECTIONS_PER_SECOND = 5  # bisection steps per second of the time limit
BISECTION_TOLERANCE = 5e-7  # relative tolerance at which the bisection of a bound stops
ROUNDING_MARGIN = 1e-10  # f(d) must be below n by this fraction, to allow for rounding errors
MAX_PIVOTS = 20  # steps of the simplex method, after which a linear program is passed to the solver
SIMPLEX_TOLERANCE = 1e-9  # in the simplex method, smaller numbers count as 0


class CostBound(NamedTuple):
    """A lower bound on the cost of all graphs within the limits, and the name of the argument that proves it."""

    cost: float
    name: str


def lower_bound(objective: GraphObjective, limits: Limits, time_limit: float = inf) -> CostBound:
    """Return the tightest available lower bound on the cost of any graph within the limits.

    If `limits.regular` is set, the bound covers only regular graphs of that degree. A shorter time limit gives a looser
    bound. On a typical machine, the computation uses up to a fifth of the time limit.
    """
    n = limits.nodes
    edges = limits.most_edges
    degree = limits.regular or int(min(limits.degrees.max(), n - 1))
    slem, radius = slem_bound_from_balls(n, degree, edges)
    name = "second moment"
    if radius != 1:
        name = f"sizes of balls of radius {radius}"
    bounds = [CostBound(objective.cost_from_eigenvalues(1 - slem, 1 + slem), name if slem else "trivial")]
    if objective.name == "fiedler":
        # mu_n is at most n, and at most twice the maximum degree. mu_2 is at most the minimum degree, unless the graph
        # is complete.
        max_mu_n = min(n, 2 * degree)
        bounds = [CostBound(-max_mu_n * (1 - slem) / (1 + slem), name if slem else "complete graph")]
        mean_degree = 2 * edges // n
        if mean_degree < n - 1:
            bounds.append(CostBound(-float(mean_degree), "smallest degree"))
    if limits.regular is not None and objective.has_fixed_weights:
        bounds.append(_regular_graph_bound(objective, n, degree, time_limit))
    return max(bounds, key=lambda bound: bound.cost)


def _regular_graph_bound(objective: GraphObjective, n: int, degree: int, time_limit: float) -> CostBound:
    """Return a lower bound on the cost of connected regular graphs, whose weights are not optimised."""
    scale = 1.0
    if objective.weights == "metropolis-hastings":
        scale = 1 / (1 + degree)
    if degree == n - 1:
        return CostBound(objective.cost_from_eigenvalues(scale * n, scale * n), "only the complete graph")
    if degree == 2:
        low, high = (scale * (2 - 2 * cos(2 * pi * k / n)) for k in (1, n // 2))
        return CostBound(objective.cost_from_eigenvalues(low, high), "only the ring")
    max_bisections = SMALL_GRAPH_BISECTIONS if n <= 50 else LARGE_GRAPH_BISECTIONS
    bisections = int(min(max_bisections, BISECTIONS_PER_SECOND * time_limit))
    if objective.name in ("fiedler", "metropolis-hastings"):
        cost = _linear_programming_bound(objective.name, n, degree, bisections)
    else:
        # These objectives depend only on mu_n / mu_2, which follows from the SLEM with the best constant weight.
        slem = _linear_programming_bound("laplacian", n, degree, bisections)
        cost = objective.cost_from_eigenvalues(1 - slem, 1 + slem)
    return CostBound(cost, "linear programming")


def slem_bound_from_balls(nodes: int, degree: int, edges: int) -> tuple[float, int]:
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
    for radius in range(1, MAX_BALL_RADIUS):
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
def _linear_programming_bound(name: str, nodes: int, degree: int, bisections: int) -> float:
    """Return a lower bound on an objective for connected regular graphs other than rings and complete graphs."""
    lowest = float(max(-degree, degree - nodes))  # eigenvalues of L are at most min(2 d, n)
    tolerance = max(BISECTION_TOLERANCE / 10, 2.0**-bisections)
    programs = _SpectrumLinearPrograms(nodes, degree)
    if name == "fiedler":
        return _second_eigenvalue_bound(programs, lowest, 0.0, degree, tolerance) - degree
    if name == "metropolis-hastings":  # |1 - mu/(d + 1)| = |(a + 1)/(d + 1)| for the eigenvalue a = d - mu of A
        scale = degree + 1
        return _bisect_largest_excluded(
            lambda slem: programs.rules_out_interval(max(-1 - slem * scale, lowest), slem * scale - 1),
            1 / scale,  # the second largest eigenvalue of A is at least 0
            1.0,
            tolerance,
        )
    return _slem_lower_bound(programs, lowest, bisections)


class _EigenvalueInterval(NamedTuple):
    """A range [left, right] of the smallest adjacency eigenvalue, with a bound on the SLEM of its graphs."""

    bound: float  # comes first, because it orders the heap
    left: float
    right: float
    min_h_left: float  # the lower and the upper estimate of h(left); see `_slem_lower_bound`
    max_h_left: float
    max_h: float


def _slem_lower_bound(programs: _SpectrumLinearPrograms, lowest: float, bisections: int) -> float:
    """Return a lower bound on the SLEM with the best constant weight, which falls with mu_2 and grows with mu_n.

    Let h(a) be a lower bound on the second largest eigenvalue of A, given that the smallest eigenvalue is at least a. h
    increases with a. If the smallest eigenvalue is in [left, right], then mu_2 <= d - h(left) and mu_n >= d - right.
    The interval with the smallest bound is bisected repeatedly (branch and bound).
    """
    degree = programs.degree
    slem_of = SPECTRAL_OBJECTIVES["laplacian"].cost_from_eigenvalues
    highest = -degree / (programs.nodes - 1)
    heap = [_EigenvalueInterval(slem_of(degree, degree - highest), lowest, highest, 0.0, float(degree), float(degree))]
    for _ in range(bisections):
        bound, left, right, min_h_left, max_h_left, max_h = heap[0]
        gap = (slem_of(degree - max_h_left, degree - left) - bound) / max(abs(bound), BISECTION_TOLERANCE)
        if gap <= BISECTION_TOLERANCE:
            break
        heappop(heap)
        middle = (left + right) / 2
        tolerance = (right - left) / 20
        h_left = _second_eigenvalue_bound(programs, left, min_h_left, max_h_left, tolerance)
        h_middle = _second_eigenvalue_bound(programs, middle, h_left, max_h, tolerance)
        left_bound = slem_of(degree - h_left, degree - middle)
        heappush(heap, _EigenvalueInterval(left_bound, left, middle, h_left, h_left + tolerance, h_middle + tolerance))
        right_bound = slem_of(degree - h_middle, degree - right)
        heappush(heap, _EigenvalueInterval(right_bound, middle, right, h_middle, h_middle + tolerance, max_h))
    return heap[0].bound


def _second_eigenvalue_bound(
    programs: _SpectrumLinearPrograms, low: float, lower: float, upper: float, tolerance: float
) -> float:
    """Return a lower bound on the second largest adjacency eigenvalue, given that the smallest is at least `low`."""
    return _bisect_largest_excluded(lambda high: programs.rules_out_interval(low, high), lower, upper, tolerance)


def _bisect_largest_excluded(
    is_excluded: Callable[[float], bool], lower: float, upper: float, tolerance: float
) -> float:
    """Bisect for the largest excluded number, given that `lower` is excluded and `upper` is not."""
    while upper - lower > tolerance:
        middle = (lower + upper) / 2
        if is_excluded(middle):
            lower = middle
        else:
            upper = middle
    return lower


class _SpectrumLinearPrograms:
    """The linear programs for regular graphs of one size and degree. Their variables are f_1, f_2, and so on."""

    def __init__(self, nodes: int, degree: int) -> None:
        self.nodes = nodes
        self.degree = degree
        self.terms = _polynomial_degree(nodes, degree)
        self.at_degree = _evaluate_orthonormal_polynomials(degree, self.terms, np.array([float(degree)]))[0]
        self._samples = np.cos(np.linspace(0, np.pi, 10 * self.terms))
        self._tight_rows: IntArray | None = None  # the constraints that held with equality in the last solution

    def rules_out_interval(self, low: float, high: float) -> bool:
        """Return whether no regular graph can have all its other eigenvalues in [low, high]."""
        points = (low + high) / 2 + (high - low) / 2 * self._samples
        max_value = self.nodes * (1 - ROUNDING_MARGIN)
        for _ in range(MAX_PROGRAMS_PER_INTERVAL):
            solution = self._solve_linear_program(points)
            if solution is None:
                return False
            f = np.append(1.0, solution)
            f[3:] = np.maximum(f[3:], 0)
            # The program requires f <= 0 only at sample points, so no valid polynomial has a smaller f(d).
            f_at_degree = float(self.at_degree @ f)
            if f_at_degree >= max_value:
                return False
            peak_points, maxima = _polynomial_maxima(self.degree, f, low, high)
            peak = max(float(maxima.max()), 0.0)
            if peak < 1 and (f_at_degree - peak) / (1 - peak) < max_value:
                return True
            points = np.append(points, peak_points[maxima > 0])
        return False

    def _solve_linear_program(self, points: FloatArray) -> FloatArray | None:
        """Minimise f(d), subject to f(d) >= 0 and f <= 0 at `points`. Return None if there is no solution."""
        costs = self.at_degree[1:]
        signs = -np.eye(self.terms + 1)[3:]  # f_i >= 0 for i >= 3
        constraints = np.vstack(
            (signs, -self.at_degree, _evaluate_orthonormal_polynomials(self.degree, self.terms, points))
        )
        rows = constraints[:, 1:]
        upper = -constraints[:, 0]  # f_0 = 1
        # A bisection solves hundreds of similar programs, whose solutions are a few pivots apart. These take much less
        # time than a call of the solver.
        solution = None
        if self._tight_rows is not None:
            solution = _solve_by_pivots(costs, rows, upper, self._tight_rows)
        if solution is None:
            # Without integer variables, `milp` calls the same solver as `linprog`, with less overhead.
            inequalities = optimize.LinearConstraint(rows, ub=upper)
            solution = optimize.milp(costs, constraints=inequalities, bounds=optimize.Bounds()).x
        if solution is not None and len(points) == len(self._samples):  # all programs have these rows
            self._tight_rows = np.argsort(upper - rows @ solution)[: self.terms]
        return solution


def _solve_by_pivots(costs: FloatArray, rows: FloatArray, upper: FloatArray, tight: IntArray) -> FloatArray | None:
    """Minimise costs @ x subject to rows @ x <= upper by the dual simplex method, starting at equality in `tight`.

    Return None if that start does not lead to a solution within `MAX_PIVOTS` steps.
    """
    tight = tight.copy()
    for _ in range(MAX_PIVOTS):
        try:
            inverse = np.linalg.inv(rows[tight])
        except np.linalg.LinAlgError:  # these rows determine no vertex
            return None
        multipliers = -costs @ inverse
        if multipliers.min() < -SIMPLEX_TOLERANCE:
            return None
        vertex = inverse @ upper[tight]
        excess = rows @ vertex - upper
        entering = excess.argmax()
        if excess[entering] <= SIMPLEX_TOLERANCE:
            return np.asarray(vertex, dtype=np.float64)
        # The row whose multiplier reaches 0 first makes way for the most violated row.
        rates = rows[entering] @ inverse
        (falling,) = (rates > SIMPLEX_TOLERANCE).nonzero()
        if not falling.size:
            return None
        leaving = falling[(multipliers[falling] / rates[falling]).argmin()]
        tight[leaving] = entering
    return None


def _polynomial_degree(nodes: int, degree: int) -> int:
    """Return the degree of the polynomials: twice the smallest diameter that the Moore bound allows."""
    distance = 0
    ball = 1
    sphere = degree
    while ball < nodes:
        distance += 1
        ball += sphere
        sphere *= degree - 1
    return max(4, min(2 * distance, MAX_POLYNOMIAL_DEGREE))


def _evaluate_orthonormal_polynomials(degree: int, terms: int, x: FloatArray) -> FloatArray:
    """Evaluate F_i / sqrt(d (d - 1)^(i - 1)) at points, shape (points, terms + 1)."""
    step = np.sqrt(degree - 1.0)
    values = [np.ones_like(x), x / np.sqrt(degree)]
    values.append((x * values[1] - np.sqrt(degree)) / step)
    for _ in range(3, terms + 1):
        values.append(x * values[-1] / step - values[-2])
    return np.stack(values, axis=1)


def _polynomial_maxima(degree: int, f: FloatArray, low: float, high: float) -> tuple[FloatArray, FloatArray]:
    """Return the candidate maxima of a polynomial on [low, high], and the polynomial's values at those points."""
    terms = len(f) - 1
    slope = Chebyshev.interpolate(
        lambda x: _evaluate_orthonormal_polynomials(degree, terms, x) @ f, terms, (low, high)
    ).deriv()
    # Includes real roots that rounding made complex.
    stationary = slope.trim(1e-14 * np.abs(slope.coef).max()).roots().real
    points = np.append(stationary[(low < stationary) & (stationary < high)], (low, high))
    return points, _evaluate_orthonormal_polynomials(degree, terms, points) @ f
