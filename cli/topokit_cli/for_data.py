"""``--label-counts``: read each node's label counts, and renumber a schedule for them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from topokit_cli.options import header_for
from topokit_cli.output import Ticker, out

if TYPE_CHECKING:
    from topokit.schedule import Schedule
    from topokit.skew import LabelCounts
    from topokit_cli.design_options import DesignOptions


def read_label_counts(path: str | None, header: str | None) -> LabelCounts | None:
    """Read the file if one was passed, and print how it was read."""
    if path is None:
        return None
    from topokit.skew import as_label_counts

    counts = as_label_counts(path, header=header_for("label_counts", header))
    out.notes(path, counts.notes)
    return counts


def placed_for_data(schedule: Schedule, counts: LabelCounts, options: DesignOptions, pinned: Sequence[int]) -> Schedule:
    """Renumber the nodes so that they disagree least."""
    from topokit.learned import place_for_data

    placed = place_for_data(
        schedule, counts, seed=options.seed, time_limit=options.shares[1], progress=Ticker(), pinned=pinned
    )
    if options.graph is not None and placed != schedule:
        out.note(
            "--place moved nodes to other positions in the graph, so its edges now connect different nodes; to use "
            "only the graph's edges, pass --learn instead"
        )
    return placed
