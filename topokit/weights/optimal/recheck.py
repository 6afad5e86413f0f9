"""Verify a schedule file's claim that its weights are optimal, using only the file."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from topokit.errors import ScheduleError
from topokit.graphs.adjacency import adjacency_of_edges
from topokit.kinds import Cyclic
from topokit.matrix import FloatArray, MixingMatrix
from topokit.schedule import Schedule
from topokit.schedule.origin import RECIPE_KEY
from topokit.spectral import beta, is_symmetric
from topokit.spectral.laplacians import without_diagonal
from topokit.system.search import STOP_REASON_SUFFIXES
from topokit.text.inexact import format_lower_bound, format_upper_bound
from topokit.weights.optimal.certificate import Certificate, relative_duality_gap
from topokit.weights.optimal.problem import WeightProblem, describe_weights

OPTIMALITY_KEY = "optimality"  # key of the optimality claim in a schedule's provenance
UNCERTIFIED_METHODS = ("network", "period")  # heuristic methods, whose results have no certificate
STOP_REASON_TEXTS = {**STOP_REASON_SUFFIXES, "end": "; the solver could do no better"}
MAX_CLAIMED_VALUE = 1e6  # larger values in a file are rejected as malformed
MIN_WIDTH_TO_SHOW_STOP_REASON = 1e-6  # below this certificate width, it and the reason for stopping are not shown
CLAIM_TOLERANCE = 1e-9  # tolerance when checking constraints, bounds and claimed values


@dataclass(frozen=True)
class Optimality:
    """The result of verifying a schedule's certificate: its SLEM, and a lower bound for weights of its kind."""

    objective: str
    slem: float
    lower: float
    width: float
    method: str
    edges: int
    unused: int
    limits: str
    stopped: str
    directed: bool = False

    def sentence(self, *, as_gap: bool = False) -> str:
        """Describe what is proved in one sentence. `as_gap` states a SLEM as a spectral gap, with fewer digits."""
        kind = describe_weights(directed=self.directed, nonnegative=self.objective == "fmmc", limits=self.limits)
        edges = "this one edge" if self.edges == 1 else f"these {self.edges} edges"
        if self.unused:
            edges += f" ({self.unused} of them unused)"
        metric = "beta" if self.directed else "SLEM"
        better = f"a {metric} below {format_lower_bound(self.lower, 8)}"
        if as_gap and not self.directed:  # 1 - beta is not the spectral gap
            better = f"a spectral gap above {format_upper_bound(1 - self.lower, 4)}"
        proof = f"proved: no {kind} on {edges} have {better} on reliable links"
        if self.width < MIN_WIDTH_TO_SHOW_STOP_REASON:
            return proof
        solver = f"({self.method}){STOP_REASON_TEXTS.get(self.stopped, '')}"
        if self.lower <= 0:
            return f"no lower bound on the {metric} was found {solver}"
        return f"{proof}; certificate width {self.width:.2g} {solver}"


def provenance_without_certificates(provenance: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a schedule's provenance without the bulky certificates, for display."""
    short = dict(provenance)
    for part, stored in provenance.items():
        if isinstance(stored, Mapping):
            short[part] = {key: value for key, value in stored.items() if key != "certificate"}
    short.pop(RECIPE_KEY, None)  # its hashes tell a reader nothing
    return short


def check_optimality(schedule: Schedule) -> Optimality | None:
    """Verify the optimality certificate in a schedule's provenance.

    Return None if the schedule does not claim provably optimal weights. Raise `ScheduleError` if the claim is not
    proved.
    """
    stored = schedule.provenance.get(OPTIMALITY_KEY)
    if stored is None or (isinstance(stored, Mapping) and stored.get("method") in UNCERTIFIED_METHODS):
        return None
    if not isinstance(stored, Mapping) or "certificate" not in stored:
        raise ScheduleError("the file claims optimal weights without a certificate to prove it")
    if not isinstance(schedule.rule, Cyclic) or schedule.rule.period != 1:
        raise ScheduleError(
            "a certificate of optimal weights applies to a single matrix, but this schedule has several rounds"
        )
    content = stored["certificate"]
    if not isinstance(content, Mapping):
        raise ScheduleError(
            "the certificate is malformed: expected an object with the keys 'edges', 'left' and 'prices'"
        )
    certificate = Certificate.from_dict(schedule.nodes, content)
    problem = certificate.problem
    weights = _weights_on_certificate_edges(schedule.rule.rounds[0], problem)
    excess = problem.excess(weights)
    if excess > CLAIM_TOLERANCE:
        raise ScheduleError(f"the schedule's weights violate the limits of the certificate by {excess:.3g}")
    slem = beta(schedule.rule.rounds[0])
    lower = min(certificate.bound(slem), slem)
    claimed = _read_claimed_number(stored, "lower")
    if claimed > lower + CLAIM_TOLERANCE:
        raise ScheduleError(
            f"the certificate is rejected: the file claims that no {problem.describe_weights()} have a "
            f"{problem.metric} below {claimed:.10g}, but the certificate proves only {lower:.10g}"
        )
    claimed = _read_claimed_number(stored, "slem")
    if abs(claimed - slem) > CLAIM_TOLERANCE:
        raise ScheduleError(
            f"the file claims a {problem.metric} of {claimed:.10g} for its optimal weights; its matrix has {slem:.10g}"
        )
    return Optimality(
        objective=problem.name,
        slem=slem,
        lower=lower,
        width=relative_duality_gap(slem, lower),
        method=str(stored.get("method", "unknown method")),
        edges=len(problem.edges),
        unused=int((weights == 0).sum()),
        limits=problem.describe_limits(),
        stopped=str(stored.get("stopped", "")),
        directed=problem.directed,
    )


def _read_claimed_number(stored: Mapping[str, Any], name: str) -> float:
    claimed = stored.get(name)
    if isinstance(claimed, bool) or not isinstance(claimed, (int, float)) or abs(claimed) > MAX_CLAIMED_VALUE:
        raise ScheduleError(
            f"the file's provenance.{OPTIMALITY_KEY}.{name} must be a number from {-MAX_CLAIMED_VALUE:g} to "
            f"{MAX_CLAIMED_VALUE:g}, got {claimed!r}"
        )
    return claimed


def _weights_on_certificate_edges(W: MixingMatrix, problem: WeightProblem) -> FloatArray:
    """Return the matrix's weights on the certificate's edges. Raise `ScheduleError` if the matrix uses other edges."""
    u, v = problem.edges.T
    A = W.to_csr()
    listed = adjacency_of_edges(problem.nodes, problem.edges, directed=problem.directed).T
    if not (problem.directed or is_symmetric(W, CLAIM_TOLERANCE)):
        raise ScheduleError("the certificate is for symmetric weights, but the schedule's weights are not symmetric")
    if listed.max() > 1:
        raise ScheduleError("the certificate is malformed: it lists an edge twice")
    unlisted = without_diagonal(A - A.multiply(listed)).tocoo()
    if unlisted.nnz:
        edge = f"{unlisted.col[0]}-{unlisted.row[0]}"
        raise ScheduleError(f"the certificate is for a graph without the edge {edge}, which the schedule uses")
    return np.asarray(A[v, u], dtype=np.float64).ravel()
