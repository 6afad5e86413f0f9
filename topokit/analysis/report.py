"""The report on a mixing schedule: how it is created, and its output formats.

`metrics` computes the numbers, `fields` holds them, and `lines` turns each into text.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, fields, is_dataclass
from fractions import Fraction
from functools import partial
from html import escape
from math import inf
from typing import Any, Self, TypeVar

from topokit.analysis.costs import diverges_with_failures
from topokit.analysis.fields import (
    ReportContext,
    ReportFields,
    context_of,
    costs_per_step,
    mark_like_rounds,
    notes_so_far,
    shown_gap,
)
from topokit.analysis.figures import ReportLine, metric_columns, with_distance_heading
from topokit.analysis.goals import AMPLIFICATION_REASON
from topokit.analysis.lines import FIGURES, describe_steady_distance
from topokit.analysis.metrics import Metrics
from topokit.analysis.pairwise import heading_with_unit, lockstep_cell_in_steps, shown_gap_per_step, shown_steps
from topokit.analysis.rates import RoundReport
from topokit.analysis.structure import Degree
from topokit.convergence import ERROR_REDUCTION_FACTOR
from topokit.errors import factor as format_factor
from topokit.kinds import Kind
from topokit.skew.decay_factors import DEFAULT_DECAY
from topokit.system.lazy_fields import unevaluated_fields
from topokit.text.answers import (
    describe_rounds_to_consensus,
    describe_spectral_gap,
    format_number,
    format_spectral_gap,
)
from topokit.text.bounds import format_contraction_bound
from topokit.text.tables import format_for_display, to_html

__all__ = ["Degree", "Report", "RoundReport", "answer", "main_lines"]

ReportT = TypeVar("ReportT", bound="Report")

NO_DISTANCE_REASON = (
    "it is computed for synchronous rounds whose rows sum to 1, with one model per node, up to 5,000 nodes, and "
    "periods that are not very long or dense, and for pairs up to 1,024 nodes"
)
# These keys are left out of JSON if they are None.
OPTIONAL_JSON_KEYS = (
    *("disagreement", "without", "failures", "trace", "goal", "averagings_per_step", "pairwise", "bottleneck"),
)
# The lines of the short report.
LABELS_BEFORE_GAP = (
    "lost nodes",
    "added links",
    "remaining links",
    "step",
    "trace",
    "active nodes",
    "expected rounds",
    "drift",
)
LABELS_AFTER_GAP = (
    *("steady distance", "smallest eigenvalue"),
    *("exact averaging", "push-pull", "trees", "peers per node", "messages", "weights", "optimal weights"),
    *("seconds", "per step", "disagreement", "note"),
)
# These measures explain a schedule, but no goal ranks by them.
THEORY_LABELS = (
    *("spectral gap", "beta", "smallest eigenvalue", "beta of each round", "bounds", "contraction"),
    *("expected contraction", "effective neighbours", "effective mixing time", "disagreement", "transient iterations"),
    *("Fiedler value", "resistance", "A2CiD2"),
)
THEORY_COLUMNS = {column.key: column for each in FIGURES if each.label in THEORY_LABELS for column in each.columns}

SHORT_REPORT_LINES = [each for each in FIGURES if each.label in ("spectral gap", *LABELS_BEFORE_GAP, *LABELS_AFTER_GAP)]


@dataclass(frozen=True, kw_only=True)
class Report(ReportFields):
    """The result of `analyze`. A metric is None if it does not exist or was skipped; `notes` gives the reason.

    This is a frozen dataclass. `topokit.analysis.metrics.Metrics` computes and describes the fields that are not listed
    here.

    Attributes
    ----------
    name, nodes, kind, copies, mixing, period, hash
        As in `Schedule`. A single matrix has period 1 and no hash.
    symmetric, doubly_stochastic, nonnegative, connected : bool or None
        Whether every round is symmetric, doubly stochastic and nonnegative (None if that depends on the random draw),
        and whether the union of all rounds is strongly connected.
    spectral_gap : float or None
        The same number as `gap_per_round`, and as `topokit.spectral_gap`.
    weighting : str or None
        The rule that computed the weights, if there is one.
    optimality : Optimality or None
        What the certificate of optimal weights proves.
    seed : int
        Seed of the simulated consensus.
    goal : {"agreement", "training"} or None
        The goal that was passed. The printed report then begins with a sentence that states its measure.
    prediction : Prediction or None
        Predicted seconds, if a network was passed to the command line or to `compare`.
    trees : TreeProof or None
        For a schedule of trees: their number and depth, the lower bounds on their time, and the bottleneck.
    bottleneck : Bottleneck or None
        For a fixed undirected graph: the sparsest cut found, with its number of ``links``, their ``pairs`` of nodes,
        and the ``nodes`` and ``other_nodes`` on its sides. It is ``proved`` up to 14 nodes. For a networkx graph, the
        pairs are its own nodes, as in `topokit.add_edges`. If labels repeat in a file, they are pairs of ids.
        Links are weighted by their delivery rates if these differ, and by mixing weights that you gave; ``weighted_by``
        says which. A complete graph of equal links has no bottleneck, nor has a large graph whose slowest eigenvector
        would take long beside the other metrics.
    disagreement : DataDisagreement or None
        The predicted disagreement of D-SGD, if label counts were passed.
    without : NodeLoss or None
        With ``analyze --without``: the lost nodes, and the added links on which the metrics depend.
    averagings_per_step : float or None
        For a pairwise schedule, whose round is one averaging: the expected rounds in a gradient step.
    pairwise : PairwiseAgreement or None
        For a pairwise schedule: the ``rounds`` and ``steps`` to agree, the ``gap_per_step``, and their ``method``.
    trace : Timeline or None
        For a trace of contacts: its length, and the time and the passes through it that the nodes need to agree.
    """

    @classmethod
    def of(cls, rule: Kind | Metrics, **known: Any) -> Self:
        """Create a lazy report for a rule, which computes each metric on first access.

        Keyword arguments set fields of the report directly. Reading `notes` computes all metrics.
        """
        metrics = rule if isinstance(rule, Metrics) else Metrics(rule, notes=known.pop("notes", ()))
        inputs = {name: value for name, value in known.items() if metrics.computes(name) or metrics.has_value(name)}
        metrics = metrics.with_values(**inputs)

        names = [each.name for each in fields(cls)]
        values = {name: value for name, value in known.items() if name in names or name not in inputs}
        for name in names:
            if metrics.has_value(name):
                values[name] = getattr(metrics, name)
            elif metrics.computes(name):
                values[name] = partial(getattr, metrics, name)
        values["notes"] = partial(_compute_all_notes, metrics, names)
        return _attach_source(cls(**values), metrics)

    def figures(self) -> dict[str, Any]:
        """Compute all metrics, and return them by name."""
        return {each.name: getattr(self, each.name) for each in fields(self)}

    def having(self, **figures: Any) -> Self:
        """Return a copy with some metrics replaced.

        Unlike `dataclasses.replace`, this computes no other metrics, and keeps the memory and the rounds per step.
        """
        if unknown := figures.keys() - {each.name for each in fields(self)}:
            raise TypeError(f"a report has no field {min(unknown)!r}; see the attributes of Report")
        values = self._known_fields() | figures
        if isinstance(self._source, Metrics):
            return self.of(self._source, **values)
        return _attach_source(type(self)(**values), self._source)

    def _known_fields(self) -> dict[str, Any]:
        """Return the fields that need no computation, with the notes so far."""
        values = unevaluated_fields(self) | {"notes": notes_so_far(self)}
        if isinstance(self._source, Metrics):
            for name in values:
                if self._source.has_value(name):  # it may have been computed for another metric
                    values[name] = getattr(self._source, name)
        return {name: value for name, value in values.items() if not isinstance(value, partial)}

    def __getstate__(self) -> dict[str, Any]:
        """Return the known fields, and the context and the rule under private names."""
        state = self._known_fields()
        for name, value in context_of(self)._asdict().items():
            state[f"_{name}"] = value
        if isinstance(self._source, Metrics):
            state["_rule"] = self._source.rule
            state["_label_counts"] = self._source.label_counts
            state["_labels"] = self._source.labels
            state["_graph_details"] = self._source.graph_details
        return state

    def __setstate__(self, state: dict[str, Any]) -> None:
        known = {each.name: state[each.name] for each in fields(self) if each.name in state}
        context = {name: state[f"_{name}"] for name in ReportContext._fields if f"_{name}" in state}
        source: Metrics | ReportContext = ReportContext(**context)
        if "_rule" in state:
            metrics = Metrics(state["_rule"], label_counts=state["_label_counts"]).with_values(**context)
            metrics = metrics.with_values(labels=state["_labels"], graph_details=state["_graph_details"])
            lazy = self.of(metrics, **known)
            known = unevaluated_fields(lazy)
            source = lazy._source
        for name, value in known.items():
            object.__setattr__(self, name, value)
        _attach_source(self, source)

    def to_dict(self) -> dict[str, Any]:
        """Return the report as a JSON-serializable dict. The keys are stable across versions.

        Returns
        -------
        dict
            The attributes of `Report` under their names, except: ``rounds_to_shrink`` holds ``factor`` (1000),
            ``worst_case``, ``simulated`` and ``seed``; ``messages`` holds ``per_period``, ``per_round``,
            ``per_node_and_round`` and ``to_shrink``; ``exact_averaging`` holds ``status`` ("proved", "numerical" or
            "false"), ``rounds``, ``sentence``, ``witness`` (None, or ``target``, ``source``, ``value`` and
            ``expected``, exact values as text such as "1/8") and ``closed_form``; ``spectrum`` holds ``method``,
            ``lower``, ``upper``, ``failure``, ``how_lower``, ``how_upper``, ``ends`` and ``sentence``; ``resistance``
            holds ``largest`` (two bounds), ``mean``, ``kirchhoff``, ``method`` and ``sentence``; the expectation is
            ``expected_contraction``, with ``expectation_method``, ``expectation_interval`` and
            ``expectation_confidence``. Complex ``eigenvalues`` are lists of two numbers, real and imaginary part.
            Infinity is None. ``memory`` is that of the steady distance, unless it is the default.
            Several rounds per step add ``rounds_per_step``, ``messages_per_step`` per node, and ``seconds_per_step``.
            For a pairwise schedule, they follow from its rates, so its rounds need not be a whole number.

        Examples
        --------
        >>> from topokit import analyze, design
        >>> analyze(design("hypercube", 16)).to_dict()["rounds_to_shrink"]
        {'factor': 1000, 'worst_case': 14, 'simulated': 13, 'seed': 0}
        """
        values = self.figures()
        proof = self.exact_averaging
        if proof is not None:
            values["exact_averaging"] = {
                "status": proof.status,
                "rounds": proof.period,
                "sentence": proof.sentence(),
                "witness": proof.witness,
                "closed_form": proof.closed_form,
            }
        spectrum = self.spectrum
        if spectrum is not None:
            values["spectrum"] = {
                "method": spectrum.method,
                **asdict(spectrum.bounds),
                "ends": spectrum.ends,
                "sentence": spectrum.sentence(),
            }
        if self.push_pull is not None:
            values["push_pull"] = self.push_pull.to_dict()
        message_keys = [key for key in values if key.startswith("messages_")]
        values["messages"] = {key.removeprefix("messages_"): values.pop(key) for key in message_keys}
        values["rounds_to_shrink"] = {
            "factor": ERROR_REDUCTION_FACTOR,
            "worst_case": values.pop("worst_case_rounds"),
            "simulated": values.pop("simulated_rounds"),
            "seed": values.pop("seed"),
        }
        expectation = _to_json_value(values.pop("expectation")) or {}
        values["expected_contraction"] = expectation.get("value")
        values["expectation_method"] = expectation.get("method")
        values |= dict.fromkeys(["expectation_interval", "expectation_confidence"])  # the value is never an estimate
        prediction = values.pop("prediction")
        if prediction is not None:
            values["prediction"] = prediction.to_dict()
        if self.failures:
            values["failures"] = self.failures.to_dict()
        if self.bottleneck is not None:
            values["bottleneck"] = self.bottleneck.to_dict()
        if context_of(self).rounds_per_step > 1:
            values |= costs_per_step(self)
        memory = context_of(self).memory
        if memory != DEFAULT_DECAY:
            values["memory"] = memory
        for key in OPTIONAL_JSON_KEYS:
            if values[key] is None:
                del values[key]
        for key in ("faults", "notes", "rounds", "eigenvalues"):  # put the long lists last, for readability
            values[key] = values.pop(key)
        return {name: _to_json_value(value) for name, value in values.items()}

    def __str__(self) -> str:
        title = answer(self) if self.goal else self.name
        lines = [f"  {label:<24}{text}" for label, text in self.lines()]
        return "\n".join([title, *lines])

    __repr__ = __str__

    def _repr_html_(self) -> str:
        return f"<p>{escape(answer(self))}</p>{to_html(['', self.name], list(key_metrics_as_text(self).items()))}"

    def lines(self) -> list[tuple[str, str]]:
        """Return the lines of the printed report as (label, text) pairs, with the notes last.

        Examples
        --------
        >>> from topokit import analyze, design
        >>> dict(analyze(design("hypercube", 16)).lines())["spectral gap"]
        '0.4 (SLEM 0.6, beta 0.6)'
        """
        return _format_lines(self, FIGURES)


def _attach_source(report: ReportT, source: Metrics | ReportContext) -> ReportT:
    """Finish a new report by giving it its calculator or its context."""
    if source != ReportContext():
        object.__setattr__(report, "_source", source)
    return report


def _compute_all_notes(metrics: Metrics, field_names: Iterable[str]) -> tuple[str, ...]:
    """Compute all metrics, after which no further note can appear, and return the notes."""
    for name in field_names:
        if metrics.computes(name):
            getattr(metrics, name)
    return metrics.notes


def compute_full_report(report: Report) -> Report:
    """Compute all metrics of a lazy report. The result keeps no mixing matrices in memory."""
    full_report = type(report)(**report.figures())
    return _attach_source(full_report, context_of(report))


def _format_lines(report: Report, figures: Iterable[ReportLine]) -> list[tuple[str, str]]:
    lines = []
    for line in figures:
        text = line.text(report)
        if text:
            lines.append((line.label, text))
    return lines + [("note", note) for note in notes_so_far(report)]


def split_off_theory_lines(report: Report) -> tuple[list[tuple[str, str]], list[tuple[str, str]]]:
    """Return the lines of a report that are not theory, and those that are."""
    lines = report.lines()
    practice = [(label, text) for label, text in lines if label not in THEORY_LABELS]
    theory = [(label, text) for label, text in lines if label in THEORY_LABELS]
    return practice, theory


def answer(report: Report) -> str:
    """State the measure of the report's goal, by default how fast a schedule mixes. Lost nodes are named first.

    Examples
    --------
    >>> from topokit import analyze, design
    >>> answer(analyze(design("ring", 12)))
    'ring-12 needs 74 rounds to reduce the consensus error 1000-fold.'
    """
    if report.goal == "training":
        sentence = _training_sentence(report)
    else:
        sentence = _speed_sentence(report)
        time_to_agree = None if report.trace is None else report.trace.time_to_agree_text()
        if time_to_agree:
            sentence += f" That is {time_to_agree}."
    if report.without is not None:
        return f"{report.without.headline()} {sentence}"
    return sentence


def stated_rounds_to_agree(report: Report) -> int | None:
    """Return the number of rounds that `answer` states."""
    if report.failures is not None:
        return report.rounds_to_agree
    if report.exact_after:
        return report.exact_after
    if report.exact_averaging:
        return report.period
    return report.worst_case_rounds


def _training_sentence(report: Report) -> str:
    if report.amplifies:
        return f"{report.name} does not suit training: {AMPLIFICATION_REASON}."
    if diverges_with_failures(report):
        return _speed_sentence(report)
    distance = describe_steady_distance(report)
    if distance is None:
        return f"{report.name} has no steady distance in training: {NO_DISTANCE_REASON}."
    return f"{report.name} has a steady distance of {distance}."


def _speed_sentence(report: Report) -> str:
    if report.failures is not None:
        return f"{report.name} {report.failures.describe_convergence()}."
    if report.gap_per_round == 0 and not report.connected:
        return f"{report.name} has a spectral gap of 0: its nodes never agree, because they are not connected."
    proof = report.exact_averaging
    if report.exact_after is not None:
        return f"{report.name} {describe_rounds_to_consensus(report.exact_after, exact=True)} (proved)."
    if proof is not None and proof.status != "false":
        how = "proved" if proof.status == "proved" else "up to rounding"
        return f"{report.name} {describe_rounds_to_consensus(proof.period, exact=True)} ({how})."
    if report.worst_case_rounds is not None:
        return f"{report.name} {describe_rounds_to_consensus(report.worst_case_rounds, exact=False)}."
    if report.pairwise is not None:
        steps = shown_steps(report.pairwise)
        return f"{report.name} {describe_rounds_to_consensus(steps, exact=False, random=True, unit='step')}."
    if report.goal == "agreement" and report.kind != "teleport":
        rounds = mark_like_rounds(report, report.rounds_to_agree)
        if rounds is not None:
            return f"{report.name} {describe_rounds_to_consensus(rounds, exact=False, random=True)}."
    gap = shown_gap(report)
    if gap is not None:
        return f"{describe_spectral_gap(report.name, gap, report.period)}."
    return f"{report.name}: {_explain_missing_gap(report)}."


def _explain_missing_gap(report: Report) -> str:
    if report.push_pull is not None:
        return f"for push-pull methods, {report.push_pull.sentence()}"
    factor = report.expected_contraction
    if factor is not None:
        bound = format_contraction_bound(factor)
        return f"each random round multiplies the expected squared consensus error by at most {bound}"
    if report.period is None:
        return "its rounds are random"
    return "the convergence rates of plain averaging do not apply to these weights"


def main_lines(report: Report) -> list[tuple[str, str]]:
    """Return the spectral gap and the few other lines of a report that explain its `answer`, as (label, text)."""
    lines = _format_lines(report, SHORT_REPORT_LINES)
    ordered = [(label, text) for label, text in lines if label in LABELS_BEFORE_GAP]
    gap = shown_gap(report)
    scale = "0 never mixes, 1 is best"
    if report.pairwise is not None:
        ordered.append(("spectral gap", f"{format_number(shown_gap_per_step(report.pairwise))} per step ({scale})"))
    elif gap is not None:
        if report.gap_per_round == 1 and report.period:
            scale = "as for every schedule that averages exactly"
        ordered.append(("spectral gap", f"{format_spectral_gap(gap, report.period)} ({scale})"))
    if report.slem is not None and report.beta is not None:
        slem = format_factor(report.slem)
        beta = format_factor(report.beta)
        if slem != beta:  # papers use both
            ordered.append(("SLEM", f"{slem} (the error's factor per round in the long run)"))
            ordered.append(("beta", f"{beta} (||W - J||, its worst factor in one round)"))
    for next_label in LABELS_AFTER_GAP:
        ordered += [(label, text) for label, text in lines if label == next_label]
    return ordered


def key_metrics_as_text(report: Report, *, in_steps: bool = False) -> dict[str, str]:
    """Return the metrics that a comparison would show, as a dict from label to text. Missing ones are omitted."""
    context = context_of(report)
    shown = (
        with_distance_heading(column, context.memory, context.rounds_per_step)
        for column in metric_columns()
        if not column.of_row
    )
    cells = {}
    for column in shown:
        heading = column.title or column.heading
        cell = column.shown(report)
        if in_steps and not report.averagings_per_step:
            cell = lockstep_cell_in_steps(column.key, cell, context.rounds_per_step, report)
        if in_steps or report.averagings_per_step:
            heading = heading_with_unit(column.key, heading, "step")
        cells[heading] = cell
    return {heading: format_for_display(value) for heading, value in cells.items() if value is not None}


def _to_json_value(value: Any) -> Any:
    """Convert to JSON values: fractions to text, tuples to lists, complex numbers to pairs, infinity to None."""
    if isinstance(value, int | float):  # most values of a long period
        return None if value in (inf, -inf) else value
    if is_dataclass(value) and not isinstance(value, type):
        return {each.name: _to_json_value(getattr(value, each.name)) for each in fields(value)}
    if isinstance(value, Mapping):
        return {key: _to_json_value(inner) for key, inner in value.items()}
    if isinstance(value, (list, tuple)):
        return [_to_json_value(inner) for inner in value]
    if isinstance(value, complex):
        return [value.real, value.imag]
    return str(value) if isinstance(value, Fraction) else value
