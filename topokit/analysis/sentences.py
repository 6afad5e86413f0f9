"""The sentence that answers a report's question: how fast the nodes agree, or how well they train."""

from __future__ import annotations

from topokit.analysis.cells import mark_like_rounds, shown_distance, shown_gap
from topokit.analysis.in_steps import shown_steps
from topokit.analysis.line_registry import headline
from topokit.analysis.report import Report, diverges_with_failures
from topokit.skew.decay_factors import append_distance_settings
from topokit.text.answers import (
    describe_rounds_to_consensus,
    describe_spectral_gap,
)
from topokit.text.inexact import Estimated, format_contraction_bound
from topokit.text.tables import Mean

AMPLIFICATION_REASON = "single rounds amplify the differences that each step adds"
WEIGHTED_OPTIMUM_REASON = "columns that do not sum to 1 lead to another optimum"
NO_DISTANCE_REASON = (
    "it is computed for synchronous rounds whose rows sum to 1, with one model per node, up to 5,000 nodes, and "
    "periods that are not very long or dense, and for pairs up to 1,024 nodes"
)


@headline.register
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


def why_unfit_for_training(report: Report) -> str:
    """Say why a schedule does not suit training, whatever its steady distance is. Return "" if it does."""
    if report.amplifies:
        return AMPLIFICATION_REASON
    if report.favours_nodes:
        return WEIGHTED_OPTIMUM_REASON
    return ""


def _training_sentence(report: Report) -> str:
    if reason := why_unfit_for_training(report):
        return f"{report.name} does not suit training: {reason}."
    if diverges_with_failures(report):
        return _speed_sentence(report)
    distance = steady_distance_text(report)
    if report.active_nodes is not None:
        if distance is None:
            return f"{report.name} has no steady distance in training."  # a note says why
        return f"The active models of {report.name} have a steady distance of {distance}."
    if distance is None:
        return f"{report.name} has no steady distance in training: {NO_DISTANCE_REASON}."
    return f"{report.name} has a steady distance of {distance}."


def steady_distance_text(report: Report) -> str | None:
    """Return the steady distance with its settings and its scale, or None if there is none."""
    cell = shown_distance(report)
    if cell is None:
        return None
    number = str(cell) if isinstance(cell, Mean | Estimated) else f"{cell:.3g}"
    rounds_per_step = 1 if report.kind == "pairwise" else report.rounds_per_step  # its rates set its rounds
    return f"{append_distance_settings(number, report.memory, rounds_per_step)} in training (0 is best, 1 never mixes)"


def _speed_sentence(report: Report) -> str:
    if report.failures is not None:
        return f"{report.name} {report.failures.describe_convergence()}."
    if report.active_nodes is not None:
        return _teleportation_sentence(report)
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
    if report.goal == "agreement":
        rounds = mark_like_rounds(report, report.rounds_to_agree)
        if rounds is not None:
            return f"{report.name} {describe_rounds_to_consensus(rounds, exact=False, random=True)}."
    gap = shown_gap(report)
    if gap is not None:
        return f"{describe_spectral_gap(report.name, gap, report.period)}."
    return f"{report.name}: {_explain_missing_gap(report)}."


def _teleportation_sentence(report: Report) -> str:
    if report.worst_case_rounds is None:
        return f"{report.name} has no number of rounds to agree."  # a note says why
    rounds = describe_rounds_to_consensus(report.worst_case_rounds, exact=False)
    return f"{report.name} {rounds} among its active models."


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
