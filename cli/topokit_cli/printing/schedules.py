"""What a terminal shows of a result: the answer in a sentence, and then the few numbers that explain it."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import replace
from math import isfinite
from statistics import fmean, stdev
from typing import TYPE_CHECKING, Any

import topokit
from topokit.answers import gap_sentence, pace, winner
from topokit.errors import count, listed
from topokit.tables import is_number
from topokit_cli.printing.output import out

if TYPE_CHECKING:
    from topokit import Report, Schedule
    from topokit.analysis.table import Comparison
    from topokit_trainer.runner.record.runs import Runs

LARGE = 20_000  # above this many nodes, an analysis can take minutes
SMALL = 32  # up to this many nodes, --all shows the mixing matrix
ROUNDING = 1e-6  # a solver can return a weight of 0 with this error
MAIN_COLUMNS = {
    "name": "schedule",
    "gap_per_round": "spectral gap",
    "max_degree": "peers",
    "worst_case_rounds": "rounds",
    "expected_rounds": "expected rounds",
    "drift": "drift",
    "messages_to_shrink": "messages",
    "seconds_to_shrink": "seconds",
    "exact_averaging": "exact",
}
COSTS = "Rounds and messages: what the busiest node needs for a 1000-fold smaller error."


def gap_of(schedule: Schedule | None) -> float | None:
    """Return the spectral gap per round, or None if there is none or the schedule is too large."""
    if schedule is None or schedule.nodes > LARGE:
        return None
    report = topokit.Report.of(schedule.rule)
    gap = report.gap_per_round
    out.notes(schedule.name, () if gap is None else report.notes)  # for example, that only a bound was computed
    return gap


def show_schedule(schedule: Schedule, details: dict[str, str]) -> None:
    """Print how well a new schedule mixes, what it consists of, and `details` on how it was found."""
    from topokit.recommender import DRAWN, most_peers

    out.status("computing the spectral gap")
    out.answer(f"{_schedule_sentence(schedule)}.\n")
    when = f"in each of the first {DRAWN} rounds" if schedule.period is None else "and round"
    facts = {
        "peers": None if schedule.kind == "teleport" else f"at most {most_peers(schedule)} per node {when}",
        "period": "none, the rounds are random" if schedule.period is None else count(schedule.period, "round"),
        "weights": schedule.provenance.get("weights"),
        "mixing": None if schedule.mixing == "doubly-stochastic" else schedule.mixing,
        "copies": f"{schedule.copies} per node" if schedule.copies > 1 else None,
    }
    facts |= details
    if "learned" in details:
        facts["learned"] = _search_summary(schedule)
    out.facts((label, text) for label, text in facts.items() if text)
    _note_negative_weights([(schedule.name, schedule)])


def _search_summary(schedule: Schedule) -> str:
    """Reword the stored summary of a search, which gives SLEMs, in terms of the spectral gap."""
    from topokit.registry import WEIGHTS

    search = schedule.provenance["search"]
    text: str = search["summary"]
    if search.get("objective", "") not in WEIGHTS:
        return text
    text = re.sub(r"^(\S+) \S+ by", rf"gap {1 - search['value']:.4g} with \1 weights, by", text)
    return re.sub(r"a value below \S+", lambda _: f"a gap above {1 - search['bound']:.6g}", text)


def _note_negative_weights(named: Iterable[tuple[str, Schedule | None]]) -> None:
    """Name the schedules to which a weighting gave negative weights."""
    names = [name for name, schedule in named if schedule is not None and _got_negative_weights(schedule)]
    if names:
        out.note(
            f"\nSome weights of {listed(list(dict.fromkeys(names)), most=3)} are negative. "
            "For the best nonnegative weights, pass `--weights fmmc`."
        )


def _got_negative_weights(schedule: Schedule) -> bool:
    from topokit.matrix.trace import blocks_of
    from topokit.registry import WEIGHTS

    if schedule.kind != "cyclic" or schedule.provenance.get("weights", "") not in WEIGHTS:
        return False
    return any(W.weight.min() < -ROUNDING for W in blocks_of(schedule.rule.connections() or ()))


def has_small_matrix(schedule: Schedule) -> bool:
    """Return whether a schedule repeats one mixing matrix that is small enough to print."""
    return schedule.kind == "cyclic" and schedule.period == schedule.copies == 1 and schedule.nodes <= SMALL


def show_matrix(schedule: Schedule) -> None:
    """Print the mixing matrix of a static schedule."""
    names = [str(name) for name in schedule.labels or range(schedule.nodes)]
    rows = (schedule.round(0).to_dense().round(4) + 0.0).tolist()  # the sum turns -0 into 0
    out.text("\nMixing matrix (each row has the weights with which one node averages):")
    out.table(["node", *names], [[name, *row] for name, row in zip(names, rows, strict=True)])


def _schedule_sentence(schedule: Schedule) -> str:
    if schedule.trees is not None:
        return schedule.sentence()
    if schedule.claims.exact_averaging and schedule.period:
        return f"{schedule.name} {pace(schedule.period, exact=True)} (spectral gap 1)"
    gap = gap_of(schedule)
    if gap is None:
        return schedule.sentence()
    sentence = gap_sentence(schedule.name, gap, schedule.period)
    if _has_searched_weights(schedule):
        rivals = re.search(r"no ([^;]*) is better", schedule.provenance["search"]["summary"])
        return f"{sentence}, the best of any {rivals[1]}" if rivals else sentence
    return sentence


def _has_searched_weights(schedule: Schedule) -> bool:
    """Return whether a learned graph has the weights that the search assumed. Only then is its value the SLEM."""
    return bool(schedule.provenance.get("search", {}).get("objective") == schedule.provenance.get("weights", ""))


def show_report(report: Report, everything: bool) -> None:
    """Print how fast a schedule mixes, and its main metrics."""
    from topokit.analysis.report import answer, main_lines

    out.answer(f"{answer(report)}\n")
    out.facts(report.lines() if everything else main_lines(report))


def show_comparison(table: Comparison, everything: bool, swept: bool) -> None:
    """Print which schedule mixes fastest, and the main columns. Columns that the user selected are all shown."""
    if sentence := _comparison_sentence(table):
        out.answer(f"{sentence}\n")
    if everything or table.selected:
        out.table(*table.table(), keys=3 if swept else 1)
    else:
        _show_main_columns(table)
    _note_negative_weights((row.name, row.schedule) for row in table.compared)


def _show_main_columns(table: Comparison) -> None:
    main = [replace(c, heading=heading) for key, heading in MAIN_COLUMNS.items() for c in table.columns if c.key == key]
    out.table(*replace(table, columns=tuple(main)).table())
    out.text(f"\n{COSTS}\nSee {len(table.columns) - len(main)} more columns with --all.")


def _comparison_sentence(table: Comparison) -> str | None:
    """Name the best schedule: by seconds on a network, otherwise by its gap. A sweep is judged at its largest size."""
    sizes = {row.schedule.nodes for row in table.compared if row.schedule is not None}
    rows: list[dict[str, Any]] = [row for row in table.rows if row.get("nodes") in (None, max(sizes))]
    where = f"With {max(sizes)} nodes, " if len(rows) < len(table.rows) else ""
    # The time of TELEPORTATION is not comparable, because only its active nodes reach consensus.
    partial = {row.name for row in table.compared if row.schedule is not None and row.schedule.kind == "teleport"}
    rows = [row for row in rows if row["name"] not in partial]
    if seconds := _means_by_name(rows, "seconds_to_shrink"):
        aside = " (TELEPORTATION averages only its active nodes)" if partial else ""
        return where + winner(seconds, "time to a 1000-fold smaller error", "lowest") + f" s{aside}."
    if gaps := _means_by_name(rows, "gap_per_round"):
        return where + winner(gaps, "spectral gap", "largest") + "."
    return None


def _means_by_name(rows: list[dict[str, Any]], key: str) -> dict[str, float]:
    """Average a column over the seeds of each schedule."""
    values: dict[str, list[Any]] = {}
    weighted = {(row["name"], row.get("weights")) for row in rows}
    for row in rows:
        is_ambiguous = sum(name == row["name"] for name, _ in weighted) > 1
        values.setdefault(row["name"] + (f" ({row['weights']})" if is_ambiguous else ""), []).append(row.get(key))
    return _means(values)


def _means(values: dict[str, list[Any]]) -> dict[str, float]:
    """Return the mean of each list. Lists with a missing or infinite value are left out."""
    means = {name: sum(own) / len(own) for name, own in values.items() if all(map(is_number, own))}
    return {name: mean for name, mean in means.items() if isfinite(mean)}


def doubt_about_lead(leaders: list[list[Any]]) -> str:
    """Return a sentence if the means of the two best methods differ by less than a standard deviation over seeds.

    Examples
    --------
    >>> doubt_about_lead([[0.3, 0.4], [0.3, 0.38]])
    ' The two best do not differ beyond their spread over the seeds.'
    >>> doubt_about_lead([[0.8, 0.9], [0.3, 0.4]]), doubt_about_lead([[0.4], [0.39]])
    ('', '')
    """
    seeds = [[value for value in values if is_number(value) and isfinite(value)] for values in leaders]
    if len(seeds) < 2 or min(map(len, seeds)) < 2:
        return ""
    is_close = abs(fmean(seeds[0]) - fmean(seeds[1])) < max(map(stdev, seeds))
    return " The two best do not differ beyond their spread over the seeds." if is_close else ""


def show_runs(runs: Runs, everything: bool, columns: list[str] | None = None) -> None:
    """Print the table of training runs. A terminal gets the best run first, and then the main columns."""
    from topokit_trainer.runner.record.telemetry import quality_of

    headings, rows = runs.table(columns)
    if not out.terminal:
        out.table(headings, rows)
        return
    quality = quality_of(run.rows[-1] for run in runs.records)
    finals = {name: [run.rows[-1].get(quality) for run in own] for name, own in runs.methods.items()}
    if scores := _means(finals):
        best = winner(scores, f"test {quality}", "highest" if quality == "accuracy" else "lowest")
        leaders = sorted(scores, key=scores.__getitem__, reverse=quality == "accuracy")[:2]
        out.answer(f"{best}.{doubt_about_lead([finals[name] for name in leaders])}\n")
    if everything or columns:
        out.table(headings, rows)
        return
    hidden = {"nodes' mean", "loss", "consensus", "seconds"} - {quality}
    main = [heading for heading in headings[1:] if heading not in hidden]
    out.table(*runs.table(main))
    out.text(f"\nSee {len(headings) - 1 - len(main)} more columns with --all.")
