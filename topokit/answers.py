"""The short answer of an analysis, with which both the terminal and the HTML report begin."""

from __future__ import annotations

from math import isclose
from typing import TYPE_CHECKING

from topokit.errors import count, listed

if TYPE_CHECKING:  # the command line imports this module at start-up, which must not load NumPy
    from topokit.analysis.report import Report

GOAL = "reduce the consensus error 1000-fold"
FIRST_LINES = ("lost nodes", "added links", "expected rounds", "drift")  # these come before the spectral gap
MAIN_LINES = (
    *("exact averaging", "push-pull", "trees", "peers per node", "messages", "weights", "optimal weights"),
    *("seconds", "disagreement", "note"),
)


def answer(report: Report) -> str:
    """Say how fast a schedule mixes and, before that, what the loss of nodes has done to it.

    Examples
    --------
    >>> from topokit import analyze, design
    >>> answer(analyze(design("ring", 12)))
    'ring-12 needs 74 rounds to reduce the consensus error 1000-fold.'
    """
    sentence = _speed_sentence(report)
    return sentence if report.without is None else f"{report.without.headline()} {sentence}"


def _speed_sentence(report: Report) -> str:
    from topokit.analysis.report import verdict

    if report.failures is not None:
        return f"{report.name} {report.failures.pace()}."
    if report.gap_per_round == 0 and not report.connected:
        return f"{report.name} has a spectral gap of 0: its nodes never agree, because they are not connected."
    proof = report.exact_averaging
    if report.exact_after is not None:
        return f"{report.name} {pace(report.exact_after, exact=True)} (proved)."
    if proof is not None and proof.status != "false":
        how = "proved" if proof.status == "proved" else "up to rounding"
        return f"{report.name} {pace(proof.period, exact=True)} ({how})."
    if report.worst_case_rounds is not None:
        return f"{report.name} {pace(report.worst_case_rounds, exact=False)}."
    if report.gap_per_round is not None:
        return f"{gap_sentence(report.name, report.gap_per_round, report.period)}."
    return f"{report.name}: {verdict(report)}"


def main_lines(report: Report) -> list[tuple[str, str]]:
    """Return the spectral gap and the few other lines of a report that explain its `answer`, as (label, text)."""
    every = report.lines()
    lines = [line for label in MAIN_LINES for line in every if line[0] == label]
    if report.gap_per_round is not None:
        is_exact = report.gap_per_round == 1 and report.period
        scale = "as for every schedule that averages exactly" if is_exact else "0 never mixes, 1 is best"
        lines.insert(0, ("spectral gap", f"{_gap_words(report.gap_per_round, report.period)} ({scale})"))
    return [line for line in every if line[0] in FIRST_LINES] + lines


def pace(rounds: int, *, exact: bool, random: bool = False) -> str:
    """Say what a schedule achieves in a number of rounds. The sentence lacks its subject."""
    if exact:
        return f"averages exactly in {count(rounds, 'round')}"
    return f"needs {'about ' if random else ''}{count(rounds, 'round')} to {GOAL}"


def _gap_words(gap: float, period: int | None) -> str:
    return f"{gap:.4g}{'' if period == 1 or gap == 1 else ' per round'}"


def gap_sentence(name: str, gap: float, period: int | None) -> str:
    """State a spectral gap, and what it means if it is not positive."""
    sentence = f"{name} has a spectral gap of {_gap_words(gap, period)}"
    return sentence if gap > 0 else f"{sentence}: its nodes may never agree"


def winner(values: dict[str, float], metric: str, superlative: str) -> str:
    """Name those with the best value of a metric: the smallest if `superlative` is "lowest", else the largest."""
    best = min(values.values()) if superlative == "lowest" else max(values.values())
    names = [name for name, value in values.items() if isclose(value, best, rel_tol=1e-4)]  # as far as a table shows
    if len(values) == 1:
        return f"{names[0]} has a {metric} of {best:.4g}"
    return f"{listed(names, most=3)} {'share' if names[1:] else 'has'} the {superlative} {metric}: {best:.4g}"
