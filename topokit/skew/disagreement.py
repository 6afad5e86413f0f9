"""The disagreement at which D-SGD settles, as a quadratic form of the nodes' label shares.

Node i has the loss h/2 |x|^2 + b_i x, where the bias b_i is its label shares minus the mean shares. With the learning
rate lr, a step shrinks a deviation from the mean by the factor DATA_DECAY = 1 - lr h, so the deviations follow

    e <- W (DATA_DECAY e - lr b).

They settle at e = -lr A b, where A = (I - DATA_DECAY W)^-1 W for a single matrix. The disagreement is the mean of
|e_i / lr|^2 over the nodes and the rounds, which is trace(b' Q b) with Q = mean(A' A) / n.

Labels do not explain all differences between gradients: the samples differ too, and momentum makes their noise persist.
Each node therefore also has a small bias of its own, in a direction that no other node shares. Without that bias, a
graph of nearly isolated groups with balanced labels would be optimal.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from topokit.errors import InputError
from topokit.matrix import FloatArray
from topokit.schedule import Schedule
from topokit.schedule.model import require_schedule
from topokit.skew.counts import LabelCounts, LabelCountsLike, as_label_counts
from topokit.skew.decay_factors import DATA_DECAY
from topokit.system.arguments import checks_keywords
from topokit.system.threads import limit_blas_threads

# The squared length of a node's own bias; the label bias of a node with one class has nearly 1.
OWN_BIAS_SQUARED_NORM = 0.02
# Random schedules are simulated for so many rounds.
BURN_IN_ROUNDS = 500
MEASURED_ROUNDS = 1000
MEASUREMENT_STRIDE = 7  # the stride of the measured rounds
MAX_PERIOD_DOUBLINGS = 14  # DATA_DECAY^(2^14) is 0 in float64
ZERO_TOLERANCE = 1e-15


@dataclass(frozen=True)
class DataDisagreement:
    """The predicted disagreement of D-SGD on given label counts. It ranks schedules, but does not predict accuracy.

    Attributes
    ----------
    value : float
        Mean squared distance of a node's model from the mean model, divided by the squared learning rate.
    shuffled : float
        The mean of `value` over all numberings of the nodes.
    """

    value: float
    shuffled: float

    def sentence(self) -> str:
        """Describe both values in one line."""
        return f"{self.value:.4g} for these label counts ({self.shuffled:.4g} if the nodes are numbered at random)"


@checks_keywords
def data_disagreement(schedule: Schedule, label_counts: LabelCountsLike) -> DataDisagreement:
    """Predict the disagreement at which D-SGD settles, if the nodes hold data with the given labels.

    Parameters
    ----------
    schedule : Schedule
        A synchronous, doubly stochastic schedule. Random schedules are simulated for 1,500 rounds.
    label_counts : array_like of shape (nodes, classes), mapping, str or Path
        Anything that `as_label_counts` accepts. Rows are matched to nodes by name if both have names.

    Raises
    ------
    InputError
        If the counts are invalid or belong to other nodes, or if D-SGD cannot use the schedule.

    Examples
    --------
    On a ring, neighbours should hold different classes:

    >>> from topokit import design
    >>> cats, dogs = [9, 0], [0, 9]
    >>> round(data_disagreement(design("ring", 4), [cats, cats, dogs, dogs]).value, 3)
    0.127
    >>> round(data_disagreement(design("ring", 4), [cats, dogs, cats, dogs]).value, 3)
    0.034
    """
    require_schedule(schedule)
    counts = as_label_counts(label_counts).of_nodes(schedule.nodes, schedule.names)
    form = disagreement_quadratic_form(schedule)
    products = bias_gram_matrix(counts)
    # The rows of both matrices sum to 0, so the mean over all permutations depends only on their traces.
    shuffled = np.trace(form) * np.trace(products) / (schedule.nodes - 1)
    return DataDisagreement(float(np.vdot(form, products)), float(shuffled))


def bias_gram_matrix(counts: LabelCounts) -> FloatArray:
    """Return the inner products of the nodes' biases, shape (n, n)."""
    bias = counts.bias
    return np.asarray(bias @ bias.T + OWN_BIAS_SQUARED_NORM * _centring_matrix(counts.nodes))


def disagreement_quadratic_form(schedule: Schedule) -> FloatArray:
    """Return Q, shape (n, n). The disagreement is the sum of the entries of Q times those of `bias_gram_matrix`."""
    _require_plain_gossip(schedule)
    form = np.zeros((schedule.nodes, schedule.nodes))
    rounds = 0
    with limit_blas_threads(schedule.nodes), np.errstate(over="ignore", invalid="ignore"):
        for response in _steady_state_responses(schedule):
            form += response.T @ response
            rounds += 1
    if not np.isfinite(form).all():
        raise InputError(f"{schedule.name} amplifies the consensus error, so its nodes never settle")
    form /= rounds * schedule.nodes
    return np.where(
        np.abs(form) < ZERO_TOLERANCE**1.5, 0.0, form
    )  # exact averaging gives 0, and not its rounding errors


def _require_plain_gossip(schedule: Schedule) -> None:
    if schedule.kind == "pairwise":
        reason = "is asynchronous"
    elif schedule.kind == "teleport":
        reason = "moves its models between the nodes"
    elif schedule.copies > 1:
        reason = "keeps two copies per node"
    elif schedule.mixing != "doubly-stochastic":
        reason = f"is {schedule.mixing}"
    else:
        return
    raise InputError(f"{schedule.name} {reason}, but label counts only apply to D-SGD with doubly stochastic rounds")


def _centring_matrix(nodes: int) -> FloatArray:
    return np.eye(nodes) - 1 / nodes


def _steady_state_responses(schedule: Schedule) -> Iterator[FloatArray]:
    """Yield the settled response A after each round of a period, or after a sample of random rounds."""
    centring = _centring_matrix(schedule.nodes)
    response = np.zeros_like(centring)
    if schedule.period is None:
        for t in range(BURN_IN_ROUNDS + MEASURED_ROUNDS):
            response = schedule.round(t) @ (DATA_DECAY * response + centring)
            if t >= BURN_IN_ROUNDS and t % MEASUREMENT_STRIDE == 0:
                yield response
        return
    period_map = centring  # maps the deviations before a period to what is left of them after the period
    for t in range(schedule.period):
        response = schedule.round(t) @ (DATA_DECAY * response + centring)
        period_map = schedule.round(t) @ (DATA_DECAY * period_map)
    for _ in range(MAX_PERIOD_DOUBLINGS):  # each pass doubles the number of periods
        if np.abs(period_map).max() < ZERO_TOLERANCE:
            break
        response = response + period_map @ response
        period_map = period_map @ period_map
    else:
        response = np.full_like(response, np.inf)
    for t in range(schedule.period):
        response = schedule.round(t) @ (DATA_DECAY * response + centring)
        yield response
