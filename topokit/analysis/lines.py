"""The text of a report: one function for each line, in the order in which the lines are printed.

A function returns None if its line does not apply. Users read its docstring, or that of its ``metric``, as the
explanation on the HTML page.
"""

# ruff: noqa: D401  # the docstrings are glossary entries

from __future__ import annotations

from dataclasses import replace
from decimal import Decimal
from typing import TYPE_CHECKING, Protocol

from topokit.analysis.cells import (
    exactness_text,
    mark_like_rounds,
    rounds_with_failures,
    shown_contraction,
    shown_distance,
    shown_gap,
    shown_messages,
    shown_neighbours,
    shown_rounds_with_failures,
    shown_seconds,
    shown_transient,
    shown_transient_iid,
    shown_transient_non_iid,
)
from topokit.analysis.in_steps import qualified, shown_gap_per_step, shown_steps
from topokit.analysis.line_registry import REPORT_LINES, Column, format_lines, report_line
from topokit.analysis.node_loss import NodeLoss
from topokit.analysis.report import Report, costs_per_step
from topokit.analysis.round_rates import MAX_LISTED_ROUNDS
from topokit.analysis.sentences import steady_distance_text
from topokit.analysis.structure import is_one_sided
from topokit.convergence import ERROR_REDUCTION_FACTOR
from topokit.convergence.stability import MIXED_MOMENTUM_EIGENVALUE_THRESHOLD
from topokit.errors import count, factor
from topokit.text.answers import format_count, format_number, format_spectral_gap
from topokit.text.inexact import Inexact

if TYPE_CHECKING:
    from topokit.trees.proof import TreeBounds

GAP_TOLERANCE = 1e-5  # smaller differences are not printed; for bounds, it is relative to the spectral gap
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


class _HasSentence(Protocol):
    def sentence(self) -> str: ...


def _sentence_or_none(metric: _HasSentence | None) -> str | None:
    return None if metric is None else metric.sentence()


def _repaired_loss(report: Report) -> NodeLoss | None:
    """Return the loss of nodes, if the weights were repaired afterwards as in training."""
    if report.without and report.without.is_repaired:
        return report.without
    return None


def _tree_bounds(report: Report) -> TreeBounds | None:
    return None if report.trees is None else report.trees.bounds


def _has_long_run_rate(report: Report) -> bool:
    return is_one_sided(report) and not report.exact_averaging


def _error_target_phrase(report: Report) -> str:
    if report.failures is None or report.failures.worst_case is not None:
        return f"to reduce the error {ERROR_REDUCTION_FACTOR}-fold"
    return f"to reduce the error {ERROR_REDUCTION_FACTOR}-fold from random values"


@report_line("lost nodes")
def _describe_lost_nodes(report: Report) -> str | None:
    """Whether every surviving node still reaches every other over the links that the schedule had."""
    loss = _repaired_loss(report)
    return None if loss is None else loss.sentence()


@report_line("added links")
def _describe_added_links(report: Report) -> str | None:
    """Links that the trainer's new weights use to bypass the lost nodes. All metrics assume that they exist."""
    loss = _repaired_loss(report)
    return None if loss is None else loss.links_text()


@report_line("remaining links")
def _describe_remaining_links(report: Report) -> str | None:
    """The spectral gap of the survivors without any added link."""
    loss = _repaired_loss(report)
    return None if loss is None else loss.gap_text()


@report_line("nodes")
def _describe_nodes(report: Report) -> str:
    """Number n of workers that mix their parameters."""
    return str(report.nodes)


@report_line("active nodes")
def _describe_active_nodes(report: Report) -> str | None:
    """Number k of nodes that train in a round of TELEPORTATION. They are drawn at random, and only they mix."""
    if report.active_nodes is None:
        return None
    team_sizes = " + ".join(map(str, report.active_nodes))
    text = f"{team_sizes} of {report.nodes} in each round"
    if len(report.active_nodes) > 1:
        text += ", in separate teams"
    return text


@report_line("weights", Column("symmetric", "symmetric", "symmetric", last=True))
def _describe_weights(report: Report) -> str:
    """W[i, j] is the weight that node i gives to the value from node j. Symmetric means W[i, j] = W[j, i].

    Doubly stochastic means that all rows and columns of W sum to one, so mixing preserves the average of the nodes.
    """
    has_declared_sums = report.mixing != "doubly-stochastic" or report.doubly_stochastic
    properties = {
        report.mixing.replace("-stochastic", " stochastic"): has_declared_sums,
        "nonnegative": report.nonnegative,
        "symmetric": report.symmetric,
    }
    if not report.connected and not report.without:
        properties["connected"] = False
    words = []
    for name, holds in properties.items():
        if holds:
            words.append(name)
        elif holds is not None:
            words.append(f"not {name}")
    text = ", ".join(words).replace("not nonnegative", "some negative")
    if not report.weighting:
        return text
    if _repaired_loss(report):
        return f"{report.weighting} before the loss, then repaired: {text}"
    return f"{report.weighting}: {text}"


@report_line("copies")
def _describe_copies(report: Report) -> str | None:
    """Number of state vectors that every node keeps and mixes. The first one holds the result."""
    if report.copies > 1:
        return f"{report.copies} states per node"
    return None


@report_line("peers per node", Column("max_degree", "peers", "degree", "out_degree.max"))
def _describe_peers(report: Report) -> str:
    """Largest in-degree and out-degree in a round, without self-loops."""
    return f"at most {report.in_degree.words()} in, {report.out_degree.words()} out"


@report_line("period", Column("period", "period", r"$\tau$"))
def _describe_period(report: Report) -> str | None:
    """Number τ of rounds after which the schedule repeats."""
    return None if report.period is None else count(report.period, "round")


@report_line("rounds")
def _describe_random_rounds(report: Report) -> str | None:
    """Rounds are sampled from a seed that all nodes share."""
    if report.period is None:
        return f"random ({report.kind})"
    return None


@report_line("step")
def _describe_step_of_pairs(report: Report) -> str | None:
    """The time of one gradient, in which each edge of a pairwise schedule fires as often as its rate, on average."""
    if report.averagings_per_step is None:
        return None
    return f"{report.averagings_per_step:.6g} rounds on Poisson clocks; a round averages one pair"


@report_line("trace")
def _describe_trace(report: Report) -> str | None:
    """The length of the trace of contacts from which the schedule was made."""
    return _sentence_or_none(report.trace)


@report_line(
    "spectral gap", Column("gap_per_round", "spectral gap", "gap", title="spectral gap per round", marked=shown_gap)
)
def _describe_gap(report: Report) -> str | None:
    """How fast the nodes agree, from 0 (never) to 1 (exactly, after one or more rounds).

    For one matrix W, it is the fraction of the consensus error that a round removes in the long run: 1 - SLEM, where
    the SLEM is the second largest eigenvalue modulus of W. If W is symmetric, every round removes at least that much.
    For a sequence of rounds, it is the mean rate until the error is 1000 times smaller, and a single round may remove
    nothing. Only push-sum sequences have their long-run rate. For random rounds, it is what each round is expected to
    remove at least. Pairwise schedules have the mean rate per step, until the error is 1000 times smaller.
    """
    if report.pairwise is not None:
        return f"{format_number(shown_gap_per_step(report.pairwise))} per step on average, in expectation"
    gap = shown_gap(report)
    if gap is None:
        return None
    if report.active_nodes is not None:
        return f"{format_number(gap)} per round, among the active models"
    if isinstance(gap, Inexact):
        return f"{gap} per round"
    if report.period is None:
        return f"{gap:.4g} per round, in expectation"
    if report.slem is not None and report.beta is not None:
        return f"{gap:.4g} (SLEM {factor(report.slem)}, beta {factor(report.beta)})"
    if _has_long_run_rate(report) or report.beta is not None:
        return f"{gap:.4g} per round, in the long run"
    gap_of_one_period = 1 - (report.contraction_per_round or 0)
    if gap > gap_of_one_period + GAP_TOLERANCE:
        return f"{gap:.4g} per round, on average until the error is {ERROR_REDUCTION_FACTOR} times smaller"
    return f"{gap:.4g} per round"


@report_line("beta")
def _describe_beta(report: Report) -> str | None:
    """||W - J||, the worst-case factor by which one round multiplies the consensus error."""
    if report.beta is None or report.slem is not None:
        return None
    return f"{factor(report.beta)} (not normal: no reliable SLEM)"


@report_line("smallest eigenvalue")
def _describe_smallest_eigenvalue(report: Report) -> str | None:
    """The smallest eigenvalue of W. The closer it is to -1, the lower the learning rate must be in training."""
    value = report.smallest_eigenvalue
    if value is None:
        return None
    text = f"{round(value, 4) + 0.0:g}"  # the sum turns -0 into 0
    if not report.symmetric and any(eigenvalue.imag for eigenvalue in report.eigenvalues or ()):
        text += " (real part)"
    if value < MIXED_MOMENTUM_EIGENVALUE_THRESHOLD:
        text += ", which limits the learning rate"
    return text


@report_line("beta of each round")
def _describe_beta_of_each_round(report: Report) -> str | None:
    """||W - J|| of each round of a period."""
    betas = [factor(each.beta) for each in report.rounds if each.beta is not None]
    if report.period == 1 or not betas:
        return None
    if len(set(betas)) == 1:
        return f"{betas[0]} in every round"
    text = ", ".join(betas[:MAX_LISTED_ROUNDS])
    if len(betas) > MAX_LISTED_ROUNDS:
        text += f", ... ({len(betas)} rounds)"
    return text


@report_line("optimal weights")
def _describe_optimality(report: Report) -> str | None:
    """What the certificate in the file proves about the weights. The certificate is verified again here."""
    return None if report.optimality is None else report.optimality.sentence(as_gap=True)


@report_line("bounds")
def _describe_spectrum_bounds(report: Report) -> str | None:
    """Lower and upper bound from an iterative eigensolver."""
    spectrum = report.spectrum
    if spectrum and spectrum.bounds.width > GAP_TOLERANCE * max(1 - spectrum.beta, GAP_TOLERANCE):
        return spectrum.sentence()
    return None


@report_line("contraction", Column("contraction", "contraction", "contraction", marked=shown_contraction))
def _describe_contraction(report: Report) -> str | None:
    """Worst-case factor by which the consensus error is multiplied: 0 means exact averaging, 1 means no progress.

    Per period, it is the norm ||W(τ-1) ... W(0) - J||. Per round, it is the τ-th root of that norm.
    """
    if report.period is None or report.contraction is None or report.contraction_per_round is None:
        return None
    text = f"{factor(report.contraction_per_round)} per round"
    if _has_long_run_rate(report):
        text += " in the long run"
    if report.contraction_per_round and not 1e-299 < report.contraction < 1e299:  # beyond the range of floats
        return f"{Decimal(report.contraction_per_round) ** report.period:.4g} per period, {text}"
    if report.period == 1:
        return text
    return f"{factor(report.contraction)} per period, {text}"


@report_line("expected contraction", metric=Report.expectation)
def _describe_expected_contraction(report: Report) -> str | None:
    return _sentence_or_none(report.expectation)


@report_line(
    "expected rounds",
    Column(
        "expected_rounds",
        "expected rounds",
        "expected rounds",
        compute=rounds_with_failures,
        title="expected rounds",
        marked=shown_rounds_with_failures,
    ),
    Column("rounds_margin", "margin", "margin", "failures.margin", title="95% margin of the simulated rounds"),
    metric=Report.failures,
)
def _describe_expected_rounds(report: Report) -> str | None:
    return _sentence_or_none(report.failures)


@report_line("drift", Column("drift", "drift", "drift of the mean", "failures.drift"))
def _describe_drift(report: Report) -> str | None:
    """How far lost messages move the mean of the nodes (root mean square). Symmetric rounds preserve it."""
    return None if report.failures is None else report.failures.drift_sentence()


@report_line(
    "exact averaging", Column("exact_averaging", "exact", "exact", compute=exactness_text, title="exact averaging")
)
def _describe_exact_averaging(report: Report) -> str | None:
    """Whether the product of the rounds of one period is J, the matrix whose entries are all 1/n.

    If so, every node holds the exact average after each period. "Proved" means verified in exact arithmetic. If the
    product is not J, the report names an entry that differs.
    """
    proof = report.exact_averaging
    if proof is None:
        return None
    if proof.status == "false" and report.exact_after is not None:
        return f"exact after {count(report.exact_after, 'round')}, proved (not after a period: {proof.sentence()})"
    if proof.status == "false" and proof.period == 1:  # hardly any single graph is exact, so details would distract
        return "no"
    return replace(proof, period=report.exact_after or proof.period).sentence()


@report_line("from any start round", metric=Report.windows)
def _describe_worst_start_round(report: Report) -> str | None:
    return _sentence_or_none(report.windows)


@report_line("push-pull", metric=Report.push_pull)
def _describe_push_pull(report: Report) -> str | None:
    return _sentence_or_none(report.push_pull)


@report_line("push-sum weights", metric=Report.perron)
def _describe_push_sum_weights(report: Report) -> str | None:
    if report.perron is None:
        return None
    smallest, largest = report.perron
    return f"{smallest:.4g} to {largest:.4g} in the limit (n times the Perron vector)"


@report_line("trees")
def _describe_trees(report: Report) -> str | None:
    """Each spanning tree sums one share of the vector at its root, and sends the sum back to all nodes."""
    return _sentence_or_none(report.trees)


@report_line("lower bound")
def _describe_tree_bound(report: Report) -> str | None:
    """Predicted time on the network that the trees were designed for, and the lower bound that the file proves."""
    return _sentence_or_none(_tree_bounds(report))


@report_line("bound from cuts")
def _describe_cut_bound(report: Report) -> str | None:
    """Time that one vector needs to cross the narrowest network cut that was found."""
    bounds = _tree_bounds(report)
    return None if bounds is None else bounds.cut_sentence()


@report_line("bottleneck")
def _describe_bottleneck(report: Report) -> str | None:
    """In a graph, the split of the nodes with the fewest links per pair of nodes on different sides (sparsest cut).

    Links are weighted by their delivery rates if these differ, and by mixing weights that you gave. Above 14 nodes, a
    sparser cut may exist. For trees, it is the part of the network that limits them, and the time that doubling its
    bandwidth would save.
    """
    bounds = _tree_bounds(report)
    return _sentence_or_none(report.bottleneck if bounds is None else bounds.bottleneck)


@report_line(
    "effective neighbours",
    Column(
        "effective_neighbours",
        "eff. neighbours",
        "$n_W(0.99)$",
        "effective_neighbours.value",
        title="effective neighbours",
        marked=shown_neighbours,
    ),
    metric=Report.effective_neighbours,
)
def _describe_effective_neighbours(report: Report) -> str | None:
    return _sentence_or_none(report.effective_neighbours)


@report_line(
    "steady distance",
    Column("steady_distance", "distance", "steady distance", title="steady distance", last=True, marked=shown_distance),
)
def _describe_steady_distance(report: Report) -> str | None:
    """How far apart the nodes' models stay in training, from 0 (complete graph) to 1 (no communication).

    It combines the effects of gradient noise and of different data: the worst differences, or those of the label
    counts. A lower value predicts a lower loss of the nodes' own models, but values within 10 % count as equal.
    A value with ± is an estimate that may be off by more than 5 %. There is none for push-sum, schedules that
    diverge, over 5,000 nodes (1,024 for asynchronous pairs), and very long or dense periods.
    """
    return steady_distance_text(report)


@report_line("effective mixing time", metric=Report.mixing_time)
def _describe_mixing_time(report: Report) -> str | None:
    if report.mixing_time is None:
        return None
    if report.expectation is not None and report.expectation.interval is not None and report.mixing_time.p:
        return (
            f"{report.expectation.derived(lambda contraction: 1 / (1 - contraction))} (from the expected contraction)"
        )
    return report.mixing_time.sentence().removeprefix("effective mixing time ")


@report_line(
    f"rounds to shrink {ERROR_REDUCTION_FACTOR}x",
    Column("worst_case_rounds", "rounds", "rounds, worst", title="rounds for 1000x less error, worst case"),
    Column("simulated_rounds", "1000x, simulated", "rounds, simulated", title="rounds for 1000x less error, simulated"),
)
def _describe_rounds_to_shrink(report: Report) -> str | None:
    """Rounds needed to reduce the consensus error 1000-fold.

    The worst case holds for all initial values; the simulation starts from random values.
    """
    worst = report.worst_case_rounds
    simulated = report.simulated_rounds
    if report.failures is not None or (worst is None and simulated is None and report.pairwise is None):
        return None
    parts = []
    if report.period is not None or worst is not None:  # TELEPORTATION has that of its active models
        parts.append("unknown in the worst case" if worst is None else f"{worst} in the worst case")
    if report.pairwise is not None:
        rounds = qualified(report.pairwise.rounds, report.pairwise)
        parts.append(f"{rounds} ({format_count(shown_steps(report.pairwise), 'step')}) expected in the worst case")
    if report.is_from_drawn_rounds and report.expectation is not None and report.rounds_to_agree is not None:
        parts.append(f"{mark_like_rounds(report, report.rounds_to_agree)} expected in the worst case")
    if simulated is not None:
        parts.append(f"{simulated} simulated")
    return ", ".join(parts)


@report_line("worst case")
def _describe_worst_case_with_failures(report: Report) -> str | None:
    """Rounds that the worst initial values need with failures. Schedules without failures use this measure."""
    if report.failures and report.failures.worst_case:
        return report.failures.describe_convergence()
    return None


@report_line("time to agree")
def _describe_time_to_agree(report: Report) -> str | None:
    """The rounds that reduce the consensus error 1000-fold, as time and as passes through the trace."""
    return None if report.trace is None else report.trace.time_to_agree_text()


@report_line(
    "messages",
    Column("messages_per_node_and_round", "messages/node", "messages/node", title="messages per node and round"),
    Column(
        "messages_to_shrink",
        "messages",
        "messages to consensus",
        title="messages for 1000x less error, busiest node",
        marked=shown_messages,
    ),
    Column("bytes_per_node", "bytes/node", "bytes", of_row=True),
)
def _describe_messages(report: Report) -> str:
    """Number of parameter vectors sent from one node to another."""
    text = f"{report.messages_per_round:.6g} per round, {report.messages_per_node_and_round:.4g} per node per round"
    messages = mark_like_rounds(report, report.messages_to_shrink)
    if messages is not None:
        number = str(messages) if isinstance(messages, Inexact) else f"{messages:.6g}"
        text += f"; the busiest node sends {number} {_error_target_phrase(report)}"
    return text


@report_line(
    "seconds",
    Column("seconds_per_round", "s/round", "s/round", "prediction.round.seconds", title="seconds per round"),
    Column(
        "seconds_to_shrink",
        "seconds",
        "s to consensus",
        "prediction.consensus.seconds",
        marked=shown_seconds,
        title="seconds for 1000x less error",
    ),
)
def _describe_seconds(report: Report) -> str | None:
    """Communication time predicted from the network's links: per round, and to reduce the error 1000-fold."""
    if report.prediction is None:
        return None
    text = f"{report.prediction.round.seconds:.4g} per round"
    seconds_to_agree = report.prediction.consensus.seconds
    if seconds_to_agree is not None:
        if report.pairwise is not None:
            seconds_to_agree = qualified(seconds_to_agree, report.pairwise)
        text += f", {format_number(seconds_to_agree)} {_error_target_phrase(report)}"
    return text


@report_line("per step")
def _describe_costs_per_step(report: Report) -> str | None:
    """The communication of a training step that has several rounds."""
    if report.rounds_per_step == 1:
        return None
    units = {"rounds_per_step": "rounds", "messages_per_step": "messages per node", "seconds_per_step": "s"}
    parts = [f"{value:.4g} {units[key]}" for key, value in costs_per_step(report).items()]
    return ", ".join(parts)


@report_line("disagreement")
def _describe_disagreement(report: Report) -> str | None:
    """Squared distance between a node's model and the mean at which D-SGD settles, given the nodes' label counts.

    It is predicted for a quadratic loss, and divided by the squared learning rate. Use it to rank schedules.
    """
    return _sentence_or_none(report.disagreement)


@report_line(
    "transient iterations",
    Column(
        "transient_iid",
        "transient",
        r"$T_\mathrm{iid}$",
        "transient.iid",
        title="transient iterations, i.i.d. data",
        marked=shown_transient_iid,
    ),
    Column(
        "transient_non_iid",
        "non-i.i.d.",
        r"$T_\mathrm{non-iid}$",
        "transient.non_iid",
        title="transient iterations, non-i.i.d. data",
        marked=shown_transient_non_iid,
    ),
    metric=Report.transient,
)
def _describe_transient_iterations(report: Report) -> str | None:
    iid = shown_transient(report, "iid")
    if report.transient is not None and isinstance(iid, Inexact):
        return report.transient.sentence(str(iid), str(shown_transient(report, "non_iid")))
    return _sentence_or_none(report.transient)


@report_line("Fiedler value")
def _describe_fiedler_value(report: Report) -> str | None:
    """Second smallest Laplacian eigenvalue of the union of all rounds' graphs. Larger means better connected."""
    if report.fiedler_value is None:
        return None
    text = f"{report.fiedler_value:.4g}"
    if report.period != 1:
        text += " (union of all rounds)"
    return text


@report_line("resistance", metric=Report.resistance)
def _describe_resistance(report: Report) -> str | None:
    return None if report.resistance is None else report.resistance.sentence


@report_line("A2CiD2", metric=Report.acid)
def _describe_acid_constants(report: Report) -> str | None:
    if report.acid is None:
        return None
    return f"with edges weighted by their rates, {report.acid.sentence()}"


THEORY_COLUMNS = {column.key: column for each in REPORT_LINES if each.label in THEORY_LABELS for column in each.columns}
SHORT_REPORT_LINES = [
    each for each in REPORT_LINES if each.label in ("spectral gap", *LABELS_BEFORE_GAP, *LABELS_AFTER_GAP)
]


def main_lines(report: Report) -> list[tuple[str, str]]:
    """Return the spectral gap and the few other lines of a report that explain its `answer`, as (label, text)."""
    lines = format_lines(report, SHORT_REPORT_LINES)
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
        slem = factor(report.slem)
        beta = factor(report.beta)
        if slem != beta:  # papers use both
            ordered.append(("SLEM", f"{slem} (the error's factor per round in the long run)"))
            ordered.append(("beta", f"{beta} (||W - J||, its worst factor in one round)"))
    for next_label in LABELS_AFTER_GAP:
        ordered += [(label, text) for label, text in lines if label == next_label]
    return ordered


def split_off_theory_lines(report: Report) -> tuple[list[tuple[str, str]], list[tuple[str, str]]]:
    """Return the lines of a report that are not theory, and those that are."""
    lines = report.lines()
    practice = [(label, text) for label, text in lines if label not in THEORY_LABELS]
    theory = [(label, text) for label, text in lines if label in THEORY_LABELS]
    return practice, theory
