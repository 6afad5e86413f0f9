"""Effective mixing time and transient iterations: how long the topology affects decentralized SGD.

After T iterations the mean squared gradient norm of DSGD is, up to constants, at most (Koloskova, Loizou, Boreiri,
Jaggi, Stich, "A Unified Theory of Decentralized SGD with Changing Topology and Local Updates", ICML 2020, Theorem 2)

    sqrt(L r0 sigma^2 / (n T)) + (L^2 r0^2 (sigma^2 h + zeta^2 h^2) / T^2)^(1/3) + L r0 h / T,

with L the smoothness, r0 the initial gap f(x0) - f*, sigma^2 the variance of gradients, zeta^2 their heterogeneity. The
topology enters only through h, the effective mixing time. The first term, which is independent of h and falls with n,
is the linear speed-up; the iterations before it dominates are called transient. The first two terms are equal at T = L
r0 n^3 (sigma^2 h + zeta^2 h^2)^2 / sigma^6, the first and the third at T = L r0 n h^2 / sigma^2, not later. Ying, Yuan,
Chen, Hu, Pan and Yin (NeurIPS 2021) compare topologies by their transient iterations.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf, isfinite
from typing import Any

from topokit.convergence.averaging import prove_exact_averaging
from topokit.convergence.expectation import expectation_or_reason
from topokit.convergence.proofs.numerical import contraction_norm
from topokit.errors import ConvergenceError, InputError, count
from topokit.kinds import Cyclic, Kind, Teleport
from topokit.kinds.kind import HasRule
from topokit.matrix import MixingMatrix
from topokit.spectral import DENSE_LIMIT, period_product
from topokit.spectral.products import MAX_UNSCALED_ERROR
from topokit.system.integers import converts_numpy_arguments

__all__ = ["MixingTime", "Transient", "effective_mixing_time", "transient_iterations"]

MAX_PROOF_WORK = 2e9  # limit on the multiplications of a proof, which then takes a few seconds
MAX_PERIODS = 64
NORM_ROUNDING_ERROR = 1e-12  # rounding error of a computed norm near 1


@dataclass(frozen=True)
class MixingTime:
    """The effective mixing time of a schedule: tau / p.

    Attributes
    ----------
    value
        h = tau / p. It is at least 1, and infinite if no number of rounds that was tried contracts in the worst case.
    period
        tau, the number of rounds over which p is measured: one period, several periods if one does not contract, or 1
        for random schedules.
    p
        1 minus the factor by which these rounds multiply the squared consensus error, in the worst case or in
        expectation.
    method
        A short description of how p was computed.
    """

    value: float
    period: int
    p: float
    method: str

    def sentence(self) -> str:
        """Summarise the result in one sentence.

        Examples
        --------
        >>> MixingTime(5.0, 5, 1.0, "exact averaging").sentence()
        'effective mixing time 5 (tau/p = 5/1, exact averaging)'
        """
        return f"effective mixing time {self.value:.4g} (tau/p = {self.period}/{self.p:.4g}, {self.method})"


@dataclass(frozen=True)
class Transient:
    """The number of iterations until DSGD reaches linear speed-up, with the bound's constant factors set to 1.

    The absolute counts are not meaningful. Ratios are meaningful between two schedules if both have a `MixingTime` over
    a single round, or both over several rounds. Otherwise, only the growth with n can be compared.

    Attributes
    ----------
    iid
        Transient iterations if all nodes have the same data distribution, L r0 n^3 h^2 / sigma^2.
    non_iid
        Transient iterations with the given heterogeneity, L r0 n^3 max(h^2 / sigma^2, zeta^4 h^4 / sigma^6). The first
        two terms of the bound become equal between this number and 4 times this number.
    h
        The effective mixing time.
    smoothness, initial_gap, noise, heterogeneity
        L, r0, sigma and zeta.
    """

    iid: float
    non_iid: float
    nodes: int
    h: float
    smoothness: float
    initial_gap: float
    noise: float
    heterogeneity: float

    def with_mixing_time(self, h: float) -> Transient:
        """Return the iterations for another effective mixing time, with the same constants."""
        return transient_iterations(
            self.nodes,
            h,
            smoothness=self.smoothness,
            initial_gap=self.initial_gap,
            noise=self.noise,
            heterogeneity=self.heterogeneity,
        )

    def sentence(self, iid: str = "", non_iid: str = "") -> str:
        """Summarise the result in one sentence. The arguments replace its two numbers, as by estimates with errors.

        Examples
        --------
        >>> transient_iterations(16, 4).sentence()
        'linear speed-up after about 6.55e+04 iterations with i.i.d. data, 1.05e+06 with non-i.i.d. (unit constants)'
        """
        if self.h == inf:
            return "no linear speed-up is guaranteed, because the consensus error may not shrink"
        constants = f"L {self.smoothness:g}, r0 {self.initial_gap:g}, sigma {self.noise:g}, zeta {self.heterogeneity:g}"
        if (self.smoothness, self.initial_gap, self.noise, self.heterogeneity) == (1, 1, 1, 1):
            constants = "unit constants"
        iid = iid or f"about {self.iid:.3g}"
        non_iid = non_iid or f"{self.non_iid:.3g}"
        return f"linear speed-up after {iid} iterations with i.i.d. data, {non_iid} with non-i.i.d. ({constants})"


def effective_mixing_time(source: HasRule | Kind | MixingMatrix, *, contraction: float | None = None) -> MixingTime:
    """Compute h = tau / p with p = 1 - ||W^(tau-1) ... W^(0) - J||_2^2, or p = 1 - expected contraction if random.

    A period that averages exactly has h = tau, although the error already falls within the period, so this metric is
    coarse. If one period does not contract (as on a de Bruijn graph), several periods are combined until they do.

    Parameters
    ----------
    source
        A schedule or a matrix with doubly stochastic rounds and one state per node.
    contraction : float, optional
        The contraction, if it is already known: ||W^(tau-1) ... W^(0) - J||_2 of a period (0 if exact averaging is
        proved), or the square root of the expected contraction of random rounds.

    Returns
    -------
    MixingTime
        For `Pairwise`, a round is a single averaging event of two nodes.

    Examples
    --------
    >>> from topokit import design
    >>> round(effective_mixing_time(design("ring", 16)).value, 2), effective_mixing_time(design("base-2", 25)).value
    (10.11, 9.0)
    """
    kind: Any = Cyclic([source]) if isinstance(source, MixingMatrix) else getattr(source, "rule", source)
    if not isinstance(kind, Kind):
        raise InputError(f"an effective mixing time needs a schedule, got {type(source).__name__}")
    if isinstance(kind, Teleport):
        raise InputError(
            "a teleportation schedule has no effective mixing time of its own: pass the schedule that is used among "
            "the active nodes, or use topokit.optimal_active_nodes for the convergence bound of teleportation"
        )
    if kind.copies > 1 or kind.mixing != "doubly-stochastic":
        what = f"{kind.copies} states per node" if kind.copies > 1 else f"{kind.mixing} rounds"
        raise InputError(f"an effective mixing time needs doubly stochastic rounds and one state per node, not {what}")
    if contraction is not None and not 0 <= contraction < inf:
        raise InputError(f"a contraction must be a nonnegative number, got {contraction}")
    if not isinstance(kind, Cyclic):
        squared_contraction = _expected_squared_contraction(kind) if contraction is None else contraction**2
        p = 1 - squared_contraction
        if p <= NORM_ROUNDING_ERROR:
            return MixingTime(inf, 1, 0.0, "no expected contraction")
        return MixingTime(1 / p, 1, p, "expected contraction")
    if contraction is None:
        contraction = prove_exact_averaging(kind.rounds, max_work=MAX_PROOF_WORK).contraction
    if contraction is None:
        raise ConvergenceError(
            f"the effective mixing time is unknown: with {kind.nodes} nodes, the contraction over one period takes "
            "too long to compute"
        )
    if contraction == 0:
        return MixingTime(float(kind.period), kind.period, 1.0, "exact averaging")
    return _mixing_time_from_contraction(kind, contraction)


def _expected_squared_contraction(kind: Kind) -> float:
    expectation = expectation_or_reason(kind)
    if isinstance(expectation, str):
        raise ConvergenceError(f"the expected contraction {expectation}")
    return expectation.value


def _mixing_time_from_contraction(kind: Cyclic, contraction: float) -> MixingTime:
    """Compute the mixing time from a period's contraction, doubling the number of periods until they contract."""
    periods = 1
    rounds = kind.rounds
    if 1 - NORM_ROUNDING_ERROR <= contraction < MAX_UNSCALED_ERROR and kind.nodes < min(kind.period, DENSE_LIMIT):
        rounds = (MixingMatrix.from_matrix(period_product(rounds)),)  # cheaper to repeat than a long period
    while contraction >= 1 - NORM_ROUNDING_ERROR:
        periods *= 2
        if periods > MAX_PERIODS or contraction >= MAX_UNSCALED_ERROR:
            return MixingTime(inf, kind.period, 0.0, f"no contraction in {count(periods // 2, 'period')}")
        longer_contraction = contraction_norm(list(rounds) * periods, max_work=MAX_PROOF_WORK)
        if longer_contraction is None:
            raise ConvergenceError(
                f"the effective mixing time is unknown: with {kind.nodes} nodes, the contraction over {periods} "
                "periods takes too long to compute"
            )
        contraction = longer_contraction
    method = "norm of a period" if periods == 1 else f"norm of {count(periods, 'period')}"
    tau = kind.period * periods
    p = (1 - contraction) * (1 + contraction)
    return MixingTime(tau / p, tau, p, method)


@converts_numpy_arguments
def transient_iterations(
    nodes: int,
    h: float,
    *,
    smoothness: float = 1.0,
    initial_gap: float = 1.0,
    noise: float = 1.0,
    heterogeneity: float = 1.0,
) -> Transient:
    """Return the number of transient iterations of DSGD, up to a constant factor.

    After the transient iterations, the linear speed-up term dominates the convergence bound. Their number is
    L r0 n^3 max(h^2 / sigma^2, zeta^4 h^4 / sigma^6). Only ratios of such numbers are meaningful. The bound ignores
    progress within a period, so do not compare a schedule that contracts in every round with one that needs several.

    Parameters
    ----------
    h : float
        The effective mixing time; see `effective_mixing_time`.
    smoothness, initial_gap : float
        L and r0 = f(x0) - f*.
    noise : float
        sigma, the standard deviation of a gradient. It must be positive: without noise there is no linear speed-up.
    heterogeneity : float
        zeta, the size of the differences between the nodes' gradients; 0 for i.i.d. data.

    Examples
    --------
    >>> found = transient_iterations(10, 2.0, heterogeneity=2.0)
    >>> found.iid, found.non_iid
    (4000.0, 256000.0)
    """
    if nodes < 1:
        raise InputError(f"the number of nodes must be at least 1, got {nodes}")
    if not h >= 1:
        raise InputError(f"an effective mixing time must be at least 1, got {h}")
    for name, value in (("smoothness", smoothness), ("initial_gap", initial_gap), ("noise", noise)):
        if not (value > 0 and isfinite(value)):
            raise InputError(f"{name} must be a positive number, got {value}")
    if not (heterogeneity >= 0 and isfinite(heterogeneity)):
        raise InputError(f"heterogeneity must be a nonnegative number, got {heterogeneity}")
    scale = smoothness * initial_gap * float(nodes) ** 3
    iid = scale * (h / noise) ** 2
    heterogeneous = 0.0  # with i.i.d. data this term vanishes, even if h is infinite
    if heterogeneity != 0:
        heterogeneous = scale * heterogeneity**4 * h**4 / noise**6
    return Transient(iid, max(iid, heterogeneous), nodes, float(h), smoothness, initial_gap, noise, heterogeneity)
