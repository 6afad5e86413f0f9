"""Compare schedules in a table, for several numbers of nodes, weightings and seeds."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain, product
from typing import Any, Unpack, cast

from topokit.analysis.cells import shown_gap
from topokit.analysis.compared_items import (
    ComparedItem,
    RowName,
    ScheduleFamily,
    design_families,
    expand_to_family,
    name_rows,
    read_compared_items,
    read_sizes,
    resolve_node_counts,
)
from topokit.analysis.in_steps import acid_variants, check_has_pairs, steps_note
from topokit.analysis.line_registry import Column, metric_columns, with_distance_heading
from topokit.analysis.report import Goal, Report, check_goal, diverges_with_failures
from topokit.analysis.round_rates import ESTIMATE_NOTE, PUSH_SUM_RATE_SUBJECT, lower_bound_note, rough_gap_note
from topokit.analysis.shared_failures import (
    UNEQUAL_FAILURES_WARNING,
    ScheduleAndFacts,
    describe_differing_failures,
    with_shared_rates,
)
from topokit.analysis.table import (
    CONDITIONS_COLUMN,
    FAILURE_COLUMNS,
    NAME_COLUMN,
    PER_STEP_COLUMNS,
    ROUNDS_PER_STEP_COLUMN,
    ROUNDS_TO_AGREE_COLUMN,
    SWEEP_COLUMNS,
    WEIGHTS_COLUMN,
    Compared,
    Comparison,
    columns_named,
    is_transient_column,
)
from topokit.analysis.table_rows import RowBuilder, shows_steady_distance
from topokit.analysis.winners import best_schedule_sentence
from topokit.building.find_weighting import as_weighting_list, choose_weighting
from topokit.building.inputs import Inputs, Reading
from topokit.building.named import warn_of_unused_options
from topokit.building.source import ScheduleLike, removed_node_names
from topokit.convergence.transient import transient_iterations
from topokit.errors import InputError, MissingRowWarning, join_with_and, prefixing_errors, warn_user
from topokit.kinds.teleport import ACTIVE_MODELS_NOTE, MOVING_MODELS_NOTE, SEVERAL_TEAMS_NOTE
from topokit.network import Network, parse_size
from topokit.network.losses import MEASURED_FAILURES_NOTE, LinkFailuresLike, has_per_link_rates, name_of_losses
from topokit.network.model import require_network
from topokit.network.names import without_removed_hosts
from topokit.readers.rate_matrices import is_rate_matrix_header
from topokit.registry import Weighting, WeightsLike
from topokit.schedule.model import rounds_per_step_of
from topokit.schedule.notes import labelled_notes
from topokit.skew import LabelCountsLike
from topokit.skew.counts import label_count_reading_notes
from topokit.skew.steady import choose_decay, distance_cell
from topokit.system.arguments import checks_keywords
from topokit.system.search import Search, Tell
from topokit.text.columns import header_has_rate_role
from topokit.text.inexact import About
from topokit.text.tables import Mean, weightings_differ

UNUSED_WEIGHTS_WARNING = (
    "the chosen weights were not used, because a comparison applies them only to graphs, and optimal ones to "
    "built-in sequences; these rows have their own"
)
# The columns that a comparison with failures shows by default.
DEFAULT_COLUMNS_WITH_FAILURES = ("expected_rounds", "rounds_margin", "messages_to_shrink", "drift")
KEYS_OF_COSTS_TO_AGREE = ("expected_rounds", "rounds_to_agree", "messages_to_shrink", "seconds_to_shrink")
LOWER_BOUND_NOTE = (
    'with failures, "at least" marks what random initial values need, because the worst case is not computed for '
    "random topologies, push-sum or large schedules"
)


@checks_keywords
def compare(
    what: ScheduleLike | Iterable[ScheduleLike] | Mapping[str, ScheduleLike],
    nodes: int | Iterable[int] | None = None,
    *,
    weights: WeightsLike | Iterable[WeightsLike] | None = None,
    weight_options: Mapping[str, Any] | None = None,
    link_failures: LinkFailuresLike | Iterable[LinkFailuresLike] | None = None,
    node_failures: float | Iterable[float] | None = None,
    goal: Goal | None = None,
    label_counts: LabelCountsLike | None = None,
    memory: float | None = None,
    rounds_per_step: int | None = None,
    acid: bool = False,
    seeds: int = 1,
    seed: int = 0,
    columns: Sequence[str] | None = None,
    network: Network | None = None,
    message_bytes: str | float | None = None,
    sigma: float = 1.0,
    zeta: float = 1.0,
    progress: Tell | None = None,
    **reading: Unpack[Reading],
) -> Comparison:
    """Compare topologies, schedules and graphs, with one row per number of nodes, weighting and seed.

    Parameters
    ----------
    what : str, Path, Schedule or graph, several of them, or a mapping from label to them
        What to compare. Each item is the name of a topology, optionally with parameters
        (``"random-regular:degree=6"`` or ``"learned:degree=3"``);
        a graph that `topokit.design_graph` accepts; or anything else that `topokit.as_schedule`
        accepts. A list of matrices or of connected graphs is several schedules; for one period, give it a label.
    nodes : int or iterable of int, optional
        Numbers of nodes of the topologies. Default: the size of the first graph or schedule.
    weights : str or function, or an iterable of them, optional
        Weightings to apply to the graphs; see `topokit.design`. ``"fdla"``, ``"fmmc"`` and ``"auto"`` also optimize the
        period of a built-in sequence. Default: each topology's own default.
    weight_options : mapping, optional
        Options for optimal weights; see `topokit.design`.
    link_failures, node_failures : float or iterable of float, optional
        Probabilities as in `topokit.with_failures`, which also describes each link's own rate. Each combination gets a
        row, by default with the expected rounds, their messages and the drift. By default, the loss rates of one graph
        apply to all schedules that use only its links. If the rows' failures still differ, a column shows them.
    goal : {"agreement", "training"}, optional
        Name the best schedule by the rounds that reduce the error 1000-fold (on a network, by their seconds), or by the
        steady distance. If you pass a goal, the table always has that column. Default: "training" with `label_counts`;
        otherwise, the ``answer`` is that for agreement.
    label_counts : array_like of shape (nodes, classes), mapping, str or Path, optional
        Each node's samples per class, for the steady distance; see `topokit.skew.as_label_counts`.
    memory : float, optional
        The memory of the steady distance. Default: 0.98 if `topokit.recommend` designed a schedule on given links, and
        otherwise 0.9.
    rounds_per_step : int, optional
        The rounds after each training step, for the steady distance and the costs per step. Passing several implies the
        goal "training", unless you pass the other. Default: the number that each schedule was designed for, or 1.
    acid : bool, default False
        Show each pairwise schedule both without and with A²CiD², on the Poisson clocks of its paper.
    seeds, seed : int, default 1 and 0
        Number of samples of each random topology, and the seed of the first sample.
    columns : sequence of str, optional
        Metrics to compute, named by their keys in ``rows`` or by any of their printed headings. Default: all metrics,
        or only the goal's measure (or the gap per round) if there are several numbers of nodes or seeds.
    network : Network, optional
        The network on which to predict seconds.
    message_bytes : str or float, optional
        The size of the model, and so of a message: a string such as ``"100MB"``, or bytes.
    sigma, zeta : float, default 1.0
        Standard deviations of gradients within a node and between nodes, for the transient iterations.
    progress : callable, optional
        Called with the progress after each schedule is designed or analysed.
    **reading
        The keywords ``directed``, ``header``, ``round_length`` and ``without`` of `topokit.as_schedule`. Pass the
        header of a table of `link_failures` in a list.

    Returns
    -------
    Comparison
        The table, which you can print. Its ``rows`` hold the metrics, and ``left_out`` says what was omitted and why.

    Raises
    ------
    InputError
        If a name is unknown, or a topology has no number of nodes.
    GraphError
        If none of the rows exists.

    Warns
    -----
    InputWarning
        If a row is left out, for example because a topology does not exist for one of the numbers of nodes.

    See Also
    --------
    topokit.analyze : Compute all metrics of a schedule.
    topokit.recommend : Rank the schedules that fit your limits.
    topokit.plot_sweep : Plot a comparison against the number of nodes.

    Notes
    -----
    Here and in ``analyze``, the gap, the rounds and the steady distance of TELEPORTATION are those of the graph among
    its active models, so it is not ranked against graphs of all nodes. With label counts it has no steady distance,
    because the models move between the nodes' data. In tables of training runs, its worst node is the worst active one.

    Examples
    --------
    >>> table = compare(["hypercube", "random-regular"], [8, 16], seeds=5)
    >>> print(table)
    schedule        nodes  weights  spectral gap
    hypercube           8  uniform  0.5
    hypercube          16  uniform  0.4
    random-regular      8  uniform  0.5243 (0.5172 to 0.5528)
    random-regular     16  uniform  0.2252 (0.204 to 0.2726)
    >>> len(table.rows)
    12
    """
    if network is not None:
        require_network(network)
    check_goal(goal)
    inputs = _read_inputs({**reading, "link_failures": link_failures, "node_failures": node_failures}, label_counts)
    inputs = inputs.for_training(memory, rounds_per_step)
    counts = inputs.label_counts
    goal = goal or _implied_goal(inputs)
    sizes = read_sizes(nodes)
    rules = [choose_weighting(each) for each in as_weighting_list(weights)]
    is_sweep = len(sizes) > 1 or seeds > 1
    failure_cells = _failure_cells(inputs)
    chosen_columns = _columns_to_compute(
        columns, is_sweep, goal, has_failures=bool(failure_cells), has_network=network is not None
    )
    _check_sigma_and_zeta(chosen_columns, sigma, zeta)
    model_bytes = None
    if message_bytes is not None:
        model_bytes = parse_size(message_bytes, "the size of the model")
    items = read_compared_items(what, rules[0], inputs)
    _warn_of_unused_weights(items, rules, weight_options)
    if network:
        network = without_removed_hosts(network, removed_node_names(item.source for item in items))
    network_options = _network_options(network, model_bytes)
    sizes = resolve_node_counts(items, sizes, counts)
    families = [expand_to_family(item, sizes, rules, range(seed, seed + seeds), network_options) for item in items]
    _check_sizes(families, network if model_bytes is not None else None)
    search: Search[None] = Search(tell=progress)
    total = sum(len(family.points) for family in families)

    members, design_notes = design_families(
        families,
        weight_options,
        lambda k: search.report_progress(f"designed {k} of {total} schedules"),
    )
    schedules = [each.schedule for each in members]
    memory, memory_notes = choose_decay(schedules, memory)
    rounds_of_rows = {rounds_per_step_of(schedule, rounds_per_step) for schedule in schedules}
    builder = RowBuilder(chosen_columns, seed, network, model_bytes, max(rounds_of_rows) > 1)
    left_out = [*design_notes, *builder.notes_on_distance(schedules, memory_notes, inputs)]
    rows = []
    designed = with_shared_rates([(each.schedule, replace(each.facts, memory=memory)) for each in members])
    left_out += _notes_on_loss_rates(designed)
    row_names = name_rows(members, is_sweep, len(rules) > 1)
    if acid:
        row_names, designed = _with_acid_rows(row_names, designed)
        total += len(designed) - len(members)
    for row in builder.schedule_rows(row_names, designed, failure_cells):
        rows.append(row)
        search.report_progress(f"analysed {len(rows)} of {total * max(len(failure_cells), 1)} schedules")
    rows = _rescale_transients(rows, chosen_columns, sigma, zeta, left_out)
    left_out += _notes_on_gaps(rows, chosen_columns) + _notes_on_rough_distances(rows, chosen_columns)
    left_out += _notes_on_estimates(rows)
    missing_baselines: list[str] = []
    rows += builder.baseline_rows(schedules, designed, failure_cells, sigma, zeta, missing_baselines)
    left_out += missing_baselines
    missing_rows = (*design_notes, *missing_baselines)
    for note in missing_rows:
        warn_user(note, MissingRowWarning)
    notes = (
        *_notes_on_input(rows),
        *_notes_on_pairs(rows),
        *_notes_on_teleportation(rows, has_label_counts=counts is not None),
        *_notes_on_failures(rows, goal),
        *_notes_on_unknown_worst_cases(rows, chosen_columns),
        *left_out,
        *label_count_reading_notes(counts, label_counts),
    )
    shown_columns = _shown_columns(rows, chosen_columns, is_sweep, goal)
    shared_rounds = max(rounds_of_rows) if len(rounds_of_rows) == 1 else 1  # otherwise, a column shows them
    table = Comparison(
        tuple(rows),
        tuple(with_distance_heading(column, memory, shared_rounds) for column in shown_columns),
        notes,
        bool(chosen_columns),
        goal,
        missing_rows=missing_rows,
    )
    # The answer needs the rounds to agree, which may take much longer than the chosen columns.
    return replace(table, answer=cast(str, partial(best_schedule_sentence, table)))


def _implied_goal(inputs: Inputs) -> Goal | None:
    """Return "training" if an input matters only for that goal."""
    if inputs.label_counts is not None or inputs.has_several_rounds_per_step:
        return "training"
    return None


def _check_sizes(families: Sequence[ScheduleFamily], network: Network | None) -> None:
    """Refuse a row with other nodes than the network or the label counts, before any time is spent on designs."""
    for family in families:
        source = family.source
        for nodes in sorted({source.nodes or size for size, _, _ in family.points}):
            if network is not None and nodes != network.nodes:
                raise InputError(f"the network has {network.nodes} nodes, but {family.name} has {nodes}")
            counts = source.inputs.label_counts
            if source.nodes is None and counts is not None and nodes != counts.nodes:
                with prefixing_errors(family.name):
                    counts.of_nodes(nodes)


def _with_acid_rows(
    row_names: Sequence[RowName], designed: Sequence[ScheduleAndFacts]
) -> tuple[list[RowName], list[ScheduleAndFacts]]:
    """Follow each pairwise schedule by its variant with A²CiD²."""
    check_has_pairs(schedule for schedule, _ in designed)
    by_name: dict[RowName, list[ScheduleAndFacts]] = {}  # in a sweep, the rows of a name stay together
    for row, (schedule, facts) in zip(row_names, designed, strict=True):
        for suffix, variant in acid_variants(schedule).items():
            name = RowName(row.name + suffix, row.label + suffix, row.has_own_label)
            by_name.setdefault(name, []).append((variant, facts))
    return [name for name, group in by_name.items() for _ in group], list(chain(*by_name.values()))


def _warn_of_unused_weights(
    items: Sequence[ComparedItem], rules: list[Weighting | None], weight_options: Mapping[str, Any] | None
) -> None:
    """Warn if no item takes the weightings, or if no weighting takes the options."""
    if rules not in ([None], ["given"]) and not any(item.source.accepts(rule) for item in items for rule in rules):
        warn_user(UNUSED_WEIGHTS_WARNING)
    if weight_options and not any(rule is not None and rule.optimise for rule in rules):
        warn_of_unused_options(weight_options)


def _read_inputs(keywords: Mapping[str, Any], label_counts: LabelCountsLike | None) -> Inputs:
    """Read the inputs. Here, a single header of an edge list always describes the graphs."""
    header = keywords.get("header")
    if not isinstance(header, str) or is_rate_matrix_header(header) or not header_has_rate_role(header):
        return Inputs.of(keywords, label_counts, several=True)
    return replace(Inputs.of({**keywords, "header": None}, label_counts, several=True), graph_header=header)


def _network_options(network: Network | None, size: float | None) -> dict[str, Any]:
    """Return the keywords that design for a network, which also needs the size of a message."""
    if network is None or size is None:
        return {}
    return {"network": network, "message_bytes": size}


def _columns_to_compute(
    names: Sequence[str] | None, is_sweep: bool, goal: Goal | None, *, has_failures: bool, has_network: bool
) -> Sequence[Column]:
    """Return the columns to compute, or nothing for all of them."""
    seconds = ["seconds_to_shrink"] if has_network else []
    if not (names or is_sweep or has_failures):
        return ()
    # Rounds with failures are random, so the column of the worst case would be empty.
    named = columns_named(names or (), shows_rounds_to_agree=goal == "agreement" or has_failures)
    if goal == "training":
        return (*named, *columns_named(["steady_distance"]))
    if has_failures and not names:
        return columns_named([*DEFAULT_COLUMNS_WITH_FAILURES, *seconds])
    if goal == "agreement":
        return (*named, ROUNDS_TO_AGREE_COLUMN, *columns_named(seconds))
    return named or columns_named(["gap_per_round"])


def _failure_cells(inputs: Inputs) -> list[dict[str, Any]]:
    """Return the cells for each combination of the given failures, ordered like `Facts.schedules_with_failures`."""
    values_by_key: dict[str, Sequence[Any]] = {}
    if inputs.link_failures:
        values_by_key["link_failures"] = [
            name_of_losses(rates) if has_per_link_rates(rates) else rates for rates in inputs.link_failures
        ]
    if inputs.node_failures:
        values_by_key["node_failures"] = inputs.node_failures
    if not values_by_key:
        return []
    return [dict(zip(values_by_key, values, strict=True)) for values in product(*values_by_key.values())]


def _notes_on_loss_rates(designed: Sequence[ScheduleAndFacts]) -> list[str]:
    origins = [facts.measured.origin for _, facts in designed if facts.measured]
    notes = list(dict.fromkeys(f"{origin}: {MEASURED_FAILURES_NOTE}" for origin in origins))
    if notes and describe_differing_failures(designed):
        notes.append(UNEQUAL_FAILURES_WARNING)
    return notes


def _check_sigma_and_zeta(chosen: Sequence[Column], sigma: float, zeta: float) -> None:
    """Reject values of sigma and zeta that are invalid or would have no effect."""
    if chosen and not any(map(is_transient_column, chosen)) and (sigma, zeta) != (1, 1):
        raise InputError("sigma and zeta affect only the transient iterations: add the column 'transient_non_iid'")
    transient_iterations(1, 1, noise=sigma, heterogeneity=zeta)


def _shows_costs_to_agree(chosen: Sequence[Column]) -> bool:
    return not chosen or any(column.key in KEYS_OF_COSTS_TO_AGREE for column in chosen)


def _rescale_transients(
    rows: list[Compared], chosen: Sequence[Column], sigma: float, zeta: float, left_out: list[str]
) -> list[Compared]:
    """Return the rows with transient iterations computed for `sigma` and `zeta`.

    Values that are not comparable with the rest are shown only on request, and then with a note in `left_out`.
    """
    is_requested = any(map(is_transient_column, chosen))
    if chosen and not is_requested:
        return rows
    incomparable_names = names_with_incomparable_transients((row.name, row.report) for row in rows)
    if incomparable_names and is_requested:
        left_out.append(
            f"the transient iterations of {', '.join(incomparable_names)} come from a looser bound that spans several "
            "rounds: only their growth with n is comparable with the other rows"
        )
    return [
        _rescale_row_transient(row, sigma, zeta, shown=is_requested or row.name not in incomparable_names)
        for row in rows
    ]


def _rescale_row_transient(row: Compared, sigma: float, zeta: float, *, shown: bool) -> Compared:
    if row.report is None or row.report.transient is None:
        return row
    unit = row.report.transient
    scaled = transient_iterations(unit.nodes, unit.h, noise=sigma, heterogeneity=zeta)
    return replace(row, report=row.report.having(transient=scaled), shows_transient=shown)


def _notes_on_input(rows: Sequence[Compared]) -> list[str]:
    """Return the notes on how each schedule's input was read, for example that its edge weights were ignored."""
    return labelled_notes((row.name, row.schedule) for row in rows if row.schedule)


def _notes_on_pairs(rows: Sequence[Compared]) -> list[str]:
    """Name the clocks and the unit of pairwise schedules, and explain their empty cells."""
    notes = []
    for row in rows:
        if row.report and row.report.kind == "pairwise":
            notes.append(steps_note(row.report.rounds_per_step))
            notes += [f"{row.name}: {why}" for why in row.report.unknown.values()]
    return list(dict.fromkeys(notes))


def _notes_on_teleportation(rows: Sequence[Compared], *, has_label_counts: bool) -> list[str]:
    """Say what the cells of TELEPORTATION describe, or why they are empty."""
    notes = []
    for row in rows:
        if row.report is None or row.report.active_nodes is None:
            continue
        if len(row.report.active_nodes) > 1:
            notes.append(SEVERAL_TEAMS_NOTE)
            continue
        notes.append(ACTIVE_MODELS_NOTE)
        if has_label_counts:
            notes.append(MOVING_MODELS_NOTE)
    return list(dict.fromkeys(notes))


def _notes_on_failures(rows: Sequence[Compared], goal: Goal | None) -> list[str]:
    """Explain the empty cells of schedules that diverge or are too slow with failures. Training needs no rounds."""
    notes = []
    for row in rows:
        if not row.schedule or not row.report:
            continue
        if goal == "training" and not diverges_with_failures(row.report):
            continue
        failures = row.report.failures
        if failures and failures.rounds is None:
            notes.append(f"{row.schedule.name} {failures.describe_convergence()}")
    return list(dict.fromkeys(notes))


def _notes_on_unknown_worst_cases(rows: Sequence[Compared], chosen: Sequence[Column]) -> list[str]:
    if not _shows_costs_to_agree(chosen):
        return []
    results = [row.report.failures for row in rows if row.report and row.report.failures]
    if any(result.rounds and result.worst_case is None for result in results):
        return [LOWER_BOUND_NOTE]
    return []


def _notes_on_rough_distances(rows: Sequence[Compared], chosen: Sequence[Column]) -> list[str]:
    """Name the schedules whose steady distance is rough, because CSV, plots and means over seeds do not mark it."""
    if not shows_steady_distance(chosen):
        return []
    rough_names = list(dict.fromkeys(row.name for row in rows if row.report and _has_rough_distance(row.report)))
    if not rough_names:
        return []
    return [
        f"the steady distance of {join_with_and(rough_names, most=3)} is an estimate, and may be off by more than 5 %; "
        "in JSON, steady_distance_error says by how much"
    ]


def _has_rough_distance(report: Report) -> bool:
    return isinstance(distance_cell(report.steady_distance, report.steady_distance_error), Mean)


def _notes_on_gaps(rows: Sequence[Compared], chosen: Sequence[Column]) -> list[str]:
    """Return notes on the gaps that are too small or missing."""
    if chosen and all(column.key != "gap_per_round" for column in chosen):
        return []
    reports = [row.report for row in rows if row.report is not None and row.report.period]
    notes = []
    for report in reports:
        gap = shown_gap(report)
        if isinstance(gap, About):
            notes.append(f"{report.name}: {rough_gap_note(gap)}")
        elif report.is_lower_bound:
            notes.append(f"{report.name}: {lower_bound_note(report.unknown)}")
        elif PUSH_SUM_RATE_SUBJECT in report.unknown:
            notes.append(f"{report.name}: {report.unknown[PUSH_SUM_RATE_SUBJECT]}")
    return list(dict.fromkeys(notes))


def _notes_on_estimates(rows: Sequence[Compared]) -> list[str]:
    """Return the notes on the estimates for functions, because CSV and plots do not mark them."""
    notes = []
    for row in rows:
        if row.report is not None and row.report.is_from_drawn_rounds:
            notes.append(ESTIMATE_NOTE)
            notes += [f"{row.name} on {row.report.nodes} nodes: {why}" for why in row.report.unknown.values()]
    return list(dict.fromkeys(notes))


def _shown_columns(
    rows: Sequence[Compared], chosen: Sequence[Column], is_sweep: bool, goal: Goal | None
) -> tuple[Column, ...]:
    """Return the columns that identify a row, plus the `chosen` columns (by default, all that have a value)."""
    metrics = chosen or _columns_with_values(rows, goal)
    shown = [*_identifying_columns(rows, is_sweep), *metrics, *_columns_of_differing_settings(rows, metrics)]
    return tuple(dict.fromkeys(shown))


def _identifying_columns(rows: Sequence[Compared], is_sweep: bool) -> list[Column]:
    columns = [NAME_COLUMN]
    if is_sweep:
        columns += SWEEP_COLUMNS
    return columns + [column for column in FAILURE_COLUMNS if any(column.key in row.cells for row in rows)]


def _columns_with_values(rows: Sequence[Compared], goal: Goal | None) -> list[Column]:
    """Return the metrics that some row has, and the rounds to agree if the goal or a pairwise row needs them."""
    possible = (*metric_columns(), *PER_STEP_COLUMNS)
    columns = [column for column in possible if any(row.cell(column) is not None for row in rows)]
    has_pairs = any(row.report and row.report.pairwise for row in rows)
    has_worst_case = any(column.key == "worst_case_rounds" for column in columns)
    if goal == "agreement" or (has_pairs and not has_worst_case):
        columns.append(ROUNDS_TO_AGREE_COLUMN)
    return columns


def _columns_of_differing_settings(rows: Sequence[Compared], metrics: Sequence[Column]) -> list[Column]:
    """Return a column for each setting that affects the `metrics`, and is not the same in all rows."""
    columns = []
    rounds_of_rows = {row.report.rounds_per_step for row in rows if row.report}
    if len(rounds_of_rows) > 1 and any(column.key == "steady_distance" for column in metrics):
        columns.append(ROUNDS_PER_STEP_COLUMN)
    if weightings_differ(row.weights for row in rows):
        columns.append(WEIGHTS_COLUMN)
    if any(CONDITIONS_COLUMN.key in row.cells for row in rows):
        columns.append(CONDITIONS_COLUMN)
    return columns


def names_with_incomparable_transients(reports: Iterable[tuple[str, Report | None]]) -> list[str]:
    """Return the names of the reports whose transient iterations cannot be compared with the others.

    These are the reports whose bound spans several rounds. The list is empty unless another report has a bound over a
    single round.
    """
    mixing_times = [(name, report.mixing_time) for name, report in reports if report and report.transient]
    multi_round_names = [name for name, mixing_time in mixing_times if mixing_time and mixing_time.period > 1]
    if len(multi_round_names) == len(mixing_times):
        return []
    return list(dict.fromkeys(multi_round_names))
