"""The calculator behind a report. `structure`, `rates` and `costs` each define a part of its metrics."""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from functools import cached_property
from typing import Any, Self

from topokit.analysis.bottleneck import Bottleneck, GraphDetails, find_bottleneck
from topokit.analysis.costs import CostMetrics
from topokit.graphs.adjacency import as_csr
from topokit.kinds import Trees
from topokit.kinds.failing import Failing
from topokit.node_names import Name
from topokit.spectral import DENSE_LIMIT
from topokit.spectral.groups import translation_group_shape


class Metrics(CostMetrics):
    """Computes each metric of a schedule's rule when it is first read. `Report` describes the metrics.

    Parameters
    ----------
    rule : Kind
        The ``rule`` of a schedule.
    seed : int
        Seed of the simulated consensus.
    notes : sequence of str
        The first notes.
    label_counts, memory, rounds_per_step
        The arguments of the steady distance. The counts are in the order of the nodes.

    Attributes
    ----------
    notes : tuple of str
        A log, to which a computation adds the reason if its metric is missing or inexact.
    is_lower_bound : bool
        Whether the gap that was computed may be too small.
    gap_error : float
        The estimated error of that gap, if it comes from an eigenvalue that is sensitive to rounding.
    unknown : mapping
        The note on each computation that did not converge, by the subject of the note.

    Examples
    --------
    >>> from topokit import design
    >>> round(Metrics(design("hypercube", 16).rule).gap_per_round, 12)
    0.4
    """

    labels: Sequence[Name] | None = None  # the names of the nodes; set them with `with_values`
    graph_details = GraphDetails()

    @cached_property
    def bottleneck(self) -> Bottleneck | None:
        """The sparsest cut found in a fixed undirected graph, also if its links fail."""
        rule = self.rule.base if isinstance(self.rule, Failing) else self.rule
        if rule.period != 1 or isinstance(rule, Trees) or self.copies > 1 or not self.connected:
            return None
        W = rule.round(0)
        if self.nodes > DENSE_LIMIT and translation_group_shape(as_csr(W)) is not None:
            return None  # the other metrics of such a graph have formulas, and take less time than an eigenvector
        link_failures = self.rule.link_failures if isinstance(self.rule, Failing) else 0
        return find_bottleneck(W, self.labels, self.graph_details, link_failures)

    @classmethod
    def computes(cls, name: str) -> bool:
        """Return whether `name` is a metric that is computed on first access."""
        return isinstance(getattr(cls, name, None), cached_property)

    def has_value(self, name: str) -> bool:
        """Return whether `name` is an input, or a metric that has been computed."""
        return name in vars(self)

    def with_values(self, **values: Any) -> Self:
        """Return a copy with some inputs or metrics replaced. The metrics that it has yet to compute use them."""
        changed = copy(self)
        for name, value in values.items():
            setattr(changed, name, value)
        return changed
