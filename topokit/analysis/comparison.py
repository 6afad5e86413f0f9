"""Compare schedules in a table, for several numbers of nodes, weightings and seeds."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import permutations, product
from numbers import Integral, Real
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import networkx as nx
from scipy import sparse

from topokit.analysis.analyzer import analyze
from topokit.analysis.figures import Cell, Column
from topokit.analysis.figures import columns as all_columns
from topokit.analysis.rates import LOWER_BOUND
from topokit.analysis.report import Report
from topokit.analysis.shortcuts import are_rounds
from topokit.analysis.table import FAILURES, NAME, VARIED, Compared, Comparison, columns_named, is_transient
from topokit.convergence.failures import under_failures
from topokit.convergence.transient import transient_iterations
from topokit.designer import design_links, finished
from topokit.errors import GraphError, InputError, LinkError, count, located
from topokit.failures import with_failures
from topokit.graphs.links import Links
from topokit.kinds import Trees
from topokit.kinds.failing import Failing
from topokit.kinds.kind import is_matrix
from topokit.names import Name, ScheduleLike, is_name, name_in_words, parameters_in_words
from topokit.network import Network, bytes_per_node, parse_size, predict
from topokit.network.allreduce import Algorithm, linked_allreduce_seconds
from topokit.registry import WEIGHTS
from topokit.schedule import Schedule
from topokit.schedule.given import read_input, require_table
from topokit.system.search import Search, Tell
from topokit.text.tables import distinct
from topokit.text.times import RoundLength
from topokit.topologies.tree_packing import TREE_PACKING
from topokit.trees import pack_trees

UNDER_FAILURES = ("expected_rounds", "rounds_margin", "messages_to_shrink", "drift")  # the default columns

Comparable: TypeAlias = ScheduleLike


def _all_reduces(network: Network, size: float, sigma: float, zeta: float) -> Iterator[dict[str, Cell]]:
    """Yield the table cells of a ring all-reduce and of a tree all-reduce. Seconds are None if a link is missing."""
    n = network.nodes
    share, transient = 2 * (n - 1) / n, transient_iterations(n, 1, noise=sigma, heterogeneity=zeta)
    degrees: dict[Algorithm, int] = {"ring": 1, "tree": 3 if n > 4 else min(2, n - 1)}
    for algorithm, degree in degrees.items():
        seconds = linked_allreduce_seconds(network, size, algorithm)
        yield {
            "name": f"all-reduce ({algorithm})",
            "max_degree": degree,
            "period": 1,
            "gap_per_round": 1.0,
            "contraction": 0.0,
            "exact_averaging": "proved",
            "effective_neighbours": float(n),
            "worst_case_rounds": 1,
            "simulated_rounds": 1,
            "messages_per_node_and_round": share,
            "messages_to_shrink": share,
            "bytes_per_node": share * size,
            "seconds_per_round": seconds,
            "seconds_to_shrink": seconds,
            "transient_iid": transient.iid,
            "transient_non_iid": transient.non_iid,
        }


def _packed_trees(network: Network, message_bytes: float, sigma: float, zeta: float) -> Compared:
    """Return the row of the all-reduce along trees that are designed for the network."""
    packing = pack_trees(network, message_bytes)
    rule = Trees(packing.trees)
    # Start from the ring's cells: most are equal for all all-reduces.
    cells = next(_all_reduces(network, message_bytes, sigma, zeta))
    cells |= {
        "name": f"all-reduce ({TREE_PACKING})",
        "max_degree": int(rule.traffic(0).out_degree.max()),
        "messages_to_shrink": float(rule.vectors_sent().max()),
        "seconds_per_round": packing.seconds,
        "seconds_to_shrink": packing.seconds,
    }
    return Compared(str(cells["name"]), cells)


def compare(
    what: Comparable | Iterable[Comparable] | Mapping[str, Comparable],
    nodes: int | Iterable[int] | None = None,
    *,
    weights: str | Iterable[str] | None = None,
    weight_options: Mapping[str, Any] | None = None,
    directed: bool | None = None,
    header: str | None = None,
    round_length: RoundLength | None = None,
    link_failures: float | Iterable[float] | None = None,
    node_failures: float | Iterable[float] | None = None,
    seeds: int = 1,
    seed: int = 0,
    columns: Sequence[str] | None = None,
    network: Network | None = None,
    message_bytes: str | float | None = None,
    sigma: float = 1.0,
    zeta: float = 1.0,
    progress: Tell | None = None,
) -> Comparison:
    """Compare topologies, schedules and graphs, with one row per number of nodes, weighting and seed.

    Parameters
    ----------
    what : str, Path, Schedule or graph, several of them, or a mapping from label to them
        What to compare. Each item is the name of a topology, optionally with parameters
        (``"random-regular:degree=6"``); ``"learned"``, the best graph that a search finds with ``degree`` neighbours
        per node (default 4); a graph that `topokit.design_graph` accepts; or anything else that `topokit.as_schedule`
        accepts. A list of matrices or of connected graphs is several schedules; for one period, give it a label.
    nodes : int or iterable of int, optional
        Numbers of nodes of the topologies. Default: the size of the first graph or schedule.
    weights : str or iterable of str, optional
        Weightings to apply to the graphs. Default: each topology's own default.
    weight_options : mapping, optional
        Options for optimal weights; see `topokit.design`.
    directed, header, round_length : optional
        How to read edge lists; see `topokit.as_schedule`.
    link_failures, node_failures : float or iterable of float, optional
        Probabilities as in `topokit.with_failures`. Each combination gets a row, by default with the expected rounds,
        their messages and the drift.
    seeds, seed : int, default 1 and 0
        Number of samples of each random topology, and the seed of the first sample.
    columns : sequence of str, optional
        Metrics to compute, named by their keys in ``rows``. Default: all metrics, or only the gap per round if there
        are several numbers of nodes or seeds.
    network, message_bytes : optional
        The network on which to predict seconds, and the size of a message, for instance ``"100MB"``.
    sigma, zeta : float, default 1.0
        Standard deviations of gradients within a node and between nodes, for the transient iterations.
    progress : callable, optional
        Called with the progress after each schedule is designed or analysed.

    Raises
    ------
    InputError
        If a name is unknown, or a topology has no number of nodes.
    GraphError
        If a topology exists for none of the numbers of nodes, or accepts none of the weights.

    Examples
    --------
    >>> table = compare(["hypercube", "random-regular"], [8, 12, 16], seeds=5)
    >>> print(table)
    schedule        nodes  weights  gap/round
    hypercube           8  uniform  0.5
    hypercube          16  uniform  0.4
    random-regular      8  uniform  0.5243 (0.5172 to 0.5528)
    random-regular     12  uniform  0.2693 (0.1984 to 0.3344)
    random-regular     16  uniform  0.2252 (0.204 to 0.2726)
    >>> len(table.rows), table.left_out[0][:37]
    (17, 'hypercube: 1 of 3 schedules left out:')
    """
    sizes = _listed(nodes, Integral)
    rules: list[str | None] = [None] if weights is None else _listed(weights, str)
    swept = len(sizes) > 1 or seeds > 1
    failures = _failure_grid(link_failures, node_failures)
    chosen = _chosen_columns(columns, swept, has_failures=bool(failures), has_network=network is not None)
    _check_constants(chosen, sigma, zeta)
    size = None if message_bytes is None else parse_size(message_bytes, "the size of the model")
    on_network: dict[str, Any] = {} if network is None or size is None else {"network": network, "message_bytes": size}
    draws = range(seed, seed + seeds)
    items = _read_items(what, rules[0], directed=directed, header=header, round_length=round_length)
    require_table((item.content for item in items), header, round_length)
    sizes = _sizes_for(items, sizes)
    families = [_family(item, sizes, rules, draws, on_network) for item in items]
    search: Search[None] = Search(tell=progress)
    total = sum(len(family.points) for family in families)

    made, left_out = _designed(families, weight_options, lambda k: search.say(f"designed {k} of {total} schedules"))
    schedules = [schedule for _, _, schedule in made]
    rows = []
    names = _row_names(made, swept, len(rules) > 1)
    labels = _row_labels(made, swept, len(rules) > 1)
    for name, label, schedule in zip(names, labels, schedules, strict=True):
        for probabilities in failures or [{}]:
            rows.append(replace(_analysed(name, schedule, probabilities, chosen, seed, network, size), label=label))
            search.say(f"analysed {len(rows)} of {total * max(len(failures), 1)} schedules")
    rows = _with_transients(rows, chosen, sigma, zeta, left_out)
    left_out += _notes_on_gaps(rows, chosen)
    if network is not None and size is not None and not failures:  # an all-reduce needs every message
        rows += _competitors(schedules, network, size, sigma, zeta, left_out)
    notes = (*_notes_on_input(rows), *_notes_on_failures(rows), *left_out)
    return Comparison(tuple(rows), _shown_columns(rows, schedules, chosen, swept), notes, bool(chosen))


def _chosen_columns(
    names: Sequence[str] | None, swept: bool, *, has_failures: bool, has_network: bool
) -> Sequence[Column]:
    """Return the columns to compute, or nothing for all of them."""
    if names:
        return columns_named(names)
    if has_failures:
        return columns_named([*UNDER_FAILURES, *(["seconds_to_shrink"] if has_network else [])])
    return columns_named(["gap_per_round"]) if swept else ()


def _listed(given: Any, kind: type) -> list[Any]:
    """Convert None, a single value of type `kind`, or an iterable to a list."""
    if given is None:
        return []
    return [given] if isinstance(given, kind) else list(given)


def _failure_grid(link_failures: Any, node_failures: Any) -> list[dict[str, Any]]:
    """Return the arguments of `with_failures` for each combination of the probabilities that were passed."""
    given = {"link_failures": _listed(link_failures, Real), "node_failures": _listed(node_failures, Real)}
    given = {name: values for name, values in given.items() if values}
    return [dict(zip(given, values, strict=True)) for values in product(*given.values()) if values]


def _labelled(what: Any) -> list[tuple[str | None, Comparable]]:
    """Return the items to compare as (label, item) pairs. The label is None if the item's own name will do."""
    if are_rounds(what):  # the user may have expected one row for each
        return [(f"sequence of {count(len(what), 'graph')}", what)]
    if isinstance(what, str | nx.Graph) or (not isinstance(what, Mapping) and is_matrix(what)):
        return [(None, what)]
    if isinstance(what, Mapping):
        return list(what.items())
    return [(None, item) for item in what]


def _check_constants(chosen: Sequence[Column], sigma: float, zeta: float) -> None:
    """Reject values of sigma and zeta that are invalid or would have no effect."""
    if chosen and not any(map(is_transient, chosen)) and (sigma, zeta) != (1, 1):
        raise InputError("sigma and zeta affect only the transient iterations: add the column 'transient_non_iid'")
    transient_iterations(1, 1, noise=sigma, heterogeneity=zeta)


def _row_names(made: Sequence[tuple[_Family, str | None, Schedule]], swept: bool, several_weights: bool) -> list[str]:
    """Return the name of each table row.

    In a sweep, all rows of a family share a name, because other columns distinguish them. Otherwise, names are unique.
    """
    if swept:
        return [family.label or family.name for family, _, _ in made]
    names = [family.label or schedule.name for family, _, schedule in made]
    return distinct(names, [rule if rule and several_weights else family.name for family, rule, _ in made])


def _row_labels(made: Sequence[tuple[_Family, str | None, Schedule]], swept: bool, several_weights: bool) -> list[str]:
    """Return the names for a paper: with parameters in words, and without a number of nodes that all rows share."""
    if swept:
        return [family.label or name_in_words(family.name) for family, _, _ in made]
    sizes = {schedule.nodes for _, _, schedule in made}
    suffix = f"-{sizes.pop()}" if len(sizes) == 1 else ""
    labels = []
    sources = []
    for family, rule, schedule in made:
        labels.append(family.label or name_in_words(schedule.name.removesuffix(suffix)))
        sources.append(rule if rule and several_weights else parameters_in_words(family.name) or family.name)
    return distinct(labels, sources)


def _analysed(
    name: str,
    schedule: Schedule,
    failures: Mapping[str, Any],
    chosen: Sequence[Column],
    seed: int,
    network: Network | None,
    size: float | None,
) -> Compared:
    """Return the row of a schedule, with the chosen columns computed, or all if none are chosen."""
    schedule = with_failures(schedule, seed=seed, **failures)
    report = Report.of(schedule.rule, name=name, seed=seed) if chosen else analyze(schedule, name, seed=seed)
    if failures and not any(failures.values()):  # measure the row without failures in the same way as the others
        with located(name):
            report = report.having(failures=under_failures(Failing(schedule.rule, 0, 0, seed)))
    if network is not None and size is not None:
        if schedule.nodes != network.nodes:
            raise InputError(f"the network has {network.nodes} nodes, but {name} has {schedule.nodes}")
        timed = report.having(worst_case_rounds=None) if failures else report
        prediction = predict(schedule, network, size, report=timed)
        report = report.having(prediction=prediction)
    cells = {
        "weights": schedule.provenance.get("weights"),
        "seed": schedule.provenance.get("seed"),
        "name": name,
        **failures,
        "bytes_per_node": None if size is None else bytes_per_node(schedule, size).mean,
    }
    row = Compared(name, cells, report, schedule)
    for column in chosen:
        row.cell(column)  # computed now, so that the progress report is true
    return row


def _with_transients(
    rows: list[Compared], chosen: Sequence[Column], sigma: float, zeta: float, left_out: list[str]
) -> list[Compared]:
    """Return the rows with transient iterations computed for `sigma` and `zeta`.

    If some rows' values are not comparable with the rest, a note is appended to `left_out`.
    """
    asked = any(map(is_transient, chosen))
    if chosen and not asked:
        return rows
    unlike = incomparable((row.name, row.report) for row in rows)
    if unlike:
        left_out.append(transient_note(rows, asked=asked))
    return [_with_transient(row, sigma, zeta, shown=asked or row.name not in unlike) for row in rows]


def transient_note(rows: Sequence[Compared], *, asked: bool) -> str:
    """Say which rows have transient iterations that are not comparable, and are shown only if `asked` for."""
    unlike = ", ".join(incomparable((row.name, row.report) for row in rows))
    return (
        f"the transient iterations of {unlike} come from a looser bound that spans several rounds: only their growth "
        "with n is comparable with the other rows"
    ) + ("" if asked else "; left out of the table unless --columns names them")


def _with_transient(row: Compared, sigma: float, zeta: float, *, shown: bool) -> Compared:
    if row.report is None or row.report.transient is None:
        return row
    unit = row.report.transient
    scaled = transient_iterations(unit.nodes, unit.h, noise=sigma, heterogeneity=zeta)
    return replace(row, report=row.report.having(transient=scaled), shows_transient=shown)


def _notes_on_input(rows: Sequence[Compared]) -> list[str]:
    """Return the notes on how each schedule's input was read, for example that its edge weights were ignored."""
    return list(dict.fromkeys(f"{row.name}: {note}" for row in rows if row.schedule for note in row.schedule.notes))


def _notes_on_failures(rows: Sequence[Compared]) -> list[str]:
    """Explain the empty cells of schedules that diverge or are too slow with failures."""
    found = [(row.schedule.name, row.report.failures) for row in rows if row.schedule and row.report]
    return list(dict.fromkeys(f"{name} {each.pace()}" for name, each in found if each and each.rounds is None))


def _notes_on_gaps(rows: Sequence[Compared], chosen: Sequence[Column]) -> list[str]:
    """Return notes on the gaps that are too small, and on the first pair that the gap ranks unlike the rounds."""
    if chosen and all(column.key != "gap_per_round" for column in chosen):
        return []
    reports = [row.report for row in rows if row.report is not None and row.report.period]
    notes = list(dict.fromkeys(f"{report.name}: {LOWER_BOUND}" for report in reports if LOWER_BOUND in report.notes))
    counted = [report for report in reports if LOWER_BOUND not in report.notes]
    for one, other in permutations(counted, 2):
        if one.nodes == other.nodes and _is_underrated(one, other):
            notes.append(
                f"on {one.nodes} nodes, {one.name} has a smaller gap than {other.name}, but reduces the error "
                f"1000-fold in fewer rounds ({one.worst_case_rounds} against {other.worst_case_rounds}): rank them by "
                "the column worst_case_rounds"
            )
            break
    return notes


def _is_underrated(one: Report, other: Report) -> bool:
    """Return whether a schedule has a smaller gap than another, but needs fewer rounds."""
    if one.gap_per_round is None or other.gap_per_round is None or one.gap_per_round > other.gap_per_round - 1e-9:
        return False
    # Counting rounds takes time. Those of normal matrices follow from their gaps, and an exact period bounds them.
    if (one.slem is not None and other.slem is not None) or one.worst_case_rounds is None:
        return False
    if other.contraction_per_round == 0 and one.worst_case_rounds >= (other.period or 0):
        return False
    return one.worst_case_rounds < (other.worst_case_rounds or 0)


def _competitors(
    schedules: Sequence[Schedule], network: Network, size: float, sigma: float, zeta: float, left_out: list[str]
) -> list[Compared]:
    """Return the table rows of the all-reduce baselines. Add a note to `left_out` for each that cannot run."""
    rows = []
    for cells in _all_reduces(network, size, sigma, zeta):
        if cells["seconds_per_round"] is None:
            left_out.append(f"{cells['name']} left out: it needs a link that the network does not have")
        else:
            rows.append(Compared(str(cells["name"]), cells))
    if all(schedule.trees is None for schedule in schedules):
        try:
            rows.append(_packed_trees(network, size, sigma, zeta))
        except (GraphError, LinkError) as error:
            left_out.append(f"all-reduce ({TREE_PACKING}) left out: {error}")
    return rows


def _shown_columns(
    rows: Sequence[Compared], schedules: Sequence[Schedule], chosen: Sequence[Column], swept: bool
) -> tuple[Column, ...]:
    """Return the columns that identify a row, plus the `chosen` columns (by default, all that have a value)."""
    if not chosen:
        chosen = [column for column in all_columns() if any(row.cell(column) is not None for row in rows)]
    failures = [column for column in FAILURES if any(column.key in row.cells for row in rows)]
    shown = [NAME, *(VARIED if swept else ()), *failures, *chosen]
    weightings = {schedule.provenance.get("weights") for schedule in schedules} - {None}
    if len(weightings) > 1:
        shown += columns_named(["weights"])
    return tuple(dict.fromkeys(shown))


def incomparable(reports: Iterable[tuple[str, Report | None]]) -> list[str]:
    """Return the names of the reports whose transient iterations cannot be compared with the others.

    These are the reports whose bound spans several rounds. The list is empty unless another report has a bound over a
    single round.
    """
    times = [(name, report.mixing_time) for name, report in reports if report and report.transient]
    several = [name for name, found in times if found and found.period > 1]
    return list(dict.fromkeys(several)) if len(several) < len(times) else []


class _Item(NamedTuple):
    """One of the things to compare, after it was read."""

    label: str | None
    name: str  # tells it from items whose schedules have the same name
    content: str | Schedule | Links  # a string names a topology
    is_file: bool = False


def _read_items(what: Any, weights: str | None, **reading: Any) -> list[_Item]:
    items = []
    for label, given in _labelled(what):
        if is_name(given):
            items.append(_Item(label, given, given))
            continue
        # As in `design_graph`, a sparse adjacency matrix may have any values.
        rule = weights or ("balanced" if sparse.issparse(given) else None)
        found = read_input(given, weights=rule, **reading)
        is_file = isinstance(given, str | Path)
        items.append(_Item(label, Path(str(given)).name if is_file else found.name, found, is_file))
    names = [item.name for item in items]
    for k, item in enumerate(items):
        if names.count(item.name) > 1 and not (item.is_file or isinstance(item.content, str)):
            items[k] = item._replace(name=f"item {k + 1}")
    return items


def _sizes_for(items: Sequence[_Item], sizes: list[int]) -> list[int]:
    """Check the numbers of nodes against the files. Without any, return that of the first graph or schedule."""
    for _, name, content, is_file in items:
        if is_file and isinstance(content, Schedule) and len(sizes) == 1 and content.nodes != sizes[0]:
            raise InputError(f"{name} has {content.nodes} nodes, but --nodes asks for {sizes[0]}")
    return sizes or [item.content.nodes for item in items if not isinstance(item.content, str)][:1]


class _Family(NamedTuple):
    """The schedules that are compared under one name."""

    label: str | None  # the user's label for these schedules, if any
    name: str
    make: Callable[..., Schedule]  # make(nodes, seed, weights=name, weight_options=options)
    points: Sequence[tuple[int, str | None, int]]  # the (nodes, weights, seed) of each schedule


def _family(
    item: _Item,
    sizes: Sequence[int],
    rules: Sequence[str | None],
    seeds: Sequence[int],
    on_network: Mapping[str, Any],
) -> _Family:
    if not isinstance(item.content, str):
        return _own_family(item, item.content, rules)
    named = Name.read(item.content)
    if not sizes:
        raise InputError(f"{item.name} is a topology: specify the number of nodes")
    if named.topology == TREE_PACKING:
        named = replace(named, parameters={**on_network, **named.parameters})
    if len(seeds) > 1:
        named.require_repeatable(max(sizes))
    drawn = "seed" in named.entry.parameters and not named.learned
    points = product(sizes, rules if named.entry.leaves_weights else [None], seeds if drawn else seeds[:1])
    return _Family(item.label, item.name, named.schedule, list(points))


def _own_family(item: _Item, found: Schedule | Links, rules: Sequence[str | None]) -> _Family:
    """Return a user's schedule as it is, or a user's links with each rule for the weights."""
    if isinstance(found, Schedule):
        return _Family(item.label, item.name, lambda *_, **__: found, [(found.nodes, None, 0)])
    points = [(found.nodes, rule, 0) for rule in rules]
    return _Family(item.label, item.name, lambda *_, **how: finished(design_links(found, **how)), points)


def _designed(
    families: Sequence[_Family], weight_options: Mapping[str, Any] | None, tell: Callable[[int], None]
) -> tuple[list[tuple[_Family, str | None, Schedule]], list[str]]:
    """Design all schedules that exist, and list those that do not. Raise an error if a family has none at all."""
    made: list[tuple[_Family, str | None, Schedule]] = []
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
            raise refused[0]
        if refused:
            number = count(len(family.points), "schedule")
            left_out.append(f"{family.name}: {len(refused)} of {number} left out: {refused[0]}")
    return made, left_out
