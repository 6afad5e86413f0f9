"""Read the things to compare, design their schedules for each size, weighting and seed, and name them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import networkx as nx
from scipy import sparse

from topokit.analysis.shortcuts import are_rounds
from topokit.designer import design_links, finished
from topokit.errors import GraphError, InputError, count
from topokit.graphs.links import Links
from topokit.kinds.kind import is_matrix
from topokit.names import Name, ScheduleLike, is_name, name_in_words, name_of, parameters_in_words
from topokit.network.losses import LossTable, measured_losses
from topokit.readers.objects import needs_conversion
from topokit.registry import WEIGHTS
from topokit.schedule import Schedule
from topokit.schedule.given import read_input
from topokit.skew import LabelCounts
from topokit.text.tables import distinct
from topokit.topologies.own import Named
from topokit.topologies.tree_packing import TREE_PACKING

# A row's name; its label for a paper, with parameters in words and without a size that all rows share; its schedule.
NamedRow = tuple[str, str, Schedule]


class Item(NamedTuple):
    """One of the things to compare, after it was read."""

    label: str | None
    name: str  # tells it from items whose schedules have the same name
    content: Named | Schedule | Links
    is_file: bool = False


def read_items(what: Any, weights: str | None, **reading: Any) -> list[Item]:
    """Read the first argument of `topokit.compare`."""
    items = []
    for label, given in _labelled(what):
        if is_name(given):
            items.append(Item(label, name_of(given), given))
            continue
        # As in `design_graph`, a sparse adjacency matrix may have any values.
        rule = weights or ("balanced" if sparse.issparse(given) else None)
        found = read_input(given, weights=rule, **reading)
        is_file = isinstance(given, str | Path)
        items.append(Item(label, Path(str(given)).name if is_file else found.name, found, is_file))
    names = [item.name for item in items]
    for k, item in enumerate(items):
        if names.count(item.name) > 1 and not (item.is_file or isinstance(item.content, str)):
            items[k] = item._replace(name=f"{item.name} {k + 1}" if is_name(item.content) else f"item {k + 1}")
    return items


def _labelled(what: Any) -> list[tuple[str | None, ScheduleLike]]:
    """Return the items to compare as (label, item) pairs. The label is None if the item's own name will do."""
    if are_rounds(what):  # the user may have expected one row for each
        return [(f"sequence of {count(len(what), 'graph')}", what)]
    if (
        isinstance(what, str | nx.Graph)
        or needs_conversion(what)
        or (not isinstance(what, Mapping) and is_matrix(what))
    ):
        return [(None, what)]
    if isinstance(what, Mapping):
        return list(what.items())
    return [(None, item) for item in what]


def sizes_for(items: Sequence[Item], sizes: list[int], counts: LabelCounts | None) -> list[int]:
    """Check the numbers of nodes against the files. Without any, use the first graph or schedule, or the `counts`."""
    for _, name, content, is_file in items:
        if is_file and isinstance(content, Schedule) and len(sizes) == 1 and content.nodes != sizes[0]:
            raise InputError(f"{name} has {content.nodes} nodes, but --nodes asks for {sizes[0]}")
    given = (*(item.content for item in items), counts)
    return sizes or [each.nodes for each in given if isinstance(each, Schedule | Links | LabelCounts)][:1]


class Family(NamedTuple):
    """The schedules that are compared under one name."""

    label: str | None  # the user's label for these schedules, if any
    name: str
    make: Callable[..., Schedule]  # make(nodes, seed, weights=name, weight_options=options)
    points: Sequence[tuple[int, str | None, int]]  # the (nodes, weights, seed) of each schedule
    losses: LossTable | None = None  # the rates that came with a user's links


def family_of(
    item: Item,
    sizes: Sequence[int],
    rules: Sequence[str | None],
    seeds: Sequence[int],
    on_network: Mapping[str, Any],
) -> Family:
    """Return an item's schedules for all sizes, rules and seeds that apply to it."""
    if isinstance(item.content, Schedule | Links):
        return _own_family(item, item.content, rules)
    named = Name.read(item.content)
    if not sizes:
        raise InputError(f"{item.name} is a topology: specify the number of nodes")
    if named.topology == TREE_PACKING:
        named = replace(named, parameters={**on_network, **named.parameters})
    if len(seeds) > 1:
        named.require_repeatable(max(sizes))
    points = product(sizes, rules if named.entry.leaves_weights else [None], seeds if named.is_drawn else seeds[:1])
    return Family(item.label, item.name, named.schedule, list(points))


def _own_family(item: Item, found: Schedule | Links, rules: Sequence[str | None]) -> Family:
    """Return a user's schedule as it is, or a user's links with each rule for the weights."""
    if isinstance(found, Schedule):
        return Family(item.label, item.name, lambda *_, **__: found, [(found.nodes, None, 0)])
    points = [(found.nodes, rule, 0) for rule in rules]
    return Family(
        item.label, item.name, lambda *_, **how: finished(design_links(found, **how)), points, measured_losses(found)
    )


def design_all(
    families: Sequence[Family], weight_options: Mapping[str, Any] | None, tell: Callable[[int], None]
) -> tuple[list[tuple[Family, str | None, Schedule]], list[str]]:
    """Design all schedules that exist, and list those that do not. Raise an error if a family has none at all."""
    made: list[tuple[Family, str | None, Schedule]] = []
    left_out = []
    for family in families:
        refused = []
        for nodes, rule, seed in family.points:
            optimal = rule is not None and WEIGHTS[rule].optimise is not None
            try:
                schedule = family.make(nodes, seed, weights=rule, weight_options=weight_options if optimal else None)
            except GraphError as error:
                refused.append(error)
                continue
            made.append((family, rule, schedule))
            tell(len(made))
        if len(refused) == len(family.points):
            is_named = family.name.partition(":")[0] in str(refused[0]).split() or len(families) == 1
            raise refused[0] if is_named else GraphError(f"{family.name}: {refused[0]}")
        if refused:
            number = count(len(family.points), "schedule")
            left_out.append(f"{family.name}: {len(refused)} of {number} left out: {refused[0]}")
    return made, left_out


def named_rows(made: Sequence[tuple[Family, str | None, Schedule]], swept: bool, several_rules: bool) -> list[NamedRow]:
    """Name each row. In a sweep, the rows of a family share a name, because other columns distinguish them."""
    if swept:
        return [(each.label or each.name, each.label or name_in_words(each.name), one) for each, _, one in made]
    schedules = [schedule for _, _, schedule in made]
    suffix = f"-{schedules[0].nodes}" if len({schedule.nodes for schedule in schedules}) == 1 else ""
    names, labels, sources, worded_sources = [], [], [], []
    for family, rule, schedule in made:
        names.append(family.label or schedule.name)
        labels.append(family.label or name_in_words(schedule.name.removesuffix(suffix)))
        varied = rule if several_rules else None
        sources.append(varied or family.name)
        worded_sources.append(varied or parameters_in_words(family.name) or family.name)
    return list(zip(distinct(names, sources), distinct(labels, worded_sources), schedules, strict=True))
