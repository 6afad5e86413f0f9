"""Describe in words how a schedule was made, for the last table of the page."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from topokit.analysis.report import Report
from topokit.graphs.provenance import read_stored_links
from topokit.schedule import Schedule
from topokit.schedule.origin import RECIPE_KEY
from topokit.text.tables import format_for_display

MAX_VALUE_CHARACTERS = 600  # longer values are truncated to this many characters
# The pictures, the metrics and the notes of the page already state these entries.
KEYS_SHOWN_ELSEWHERE = {"positions", "graph_links", "optimality", "packing", "columns", "trace", "loss_rates"}
FIRST_KEYS = ("topology", "parameters", "weights", "seed")  # a file stores its entries in alphabetical order
# These entries let topokit recognize a schedule or match its nodes, and tell a reader nothing.
INTERNAL_KEYS = {
    "all_pairs_linked",
    RECIPE_KEY,
    "aliases",
    "designed_for",
    "draw_of_seed_0",
    "ids",
    "listing",
    "of",
    "replaces",
    "rival",
    "unused_links",
    "weights_got_attributes",
}
ROW_LABELS = {
    "connectivity": "algebraic connectivity",
    "labels": "node names",
    "memory": "memory of the ranking",
    "order": "order of the nodes",
    "removed": "removed nodes",
    "topokit": "version of topokit",
    "weights_seed": "seed of the weights",
}
SEARCH_ROW_LABELS = {"objective": "objective of the search", "method": "found by", "seed": "seed of the search"}
STOP_REASONS = {
    "end": "after its last step",
    "bound": "at a result that cannot be improved",
    "time": "at the time limit",
    "interrupt": "when it was interrupted",
}


def provenance_rows(schedule: Schedule, report: Report) -> list[tuple[str, str]]:
    """Return a label and a text for each entry of the provenance that the rest of the page does not state.

    A file's provenance may hold anything. Entries that topokit does not know are listed under their keys.

    Examples
    --------
    >>> from topokit import analyze, design
    >>> schedule = design("random-regular:degree=3", 8)
    >>> provenance_rows(schedule, analyze(schedule))[:3]
    [('topology', 'random-regular'), ('parameters', 'degree=3'), ('weights', 'uniform')]
    """
    entries = dict.fromkeys(key for key in FIRST_KEYS if key in schedule.provenance)  # this fixes their order
    entries.update(schedule.provenance)
    if schedule.labels:
        entries["labels"] = schedule.names.display_names()
    if report.without is not None and report.without.is_repaired:  # the provenance has only their former ranks
        entries["without"] = list(report.without.lost)
    if "added_links" in entries:
        entries["added_links"] = _name_added_links(schedule)
    rows = []
    for key, value in entries.items():
        if key in KEYS_SHOWN_ELSEWHERE or key in INTERNAL_KEYS:
            continue
        if key == "notes":
            rows += [("note", note) for note in schedule.notes if note not in report.notes]
        elif key == "search" and isinstance(value, Mapping):
            rows += _search_rows(value)
        else:
            rows.append((ROW_LABELS.get(key, str(key).replace("_", " ")), _format_entry(value)))
    return [(label, _truncate(text)) for label, text in rows if text]


def _search_rows(search: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Describe how a search ran. Its results are among the page's metrics and notes."""
    rows = [(label, _format_entry(search[key])) for key, label in SEARCH_ROW_LABELS.items() if key in search]
    if "stopped" in search:
        reason = _format_entry(search["stopped"])
        rows.append(("the search stopped", STOP_REASONS.get(reason, reason)))
    return rows


def _name_added_links(schedule: Schedule) -> list[str]:
    links = read_stored_links(schedule.provenance, schedule.nodes, "added_links")
    names = schedule.names.display_names()
    return [f"{names[u]} - {names[v]}" for u, v in links.tolist()]


def _format_entry(value: Any) -> str:
    """Format a list as its items, and a mapping as on the command line. Both give an empty text if they are empty."""
    if isinstance(value, Mapping):
        return ", ".join(f"{key}={_format_item(item)}" for key, item in value.items())
    if isinstance(value, list | tuple) and not any(map(_is_nested, value)):
        return ", ".join(map(format_for_display, value))
    return _format_item(value)


def _format_item(value: Any) -> str:
    if _is_nested(value):
        return json.dumps(_round_floats(value), ensure_ascii=False, default=str)
    return format_for_display(value)


def _is_nested(value: Any) -> bool:
    return isinstance(value, Mapping | list | tuple)


def _round_floats(value: Any) -> Any:
    """Round all floats in nested lists and mappings for display."""
    if isinstance(value, Mapping):
        return {key: _round_floats(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [_round_floats(each) for each in value]
    return float(format_for_display(value)) if isinstance(value, float) else value


def _truncate(text: str) -> str:
    if len(text) > MAX_VALUE_CHARACTERS:
        return text[:MAX_VALUE_CHARACTERS] + " ..."
    return text
