"""Renumber the nodes of a schedule, so that the neighbours of each node hold the classes that the node lacks."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import numpy as np

from topokit.learned.placement.assignment import search_assignment
from topokit.learned.placement.renumbering import renumbered, require_renumberable, validate_pinned_nodes
from topokit.learned.restarts import COST_SIGNIFICANT_DIGITS
from topokit.matrix import IntArray
from topokit.schedule import Schedule
from topokit.schedule.model import require_schedule
from topokit.schedule.recipe import records_recipe
from topokit.skew import LabelCountsLike, as_label_counts
from topokit.skew.disagreement import bias_gram_matrix, disagreement_quadratic_form
from topokit.system.arguments import checks_keywords
from topokit.system.search import STOP_REASON_SUFFIXES, Search, Tell, deadline_of, make_value_reporter

MAX_RESTARTS = 200
MAX_OPERATIONS = 2**27  # restarts times nodes^3, since a descent takes about n swaps of n^2 operations


@checks_keywords
@records_recipe
def place_for_data(
    schedule: Schedule,
    label_counts: LabelCountsLike,
    *,
    seed: int = 0,
    time_limit: float | None = None,
    progress: Tell | None = None,
    pinned: Iterable[int] = (),
) -> Schedule:
    """Renumber a schedule to minimise the disagreement that `topokit.skew.data_disagreement` predicts.

    Parameters
    ----------
    schedule : Schedule
        A cyclic schedule, or one that draws rounds or matchings from a list.
    label_counts : array_like of shape (nodes, classes), mapping, str or Path
        Anything that `topokit.skew.as_label_counts` accepts.
    time_limit : float, optional
        Seconds after which to return the best numbering so far. Ctrl-C has the same effect.
    progress : callable, optional
        Called for every better numbering.
    pinned : iterable of int
        Nodes that keep their position in the schedule.

    Returns
    -------
    Schedule
        The data stays where it is: node i still holds row i of the counts, and keeps its name and its rank.
        ``provenance["search"]`` has the disagreement ``before`` and after (``value``) the search.

    Raises
    ------
    InputError
        If the counts are invalid or belong to other nodes, or if the schedule cannot be renumbered or used by D-SGD.

    Examples
    --------
    >>> from topokit import design
    >>> cats, dogs = [9, 0], [0, 9]
    >>> placed = place_for_data(design("ring", 4), [cats, cats, dogs, dogs])
    >>> placed.round(0).to_dense()[0].round(2).tolist()  # the first node with cats mixes with both nodes with dogs
    [0.33, 0.0, 0.33, 0.33]
    """
    require_schedule(schedule)
    deadline = deadline_of(time_limit)
    counts = as_label_counts(label_counts).of_free_nodes(schedule.names)
    pinned_nodes = validate_pinned_nodes(pinned, schedule.nodes)
    require_renumberable(schedule)
    form = disagreement_quadratic_form(schedule)
    products = bias_gram_matrix(counts)

    def cost(place: IntArray) -> tuple[float, float]:
        value = np.vdot(form, products[np.ix_(place, place)])
        return float(f"{value:.{COST_SIGNIFICANT_DIGITS - 1}e}"), 0.0  # rounded, so that all ranks break ties alike

    # The rows of the form sum to 0, so the cost is a constant plus the sum of flow times the squared distances between
    # the biases: positions that hardly affect each other have a large flow, and get similar data.
    flow = (form.max() - form) / (np.ptp(form) or 1.0)
    np.fill_diagonal(flow, 0.0)
    distance = np.diag(products) + np.diag(products)[:, None] - 2 * products
    tell = make_value_reporter(progress, "disagreement {0[0]:.4g}")
    search: Search[IntArray] = Search(deadline, tell_cost=tell)
    restarts = min(MAX_RESTARTS, MAX_OPERATIONS // schedule.nodes**3)
    search_assignment(search, flow, distance, pinned_nodes, np.random.default_rng(seed), cost, restarts=restarts)
    before = cost(np.arange(schedule.nodes))[0]
    value = search.cost[0]
    summary = (
        f"placed for the data: disagreement {value:.4g} (before: "
        f"{before:.4g}){STOP_REASON_SUFFIXES.get(search.stopped, '')}"
    )
    entry = {"objective": "disagreement", "value": value, "before": before, "seed": seed, "stopped": search.stopped}
    amplification = schedule.origin.search.amplification
    if amplification is not None:
        entry["amplification"] = amplification
    placed = renumbered(schedule, search.best, placement=schedule.placement)
    provenance = {**placed.provenance, "search": entry | {"summary": summary}}
    names = schedule.labels or counts.names
    if names:
        provenance["labels"] = list(names)
    return replace(placed, provenance=provenance)
