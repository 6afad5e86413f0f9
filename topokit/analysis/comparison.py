"""Schedules side by side in the table that a paper would have, over numbers of nodes, weightings and seeds."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, cached_property
from itertools import product
from pathlib import Path
from typing import Any, TypeAlias

import networkx as nx
from scipy import sparse

from topokit.analysis.analyzer import analyze
from topokit.analysis.figures import EIGENVALUES, VARIED, Cell, Column, columns
from topokit.analysis.measurements import Measurements, measure
from topokit.analysis.report import Report
from topokit.convergence.transient import transient_iterations
from topokit.designer import design, design_graph, was_interrupted
from topokit.errors import GraphError, InputError, count
from topokit.learned import LearnedGraph, Limits, graph_schedule, learn
from topokit.matrix import Graph
from topokit.network import Network, Prediction, bytes_per_node, parse_size, predict
from topokit.network.allreduce import linked_allreduce_seconds
from topokit.registry import TOPOLOGIES, WEIGHTS
from topokit.schedule import Schedule
from topokit.search import News, Tell
from topokit.tables import distinct, format_table, show, to_csv, to_html, to_latex

__all__ = ["Compared", "Comparison", "columns_named", "compare"]

LEARNED = "learned"  # the best graph that a search finds among those of which random-regular draws one
UNLIKE = (
    "transient iterations of {} have a looser bound, over several rounds at once: compare only their growth with n "
    "to the other rows"
)

Comparable: TypeAlias = "str | Path | Schedule | Graph | sparse.sparray"


@dataclass(frozen=True)
class Compared:
    """One row: a schedule's report, and what it costs on a network; or the all-reduce that it is held against.

    prediction: None where no network was described
    bytes_per_node: sent in a round; None where the size of a message is not known
    cells: cells by key, for rows without a report
    """

    name: str
    report: Report | Measurements | None = None
    prediction: Prediction | None = None
    bytes_per_node: float | None = None
    cells: dict[str, Cell] | None = None
    schedule: Schedule | None = None

    def to_dict(self) -> dict[str, Any]:
        """Return the whole report as JSON values, with the prediction; the cells of an all-reduce."""
        if not isinstance(self.report, Report):
            return dict(self.cells or {})
        return self.report.to_dict() | ({} if self.prediction is None else {"prediction": self.prediction.to_dict()})


@dataclass(frozen=True)
class Comparison:
    """Schedules side by side, as `topokit.compare` returns them.

    As text, in a notebook and in LaTeX, schedules that differ in their seed alone are one row: the mean, and the least
    and the most.

    Attributes
    ----------
    compared : tuple of Compared
    columns : tuple of Column
    left_out : tuple of str
        What the table lacks, and why: schedules that do not exist, all-reduces without a link, incomparable bounds.
    """

    compared: tuple[Compared, ...]
    columns: tuple[Column, ...]
    left_out: tuple[str, ...] = ()

    @cached_property
    def rows(self) -> list[dict[str, Cell]]:
        """One row for each schedule: cells by the key of their column."""
        return [{column.key: column.cell(row) for column in self.columns} for row in self.compared]

    def to_csv(self) -> str:
        """Return the rows as CSV, numbers with all their digits."""
        return to_csv([column.key for column in self.columns], self.rows)

    def to_latex(self) -> str:
        """Return the table in LaTeX, for the package booktabs."""
        columns, rows = self._over_seeds()
        return to_latex([column.latex for column in columns], rows)

    def to_pandas(self) -> Any:
        """Return the rows as a pandas DataFrame.

        Raises
        ------
        InputError
            If pandas is not installed.
        """
        try:
            import pandas
        except ImportError:
            raise InputError("a DataFrame needs pandas, which is not installed: pip install pandas") from None
        return pandas.DataFrame(self.rows, columns=[column.key for column in self.columns])

    def __str__(self) -> str:
        columns, rows = self._over_seeds()
        return "\n".join(format_table([column.heading for column in columns], rows))

    def _repr_html_(self) -> str:
        columns, rows = self._over_seeds()
        return to_html([column.heading for column in columns], rows)

    def _over_seeds(self) -> tuple[list[Column], list[list[Cell]]]:
        """Return the columns but the seed, and one row for the schedules that differ in nothing else."""
        columns = [column for column in self.columns if column.key != "seed"]
        groups: dict[Any, list[dict[str, Cell]]] = {}
        for place, row in enumerate(self.rows):
            drawn = row.get("seed") is not None
            groups.setdefault((row["name"], row.get("nodes"), row.get("weights")) if drawn else place, []).append(row)
        return columns, [
            [_together([row[column.key] for row in rows]) for column in columns] for rows in groups.values()
        ]


def _together(cells: Sequence[Cell]) -> Cell:
    """Join the cells of several draws."""
    different = sorted({cell for cell in cells if cell is not None}, key=str)
    if len(different) < 2:
        return different[0] if different else None
    if all(isinstance(cell, int | float) and not isinstance(cell, bool) for cell in different):
        numbers = [float(cell) for cell in cells if cell is not None]
        return f"{sum(numbers) / len(numbers):.4g} ({min(numbers):.4g} to {max(numbers):.4g})"
    return " or ".join(map(show, different))


def columns_named(keys: Sequence[str]) -> tuple[Column, ...]:
    """Find columns by their keys or headings, or by a part of them."""
    known = {column.key: column for column in (*columns(), *VARIED, EIGENVALUES)}
    found = []
    for key in keys:
        names = {other: (other, column.heading) for other, column in known.items()}
        matches = [other for other, both in names.items() if key in both]
        matches = matches or [other for other, both in names.items() if key and any(n.startswith(key) for n in both)]
        matches = matches or [other for other, both in names.items() if key and any(key in n for n in both)]
        if len(matches) != 1:
            raise InputError(
                f"{'several columns match' if matches else 'there is no column'} {key!r}; "
                f"the columns are {', '.join(matches or known)}"
            )
        found.append(known[matches[0]])
    return tuple(found)


def columns_of(rows: Sequence[Compared]) -> tuple[Column, ...]:
    """Choose the columns in which at least one row has something to say."""
    return tuple(column for column in columns() if any(column.cell(row) is not None for row in rows))


def all_reduce(
    nodes: int, network: Network, message_bytes: float, sigma: float = 1.0, zeta: float = 1.0
) -> tuple[Compared, Compared]:
    """Return the rows of an all-reduce, over a ring and over a tree, on the same network.

    One that needs a link that is not there has no seconds.
    """
    share = 2 * (nodes - 1) / nodes
    transient = transient_iterations(nodes, 1, noise=sigma, heterogeneity=zeta)

    def row(algorithm: Any, degree: int) -> Compared:
        seconds = linked_allreduce_seconds(network, message_bytes, algorithm)
        return Compared(
            f"all-reduce ({algorithm})",
            cells={
                "name": f"all-reduce ({algorithm})",
                "max_degree": degree,
                "period": 1,
                "gap_per_round": 1.0,
                "contraction": 0.0,
                "exact_averaging": "proved",
                "effective_neighbours": float(nodes),
                "worst_case_rounds": 1,
                "simulated_rounds": 1,
                "messages_per_node_and_round": share,
                "messages_to_shrink": share,
                "bytes_per_node": share * message_bytes,
                "seconds_per_round": seconds,
                "seconds_to_shrink": seconds,
                "transient_iid": transient.iid,
                "transient_non_iid": transient.non_iid,
            },
        )

    return row("ring", 1), row("tree", 3 if nodes > 4 else min(2, nodes - 1))


def compare(
    what: Comparable | Iterable[Comparable] | Mapping[str, Comparable],
    nodes: int | Iterable[int] | None = None,
    *,
    weights: str | Iterable[str] | None = None,
    weight_options: Mapping[str, Any] | None = None,
    seeds: int = 1,
    seed: int = 0,
    columns: Sequence[str] | None = None,
    network: Network | None = None,
    message_bytes: str | float | None = None,
    sigma: float = 1.0,
    zeta: float = 1.0,
    progress: Tell | None = None,
) -> Comparison:
    """Compare topologies, schedules and graphs in one table.

    Parameters
    ----------
    what : str, Path, Schedule or graph, several of them, or a mapping from label to them
        The name of a topology, also with parameters (``"random-regular:degree=6"``); ``"learned"``, the best graph with
        ``degree`` neighbours a node (4) that a search finds; a schedule or its file; or a graph, as
        `topokit.design_graph` takes it.
    nodes : int or iterable of int, optional
        Numbers of nodes of the topologies.
    weights : str or iterable of str, optional
        Weightings of the graphs; by default the usual one of each.
    weight_options : mapping, optional
        Of optimal weights; see `topokit.design`.
    seeds : int, default 1
        Number of draws of each topology that is drawn at random.
    seed : int, default 0
        Seed of the first draw.
    columns : sequence of str, optional
        Figures to compute, by their keys in ``rows``. Default: all of them; for several numbers of nodes or seeds, the
        gap per round.
    network : Network, optional
        Where to predict seconds.
    message_bytes : float or str, optional
        Size of a message, for instance ``"100MB"``.
    sigma, zeta : float, default 1.0
        Standard deviations of gradients within a node and between nodes, for the transient iterations.
    progress : callable, optional
        Told of every schedule that is designed or analysed.

    Returns
    -------
    Comparison
        One row for each topology, number of nodes, weighting and seed.

    Raises
    ------
    InputError
        If a name is unknown, or a topology has no number of nodes.
    GraphError
        If a topology exists for none of the numbers of nodes, or takes none of the weights.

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
    sizes = [] if nodes is None else [nodes] if isinstance(nodes, int) else list(nodes)
    rules = [weights] if weights is None or isinstance(weights, str) else list(weights)
    swept = len(sizes) > 1 or seeds > 1
    chosen = columns_named(columns or ["gap_per_round"]) if swept or columns else None
    asked = any(column.key.startswith("transient") for column in chosen or ())
    if chosen and not asked and (sigma, zeta) != (1, 1):
        raise InputError("sigma and zeta change only transient iterations: add the column transient_non_iid")
    transient_iterations(1, 1, noise=sigma, heterogeneity=zeta)  # refuses bad constants before the work
    items = [what] if isinstance(what, str | Path | Schedule | nx.Graph | sparse.sparray) else what
    named = items.items() if isinstance(items, Mapping) else ((None, item) for item in items)
    families = [_family(item, label, sizes, rules, range(seed, seed + seeds)) for label, item in named]
    total, begin = sum(len(family.points) for family in families), time.monotonic()

    def tell(verb: str, done: int) -> None:
        if progress is not None:
            progress(News(time.monotonic() - begin, f"{verb} {done} of {total} schedules"))

    made, left_out = _designed(families, weight_options, tell)
    names = [family.label or (family.name if swept else schedule.name) for family, _, schedule in made]
    if not swept:
        names = distinct(names, [rule if rule and len(rules) > 1 else family.name for family, rule, _ in made])
    rows = []
    for name, (_, _, schedule) in zip(names, made, strict=True):
        report = measure(schedule.rule, seed) if chosen else analyze(schedule, name, seed=seed)
        rows.append(_row(name, schedule, report, network, message_bytes))
        for column in chosen or ():
            column.cell(rows[-1])  # computed now, while someone is told how far it has come
        tell("analysed", len(rows))
    if asked or not chosen:
        unlike = incomparable(rows)
        rows = [_with_transient(row, sigma, zeta, asked or row.name not in unlike) for row in rows]
        if unlike:
            left_out.append(
                UNLIKE.format(", ".join(unlike)) + ("" if asked else "; left out unless --columns names them")
            )
    if network is not None and message_bytes is not None:
        for row in all_reduce(network.nodes, network, parse_size(message_bytes), sigma, zeta):
            if row.cells and row.cells["seconds_per_round"] is None:
                left_out.append(f"{row.name} left out: the network has no link that it needs")
            else:
                rows.append(row)
    shown = ["name", "nodes", "weights", "seed"] if swept else ["name"]
    shown += [column.key for column in chosen or columns_of(rows)]
    if len({schedule.provenance.get("weights") for _, _, schedule in made} - {None}) > 1:
        shown.append("weights")
    return Comparison(tuple(rows), columns_named(list(dict.fromkeys(shown))), tuple(left_out))


def incomparable(rows: Sequence[Compared]) -> list[str]:
    """Name the rows whose transient iterations are bounded over several rounds, if others are over single rounds."""
    times = [(row.name, row.report.mixing_time) for row in rows if row.report and row.report.transient]
    several = [name for name, found in times if found and found.period > 1]
    return list(dict.fromkeys(several)) if len(several) < len(times) else []


def _with_transient(row: Compared, sigma: float, zeta: float, shown: bool) -> Compared:
    if row.report is None or (unit := row.report.transient) is None:
        return row
    found = transient_iterations(unit.nodes, unit.h, noise=sigma, heterogeneity=zeta) if shown else None
    if isinstance(row.report, Report):
        return replace(row, report=replace(row.report, transient=found))
    row.report.transient = found
    return row


@dataclass(frozen=True)
class _Family:
    """What is compared under one name.

    label: what the user calls it
    make: ``make(nodes, seed, weights=name, weight_options=options)`` gives a schedule
    points: numbers of nodes, weights and seeds of its schedules
    """

    label: str | None
    name: str
    make: Callable[..., Schedule]
    points: Sequence[tuple[int, str | None, int]]


def _family(
    item: Comparable, label: str | None, sizes: Sequence[int], rules: Sequence[str | None], seeds: Sequence[int]
) -> _Family:
    if isinstance(item, Schedule):
        return _Family(label, item.name, lambda *_, **__: item, [(item.nodes, None, 0)])
    if isinstance(item, Path) or (isinstance(item, str) and item.endswith((".json", ".json.gz", ".npz"))):
        schedule = Schedule.load(item)
        if len(sizes) == 1 and schedule.nodes != sizes[0]:
            raise InputError(f"{item} has {schedule.nodes} nodes, but --nodes asks for {sizes[0]}")
        return _Family(label, Path(item).name, lambda *_, **__: schedule, [(schedule.nodes, None, 0)])
    if not isinstance(item, str):
        name = str(getattr(item, "name", "") or "graph")
        return _Family(label, name, lambda *_, **how: _finished(design_graph(item, **how)), [(0, r, 0) for r in rules])
    searched = item.partition(":")[0] == LEARNED
    topology, parameters = TOPOLOGIES.read(item.replace(LEARNED, "random-regular", 1) if searched else item)
    entry, _ = TOPOLOGIES.resolve(topology)
    if not sizes:
        raise InputError(f"{item} is a topology: say for how many nodes")

    @cache
    def learned(nodes: int) -> LearnedGraph:
        entry.require(nodes, **parameters)
        limits = Limits(nodes, max_degree={**entry.parameters, **parameters}["degree"])
        return learn(limits, seed=seeds[0], searches=1)

    def make(nodes: int, seed: int, **how: Any) -> Schedule:
        if searched:
            return _finished(graph_schedule(learned(nodes), **how))
        return _finished(design(topology, nodes, seed=seed, **how, **parameters))

    drawn = "seed" in entry.parameters and not searched
    points = product(sizes, rules if entry.leaves_weights else [None], seeds if drawn else seeds[:1])
    return _Family(label, item, make, list(points))


def _finished(schedule: Schedule) -> Schedule:
    """Refuse what Ctrl-C has cut short: it could be better, and would compare nothing."""
    if was_interrupted(schedule):
        raise KeyboardInterrupt
    return schedule


def _designed(
    families: Sequence[_Family], weight_options: Mapping[str, Any] | None, tell: Callable[[str, int], None]
) -> tuple[list[tuple[_Family, str | None, Schedule]], list[str]]:
    """Design what exists, and say what does not; a family of which nothing exists is an error."""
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
            tell("designed", len(made))
        if len(refused) == len(family.points):
            raise refused[0]
        if refused:
            number = count(len(family.points), "schedule")
            left_out.append(f"{family.name}: {len(refused)} of {number} left out: {refused[0]}")
    return made, left_out


def _row(
    name: str, schedule: Schedule, report: Any, network: Network | None, message_bytes: str | float | None
) -> Compared:
    if message_bytes is None:
        return Compared(name, report, schedule=schedule)
    if network is not None and schedule.nodes != network.nodes:
        raise InputError(f"the network has {network.nodes} nodes, but {name} has {schedule.nodes}")
    size = parse_size(message_bytes, "the size of the model")
    prediction = None if network is None else predict(schedule, network, size, report=report)
    return Compared(name, report, prediction, bytes_per_node(schedule, size).mean, schedule=schedule)
