"""Learned time-varying graphs: search for short periodic sequences of rounds with few peers per node.

With one peer per round and one copy of the values, base-2 averages exactly in about 2 log2 n rounds if n is not a power
of two. Other weights need fewer rounds. For each choice of pairs, these weights solve a system of polynomial equations,
and the search is over the pairs. The search starts from `topokit.constructions.euclid`, which generalises
the sequences found for small n.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal

import numpy as np

from topokit.errors import InputError
from topokit.learned.limits import Limits
from topokit.learned.sequences.host_sequences import DEFAULT_HOST_STEPS, MIN_ERROR_REDUCTION, host_sequence
from topokit.learned.sequences.learned_sequence import BestSequenceTracker, LearnedSequence
from topokit.learned.sequences.sequence_search import DEFAULT_ANNEALING_STEPS, SequenceSearch, edge_colouring_rounds
from topokit.matrix import BoolArray
from topokit.network.cost import require_same_node_count
from topokit.network.model import Network
from topokit.schedule.recipe import records_further_request, records_recipe
from topokit.system.integers import converts_numpy_arguments
from topokit.system.search import Tell


@converts_numpy_arguments
@records_further_request  # `records_recipe` takes weights="equal" for the name of a user's weighting
@records_recipe
def learn_sequence(
    nodes: int,
    *,
    degree: int = 1,
    period: int | None = None,
    allowed: BoolArray | None = None,
    network: Network | None = None,
    message_bytes: str | float | None = None,
    weights: Literal["free", "equal"] = "free",
    nonnegative: bool = True,
    directed: bool = False,
    seed: int = 0,
    steps: int | None = None,
    deadline: float = np.inf,
    tell: Tell | None = None,
    on_better: Callable[[LearnedSequence], None] | None = None,
) -> LearnedSequence:
    """Search for a short periodic sequence of rounds with few peers per node, exact if possible.

    Parameters
    ----------
    degree : int, default 1
        Maximum number of peers per node per round. With one peer, the rounds are matchings.
    period : int, optional
        Number of rounds. By default, the search returns the shortest exact sequence that it finds or, if it finds none,
        the sequence with the best contraction per round.
    allowed : ndarray of bool, shape (n, n), optional
        Symmetric mask of the pairs that may exchange. Default: all pairs.
    network, message_bytes : optional
        If given, minimise the time to reduce the consensus error 1000-fold on this network instead; see
        `host_sequence`.
    weights : {"free", "equal"}
        With "free", every edge has its own weight. With "equal", all weights are 1/(degree + 1), so pairs take their
        mean.
    nonnegative : bool, default True
        Whether all weights, including self weights, must be at least 0. Negative weights can save messages, but some
        rounds then amplify the error, and training needs a much smaller learning rate.
    directed : bool, default False
        Whether a node may receive from one peer and send to another, with the same number of messages. If the period is
        too short for exact averaging, this improves the contraction. Requires `period`.
    steps : int, optional
        Steps of simulated annealing for each period that is tried. Default: 1000, or 400 if `network` is given.
    deadline, tell, on_better
        The value of `time.monotonic` at which to stop; callbacks for progress, and for every better sequence.

    Returns
    -------
    LearnedSequence
        The rounds are symmetric unless `directed` is True. If pairs, period and weights are all unconstrained, the
        sequence is never longer than `base_graph` of this degree or, with one peer, than `euclid_sequence`. It is
        provably the shortest only if its length equals `bound`. After Ctrl-C, the best sequence so far is returned.

    Raises
    ------
    GraphError
        If the allowed pairs do not connect the nodes. On a network, only pairs with links in both directions count.

    Examples
    --------
    Base-2 needs four rounds for six nodes:

    >>> found = learn_sequence(6)
    >>> found.sentence()
    '3 rounds, exact (at least 3 are needed with 1 peer per round); no such sequence is shorter'
    """
    _check_arguments(degree, period, steps, weights)
    limits = Limits(nodes, allowed=allowed)
    if network is not None:
        require_same_node_count(nodes, network)
        limits = Limits.of_network(network, allowed=allowed)
    limits.require()
    if directed and (period is None or network is not None):
        raise InputError(
            "the search for directed rounds needs a period and does not support a network; pass a period and no network"
        )
    if network is not None:
        if message_bytes is None:
            raise InputError("message_bytes, the size of a message, is required with a network")
        if period is not None or weights != "free":
            raise InputError("on a network, the search chooses the period and the weights; omit both")
        return host_sequence(
            network,
            message_bytes,
            degree=degree,
            allowed=limits.pairs,
            nonnegative=nonnegative,
            seed=seed,
            steps=steps or DEFAULT_HOST_STEPS,
            deadline=deadline,
            tell=tell,
            on_better=on_better,
        )
    best = BestSequenceTracker(deadline, tell, on_better)
    search = SequenceSearch(
        best, limits.pairs, degree, nonnegative, seed, steps or DEFAULT_ANNEALING_STEPS, weights == "free", directed
    )
    with best.running(nodes):
        if period is None:
            search.find_shortest()
        else:
            search.find_with_period(period)
    return _replace_if_not_converging(best.result(), limits.pairs, degree, period, directed)


def _check_arguments(degree: int, period: int | None, steps: int | None, weights: str) -> None:
    for name, value in (("degree", degree), ("period", period), ("steps", steps)):
        if value is not None and value < 1:
            raise InputError(f"the {name} must be at least 1, got {value}")
    if weights not in ("free", "equal"):
        raise InputError(f"weights is {weights!r}; expected 'free' or 'equal'")


def _replace_if_not_converging(
    sequence: LearnedSequence, pairs: BoolArray, degree: int, period: int | None, directed: bool
) -> LearnedSequence:
    """Replace a sequence that does not converge by rounds from an edge colouring of the allowed pairs.

    If no colouring fits the period, and the time limit or Ctrl-C ended the search, raise `InputError`.
    """
    if sequence.exact or sequence.contraction <= 1 - MIN_ERROR_REDUCTION:
        return sequence
    if not directed:
        rounds = edge_colouring_rounds(pairs, degree, period)
        if rounds is not None:
            return LearnedSequence.of(rounds, sequence.bound, "edge colouring", stopped=sequence.stopped)
    if sequence.stopped in ("time", "interrupt"):
        raise InputError("no sequence whose rounds connect all nodes was found: allow more time, or more rounds")
    return sequence
