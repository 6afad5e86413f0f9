"""Negative eigenvalues limit the learning rate. Scaling the weights towards the identity raises them.

Take a quadratic loss, and let h be its curvature times the learning rate. An overlapped step with mixed momentum b is

    m+ = b W m + h x,    x+ = W x - m+

Along an eigenvector of W with the real eigenvalue l, this is stable only for h < (1 + l)(1 + b l). Plain SGD has b = 0.
The weights with the largest spectral gap have an l near -1, and so allow hardly any learning rate. The scaled weights
I + s (W - I) use the same links, and have the eigenvalues 1 - s (1 - l).

Other schedules than one symmetric matrix have no such formula. One round of `base-2` on 17 nodes has the eigenvalue
-0.88, and does no harm, because the next rounds remove what it leaves. They are therefore judged by simulating the
steps above, at the largest h that a given eigenvalue would allow. Gradient tracking, quasi-global momentum and outer
steps use the same simulation, `stays_bounded`, with their own equations.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from math import floor, inf
from typing import Any, TypeAlias

import numpy as np
from scipy import sparse

from topokit.convergence.steps import guaranteed_round_sequences, preserves_mean
from topokit.graphs.adjacency import as_csr, largest_row_sum
from topokit.kinds import Cyclic, Kind, Sampled
from topokit.kinds.caching import cached_by_rounds
from topokit.kinds.faults import find_property_violation
from topokit.kinds.steps import MAX_ROUNDS_PER_STEP, LazyMatrixProduct, rounds_of_step
from topokit.matrix import FloatArray, MixingMatrix
from topokit.spectral import DENSE_LIMIT, Interval, is_symmetric
from topokit.spectral.groups import fourier_eigenvalues, translation_group_shape
from topokit.spectral.lanczos import LanczosSettings, lanczos

# Overlapped steps scale weights whose smallest eigenvalue is below a threshold. Below these values, small
# classifiers train clearly worse. Metropolis-Hastings weights stay above them up to the degrees 7 and 4.
EIGENVALUE_THRESHOLD = -0.75
MIXED_MOMENTUM_EIGENVALUE_THRESHOLD = -0.6  # with mixed momentum
TARGET_EIGENVALUE = -1 / 3  # the smallest eigenvalue after scaling
SUSPECT_EIGENVALUE = -0.5  # a smaller eigenvalue is a likely cause if a run diverges
TYPICAL_MOMENTUM = 0.9  # the usual value; the optimizer's own may change during a run
# Eigenvalues are rounded, so that a ring's -1/3 or a torus's -0.6 is the same number on all machines.
EIGENVALUE_DIGITS = 12
LANCZOS_TOLERANCE = 0.005  # of the bounds from an iteration; its estimate is far more accurate

MIN_SIMULATED_STEPS = 300  # of a simulation
DEFAULT_SIMULATED_STEPS = 1000  # these reveal a growth of 0.5 % per round; random rounds take too long to draw
MAX_SIMULATED_STEPS = 3000
DIVERGENCE_THRESHOLD = 200.0  # with noise of size 1 in each step, stable values stay below about 30
FLAT_LR_TIMES_CURVATURE = 0.001  # the learning rate times the curvature in a flat direction of the loss
SCALE_SHRINK_FACTOR = 0.9  # the ratio of two scales that are tried

POWER_ITERATIONS = 30  # of the iteration that looks for an error that a step amplifies
AMPLIFIED_ROUNDING_WARNING = (
    "single rounds of this schedule amplify the rounding errors of 16-bit parameters and of rounded messages, so "
    "training can diverge; use float32 parameters, and no message dtype"
)

MixFunction: TypeAlias = Callable[[Any], Any]  # applies the rounds of a step to an array with one value per node


@dataclass(frozen=True)
class Scaling:
    """The factor s of the weights I + s (W - I), and what is wrong with W, as words that follow a schedule's name."""

    scale: float = 1.0
    fault: str = ""

    def sentence(self, name: str, method: str) -> str:
        """Say why and how `method` scales the weights of the schedule `name`."""
        return (
            f"{name} {self.fault}, which can make {method} diverge, so this run scales the weights towards the "
            f"identity, and mixes with {1 - self.scale:g} I + {self.scale:g} W"
        )


def smallest_eigenvalue(matrix: MixingMatrix) -> float:
    """Return the smallest eigenvalue of a symmetric mixing matrix.

    Examples
    --------
    >>> from topokit import design
    >>> smallest_eigenvalue(design("hypercube", 16).round(0))
    -0.6
    """
    W = as_csr(matrix)
    if (shape := translation_group_shape(W)) is not None:
        value = float(fourier_eigenvalues(W, shape).real.min())
    elif matrix.nodes <= DENSE_LIMIT:
        value = float(np.linalg.eigvalsh(W.toarray())[0])
    else:
        # `spectrum` may stop before it has reached this end. Without a time limit, all ranks get the same result.
        settings = LanczosSettings(tolerance=LANCZOS_TOLERANCE, max_seconds=inf)
        spectrum_range = Interval(-largest_row_sum(W), largest_row_sum(W))
        work = W.nnz + 8 * matrix.nodes
        ends = lanczos(
            lambda x: W @ x, matrix.nodes, spectrum_range, lambda low, _, width: low.width > width, work, settings
        )
        value = ends.low.upper
    return round(value, EIGENVALUE_DIGITS) + 0.0  # the sum turns -0 into 0


def smallest_eigenvalue_of_step(matrix: MixingMatrix, scale: float, rounds_per_step: int) -> float:
    """Return the smallest eigenvalue of a power of a scaled symmetric matrix; for an even power, a lower bound.

    Examples
    --------
    >>> swap = MixingMatrix.from_matrix([[0, 1], [1, 0]])
    >>> [smallest_eigenvalue_of_step(swap, 0.75, rounds) for rounds in (1, 2, 3)]
    [-0.5, 0.0, -0.125]
    """
    smallest = 1 - scale * (1 - smallest_eigenvalue(matrix))
    if rounds_per_step % 2 == 0:
        smallest = max(smallest, 0.0)
    return smallest**rounds_per_step


def scale_towards_identity(matrix: MixingMatrix, scale: float) -> MixingMatrix:
    """Return I + scale (W - I). Rows and columns that sum to 1 still do.

    Examples
    --------
    >>> scale_towards_identity(MixingMatrix.from_matrix([[0, 1], [1, 0]]), 0.25).to_dense().tolist()
    [[0.75, 0.25], [0.25, 0.75]]
    """
    if scale == 1:
        return matrix
    return MixingMatrix.from_matrix(scale * matrix.to_csr() + (1 - scale) * sparse.eye_array(matrix.nodes))


def stabilising_scaling(rule: Kind, threshold: float, target: float, momentum: float = 0.0) -> Scaling:
    """Return the scaling that raises the smallest eigenvalue to `target`, if it is below `threshold`.

    Parameters
    ----------
    rule : Kind
        Rounds whose rows sum to 1, with one copy of the model per node.
    threshold, target : float
        Eigenvalues above -1 and at most 0. Directed and changing rounds are compared with a symmetric matrix that has
        this eigenvalue, by the learning rate that they allow in overlapped steps.
    momentum : float
        The coefficient of the mixed momentum in those steps.

    Returns
    -------
    Scaling
        The scale has few digits, so that ranks agree on it although their processors round differently.

    Examples
    --------
    >>> from topokit import design
    >>> stabilising_scaling(design("hypercube", 16).rule, threshold=-0.5, target=-0.2)
    Scaling(scale=0.75, fault='has the smallest eigenvalue -0.6')
    """
    if rule.period == 1 and is_symmetric(rule.round(0)):
        smallest = smallest_eigenvalue(rule.round(0))
        if smallest >= round(threshold, EIGENVALUE_DIGITS):
            return Scaling()
        hundredths = floor(round(100 * (1 - target) / (1 - smallest), 6))
        return Scaling(hundredths / 100, f"has the smallest eigenvalue {smallest:.4g}")
    if _overlapped_steps_are_stable(rule, 1.0, threshold, momentum):
        return Scaling()
    scale = SCALE_SHRINK_FACTOR
    while not _overlapped_steps_are_stable(rule, scale, target, momentum):  # this ends, because the identity is stable
        scale = float(f"{SCALE_SHRINK_FACTOR * scale:.2g}")
    return Scaling(scale, f"acts like a matrix whose smallest eigenvalue is below {threshold:.4g}")


def overlap_scaling(rule: Kind, *, mixed_momentum: bool) -> Scaling:
    """Return the scaling that the trainer applies to rounds that overlap with the computation of the gradient.

    Examples
    --------
    >>> from topokit import design
    >>> overlap_scaling(design("grid", 12, weights="laplacian").rule, mixed_momentum=True).scale
    0.72
    >>> overlap_scaling(design("base", 17).rule, mixed_momentum=True).scale
    1.0
    """
    if mixed_momentum:
        return stabilising_scaling(rule, MIXED_MOMENTUM_EIGENVALUE_THRESHOLD, TARGET_EIGENVALUE, TYPICAL_MOMENTUM)
    return stabilising_scaling(rule, EIGENVALUE_THRESHOLD, TARGET_EIGENVALUE)


def cause_of_divergence(rule: Kind, name: str, rounds_per_step: int = 1) -> str:
    """Say why the weights are a likely cause of a run's divergence. Return an empty string if they are not.

    Examples
    --------
    >>> from topokit import design
    >>> cause_of_divergence(design("torus", 16).rule, "the torus")  # doctest: +ELLIPSIS
    'a likely cause is that the torus has the smallest eigenvalue -0.6, which limits the learning rate; ...'
    """
    if rounds_per_step > 1 and _overlapped_steps_are_stable(rule, 1.0, SUSPECT_EIGENVALUE, 0.0, rounds_per_step):
        return ""
    fault = stabilising_scaling(rule, SUSPECT_EIGENVALUE, SUSPECT_EIGENVALUE).fault
    if not fault:
        return ""
    return (
        f"a likely cause is that {name} {fault}, which limits the learning rate; lower the rate, or use a schedule "
        "with larger self weights"
    )


def step_amplifies_error(rule: Kind, rounds_per_step: int = 1, *, factor: float = 1.0) -> bool:
    """Return whether a step that preserves the mean can multiply the consensus error by more than `factor`.

    That needs a negative weight.

    Examples
    --------
    >>> from topokit import design
    >>> chebyshev = design("chebyshev:graph=ring,rounds=4", 16).rule
    >>> step_amplifies_error(chebyshev), step_amplifies_error(chebyshev, 4)
    (True, False)
    >>> step_amplifies_error(design("star", 12, weights="laplacian").rule)
    False
    """
    reliable = rule.without_failures
    if not isinstance(reliable, Cyclic | Sampled) or not preserves_mean(reliable, rounds_per_step):
        return False
    if find_property_violation(reliable.rounds, "nonnegative") is None:
        return False
    return any(_amplifies_an_error(run, factor) for run in guaranteed_round_sequences(rule, rounds_per_step))


def amplification_warning(rule: Kind, rounds_per_step: int, *, is_rounded: bool = False) -> str:
    """Say that training can diverge if a step amplifies errors, or else return an empty string.

    `is_rounded` says whether the messages or the parameters have less precision than float32.

    Examples
    --------
    >>> from topokit import design
    >>> amplification_warning(design("chebyshev:graph=ring,rounds=4", 16).rule, 1)  # doctest: +ELLIPSIS
    'single rounds of this schedule amplify ...; use it in plain gossip with 4 rounds per step, or choose ...'
    """
    if not step_amplifies_error(rule, rounds_per_step):
        # Unlike gradient steps, rounding adds an error in every round.
        if is_rounded and step_amplifies_error(rule):
            return AMPLIFIED_ROUNDING_WARNING
        return ""
    return (
        "single rounds of this schedule amplify the differences between the nodes, which each training step adds, so "
        f"training can diverge; {advice_on_amplification(rule)}"
    )


def advice_on_amplification(rule: Kind) -> str:
    """Say how to use rounds that amplify errors."""
    advice = "only to agree on values, and"
    if rule.period is not None and rule.period <= MAX_ROUNDS_PER_STEP and not step_amplifies_error(rule, rule.period):
        advice = f"in plain gossip with {rule.period} rounds per step, or"
    return f"use it {advice} choose a schedule with `topokit design --for training`"


def _amplifies_an_error(rounds: Sequence[MixingMatrix], factor: float) -> bool:
    """Look for an error that the product P of the rounds multiplies by more than `factor`, by iterating P'P."""
    error = np.random.RandomState(0).standard_normal(rounds[0].nodes)
    forward = LazyMatrixProduct([W.operator for W in rounds])
    backward = forward.transpose()
    for _ in range(POWER_ITERATIONS):
        error -= error.mean()
        size = np.linalg.norm(error)
        if size < 1e-9:  # only rounding errors are left
            return False
        mixed_error = forward @ (error / size)
        if np.linalg.norm(mixed_error) > factor + 1e-6:
            return True
        error = backward @ mixed_error
    return False


@cached_by_rounds
def _overlapped_steps_are_stable(
    rule: Kind, scale: float, eigenvalue: float, momentum: float, rounds_per_step: int = 1
) -> bool:
    """Simulate overlapped steps with the scaled rounds, at the largest learning rate that `eigenvalue` allows."""
    rate = (1 + eigenvalue) * (1 + momentum * eigenvalue)

    def step(mix: MixFunction, noise: FloatArray, x: FloatArray, m: FloatArray) -> tuple[FloatArray, FloatArray]:
        m = momentum * mix(m) + rate * x + noise
        return mix(x) - m, m

    return stays_bounded(rule, step, 2, scale=scale, steps=MIN_SIMULATED_STEPS, rounds_per_step=rounds_per_step)


def quasi_global_instability_warning(
    rule: Kind,
    name: str,
    momentum: float = TYPICAL_MOMENTUM,
    scale: float = 1.0,
    rounds_per_step: int = 1,
    *,
    nesterov: bool = False,
    overlapped: bool = False,
) -> str:
    """Say that quasi-global momentum can diverge on a schedule, or return an empty string if it is stable.

    This momentum repeats the change that a round has made, so a lower learning rate does not help.

    Examples
    --------
    >>> from topokit import design
    >>> [bool(quasi_global_instability_warning(design(name, 16).rule, name)) for name in ("ring", "directed-ring")]
    [False, True]
    """
    repeated = momentum**2 if nesterov else momentum  # the part of the momentum by which a step moves

    def step(mix: MixFunction, noise: FloatArray, x: FloatArray, m: FloatArray) -> tuple[FloatArray, FloatArray]:
        descent = FLAT_LR_TIMES_CURVATURE * x + repeated * m + (1 - momentum) * noise
        next_x = mix(x) - descent if overlapped else mix(x - descent)
        return next_x, momentum * m + (1 - momentum) * (x - next_x)

    if stays_bounded(rule, step, 2, scale=scale, steps=MAX_SIMULATED_STEPS, rounds_per_step=rounds_per_step):
        return ""
    return f"quasi-global momentum can diverge on the schedule {name}, at any learning rate; keep the momentum local"


def stays_bounded(
    rule: Kind,
    step: Callable[..., tuple[Any, ...]],
    states: int,
    *,
    scale: float = 1.0,
    steps: int = DEFAULT_SIMULATED_STEPS,
    rounds_per_step: int = 1,
) -> bool:
    """Simulate a linear method on the scaled rounds, and return whether its models stay bounded.

    ``step(mix, noise, *state)`` returns the next state: `states` arrays with one value per node, the models first.
    They start at zero. The simulation takes `steps` steps or a whole period, and `MIN_SIMULATED_STEPS` of random
    rounds.

    Examples
    --------
    >>> from topokit import design
    >>> [stays_bounded(design("ring", 8).rule, lambda mix, noise, x: (a * mix(x) + noise,), 1) for a in (2.9, 3.2)]
    [True, False]
    """
    # Of one symmetric matrix, only the eigenvector with the smallest eigenvalue is simulated.
    fixed_mix = None
    if rule.period == 1 and is_symmetric(rule.round(0)):
        fixed_mix = partial(np.multiply, smallest_eigenvalue_of_step(rule.round(0), scale, rounds_per_step))
    rng = np.random.RandomState(0)  # unlike a Generator, it draws the same numbers in all versions of NumPy
    state = tuple(np.zeros((states, rule.nodes)))
    num_steps = MIN_SIMULATED_STEPS
    if rule.period:
        num_steps = min(max(steps, rule.period), MAX_SIMULATED_STEPS)
    for t in range(num_steps):
        mix = fixed_mix or partial(
            _apply_scaled_rounds, [rule.round(k) for k in rounds_of_step(t, rounds_per_step)], scale
        )
        # New noise in every step also reveals a stretch of unstable rounds late in a long period.
        state = step(mix, rng.standard_normal(rule.nodes), *state)
        if np.abs(state[0]).max() > DIVERGENCE_THRESHOLD:
            return False
    return True


def _apply_scaled_rounds(rounds: list[MixingMatrix], scale: float, values: FloatArray) -> FloatArray:
    """Apply scaled rounds, without building a sparse matrix for a single product."""
    for W in rounds:
        values = (1 - scale) * values + scale * np.bincount(W.target, W.weight * values[W.source], W.nodes)
    return values
