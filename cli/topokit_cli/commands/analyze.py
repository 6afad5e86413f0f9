"""``topokit analyze``: report the properties of a schedule, and check the required ones."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum
from functools import cache, partial
from typing import TYPE_CHECKING, Literal

import topokit
from topokit.errors import CheckError
from topokit_cli.options.formats import Format
from topokit_cli.options.network import NetworkOptions
from topokit_cli.options.shared import (
    GOAL,
    LABEL_COUNTS,
    MEMORY,
    PLOT,
    LinkOptions,
    option,
    refuse,
)
from topokit_cli.options.sources import (
    SourceOptions,
    check_figure,
    check_folder,
    is_name,
    labelled,
    read_label_counts,
    write_figure,
)
from topokit_cli.options.without import on_remaining_hosts, removing_or_keeping, survivors_of, with_loss
from topokit_cli.printing.output import out
from topokit_cli.printing.result import Result
from topokit_cli.printing.schedules import LARGE, has_small_matrix, show_matrix

if TYPE_CHECKING:
    from topokit.analysis.node_loss import NodeLoss
    from topokit.network import Network
    from topokit.skew import LabelCounts

LONG = 2_000_000  # rounds times nodes above which an analysis takes several seconds


class Property(StrEnum):
    """The properties that ``--require`` can check, named as in reports."""

    exact = "exact"
    symmetric = "symmetric"
    doubly_stochastic = "doubly-stochastic"
    nonnegative = "nonnegative"
    connected = "connected"


def analyze(
    given: SourceOptions,
    require: list[Property] = option(
        [], "--require", "Exit with status 3 unless this property holds; may be repeated."
    ),
    min_gap: float | None = option(
        None, "--min-gap", "Exit with status 3 if the spectral gap is below X.", "X", min=0, max=1
    ),
    max_contraction: float | None = option(
        None, "--max-contraction", "Exit with status 3 if the contraction per period is above X.", "X", min=0
    ),
    without: str | None = option(
        None,
        "--without",
        "Lose these nodes (names or numbers, such as '3,5'), and reweight as the trainer does, which may add links. "
        "From a trace or a disconnected graph, they are simply removed; 'strays' means all outside the largest part.",
        "NODES",
    ),
    goal: Literal["agreement", "training"] | None = GOAL,
    label_counts: str | None = LABEL_COUNTS,
    memory: float | None = MEMORY,
    plot: str | None = PLOT,
    html: str | None = option(None, "--html", "Also save a self-contained HTML report.", "FILE"),
    form: Format = ...,  # type: ignore[assignment]
    network: NetworkOptions = ...,  # type: ignore[assignment]
) -> None:
    """Report how fast schedules mix, and check their properties.

    \b
    Examples:
      topokit analyze ring --nodes 16
      topokit analyze schedule.json --html report.html
      topokit analyze schedule.json --require exact --require symmetric

    The analysis proves or refutes exact averaging, bounds the spectrum, and predicts how fast the consensus error
    shrinks and how that affects training. With a network (--bandwidth or --links), it also predicts seconds. The
    first sentence states the rounds to agree, or with --for training, the steady distance.

    For one symmetric matrix, the spectral gap is the fraction of the consensus error that a round removes in the worst
    case. For other schedules, it is that rate per round in the long run. It is 1 for every schedule that averages
    exactly, although a single round may remove nothing.

    If a check fails, the analysis is still printed, and the exit status is 3.

    \b
    More examples:
      topokit analyze *.json --min-gap 0.3 --max-contraction 0.1
      topokit design --nodes 24 -o - | topokit analyze - --plot spectrum.png
    """
    from topokit.network import predict

    _check_options(plot, html, without, label_counts, given.links)
    counts = read_label_counts(label_counts, given.links.header)
    nodes, linked = _nodes_from_files(given.nodes, given.sources, counts, network, without)
    schedules, origins = replace(given, nodes=nodes).resolve(partial(removing_or_keeping, without), as_measured=True)
    outcomes = [survivors_of(schedule, without, Property.connected in require) for schedule in schedules]
    schedules = [schedule for schedule, _ in outcomes]
    if (most := max(schedule.nodes for schedule in schedules)) > LARGE:
        out.note(f"analysing {most} nodes, which may take minutes")
    named = labelled(schedules, origins)
    networks = _networks(outcomes, network, linked)
    reports = []
    for (label, schedule), (_, loss), (placed, hosts) in zip(named.items(), outcomes, networks, strict=True):
        is_short = form.is_brief and not html
        report = _report(schedule, label, given.seed, counts, memory, is_short=is_short).having(goal=goal)
        if form.json or html:
            out.status(f"hashing {label}")
            report = report.having(hash=schedule.content_hash)
        if hosts is not None:
            report = report.having(prediction=predict(placed, hosts, network.model_size or "", report=report))
        reports.append(with_loss(report, loss))
    form.show(ReportsResult(reports, schedules))
    _save(named, reports, plot, html)
    _check(reports, require, min_gap, max_contraction)
    if form.on_terminal and not (plot or html or "-" in given.sources):
        _advise_plot(reports)


def _report(
    schedule: topokit.Schedule,
    label: str,
    seed: int,
    counts: LabelCounts | None,
    memory: float | None,
    *,
    is_short: bool,
) -> topokit.Report:
    """Compute the metrics that will be printed, and show the progress."""
    from topokit.analysis.analyzer import lazy_report, threads_for
    from topokit.analysis.figures import FIGURES
    from topokit.analysis.report import MAIN_FIGURES

    if (schedule.period or 0) * schedule.nodes > LONG and schedule.nodes <= LARGE:
        out.note(f"analysing {schedule.period} rounds of {schedule.nodes} nodes")
    figures = MAIN_FIGURES if is_short else FIGURES
    with threads_for(schedule):
        out.status(f"analysing {label}")
        report = lazy_report(schedule, label, seed, counts, memory)
        for k, figure in enumerate(figures, 1):
            out.status(f"analysing {label}: {figure.label} ({k} of {len(figures)})")
            figure.text(report)
    return report


def _save(
    named: dict[str, topokit.Schedule], reports: list[topokit.Report], plot: str | None, html: str | None
) -> None:
    """Write the figure and the page, if they were requested."""
    if plot is not None:
        write_figure(topokit.plot_spectra(named), plot)
    if html is not None:
        from topokit.page import PageEntry, save_page

        save_page(html, list(map(PageEntry, named.values(), reports)))
        out.note(f"wrote {html}")


def _check_options(
    plot: str | None, html: str | None, without: str | None, label_counts: str | None, links: LinkOptions
) -> None:
    check_figure(plot)
    check_folder(html)
    if html is not None:
        from topokit.pictures.style import require_matplotlib

        require_matplotlib()
    if without is not None and (label_counts is not None or links.failures):
        flag = next(iter(links.failures), "label_counts").replace("_", "-")
        refuse(f"--{flag}", "it cannot be combined with --without")


def _nodes_from_files(
    nodes: int | None, sources: list[str], counts: LabelCounts | None, network: NetworkOptions, without: str | None
) -> tuple[int | None, Network | None]:
    """Return the number of nodes for topology names, and the network if its file had to be read for that."""
    if counts is not None and nodes is not None and nodes != counts.nodes:
        counts.of_nodes(nodes)  # fail before a large schedule is designed
    if nodes is not None or not any(map(is_name, sources)):
        return nodes, None
    if counts is not None:
        return counts.nodes, None
    # With --without, the links file may describe only the survivors.
    linked = network.read(None) if network.links and without is None else None
    return None if linked is None else linked.nodes, linked


def _networks(
    outcomes: list[tuple[topokit.Schedule, NodeLoss | None]], network: NetworkOptions, linked: Network | None
) -> list[tuple[topokit.Schedule, Network | None]]:
    """Return each schedule with its network. `linked` is the network if it was already read."""
    read = cache(network.read)
    networks = [
        on_remaining_hosts(left, loss, network) or (left, linked or read(left.nodes)) for left, loss in outcomes
    ]
    if network.model_size is not None and network.given is None:
        refuse("--model-size", "it requires a network: pass --bandwidth or --links")
    return networks


def _advise_plot(reports: list[topokit.Report]) -> None:
    if all(each.mixing == "doubly-stochastic" and not each.trace and each.eigenvalues for each in reports):
        out.advise("Plot the spectrum", f"{out.command} --plot spectrum.png")


@dataclass(frozen=True)
class ReportsResult(Result):
    """The report of each schedule."""

    reports: list[topokit.Report]
    schedules: list[topokit.Schedule]

    def print_json(self) -> None:
        """Print one line per report."""
        for report in self.reports:
            out.json(report.to_dict())

    def print_report(self) -> None:
        """Print all metrics."""
        out.text("\n\n".join(map(str, self.reports)))

    def print_answer(self, everything: bool) -> None:
        """Print how fast each schedule mixes, and its main metrics."""
        from topokit.analysis.report import answer, grouped_lines, main_lines

        for report, schedule in zip(self.reports, self.schedules, strict=True):
            if report is not self.reports[0]:
                out.text()
            out.answer(f"{answer(report)}\n")
            lines, theory = grouped_lines(report) if everything else (main_lines(report), [])
            out.facts(lines)
            if theory:
                out.text("\nTheory:")
                out.facts(theory)
            if everything:
                show_matrix(schedule)
        if not everything:
            matrix = " and the mixing matrix" if any(map(has_small_matrix, self.schedules)) else ""
            out.text(f"\nSee all metrics{matrix} with --all.")


def _check(
    reports: list[topokit.Report], required: list[Property], min_gap: float | None, max_contraction: float | None
) -> None:
    """Raise `CheckError` with every requirement that a report does not meet."""
    unmet = [f"{each.name}: {why}" for each in reports for why in _unmet(each, required, min_gap, max_contraction)]
    if unmet:
        raise CheckError("\n".join(unmet))


def _unmet(
    report: topokit.Report, required: list[Property], min_gap: float | None, max_contraction: float | None
) -> list[str]:
    """Describe each requirement that is not met, with the value found."""
    found = [why for what in dict.fromkeys(required) if (why := _missing(report, what)) is not None]
    gap = report.gap_per_round
    if min_gap is not None and (gap is None or gap < min_gap):
        told = "not known" if gap is None else f"{gap:.4g}"
        found.append(f"the gap per round is {told}, but at least {min_gap:g} is required")
    contraction = report.contraction if report.period else None
    if max_contraction is not None and (contraction is None or contraction > max_contraction):
        told = "not known" if contraction is None else f"{contraction:.4g}"
        found.append(f"the contraction per period is {told}, but at most {max_contraction:g} is required")
    return found


def _missing(report: topokit.Report, what: Property) -> str | None:
    if what is not Property.exact:
        words = what.replace("-", " ")
        if (holds := getattr(report, what.name)) is None:
            return f"whether the schedule is {words} depends on the random draw"
        fault = report.faults.get(what.name, "its random rounds do not guarantee this property")
        verdict = "a weight is negative" if what is Property.nonnegative else f"not {words}"
        return None if holds else f"{verdict}: {fault}"
    if report.exact_after is not None:
        return None
    if report.push_pull is not None:
        return None if report.push_pull.status == "proved" else report.push_pull.sentence()
    if report.exact_averaging is None:
        why = "random rounds have no period" if report.period is None else "; ".join(report.notes)
        return f"exact averaging is not known: {why}"
    return report.exact_averaging.sentence() if report.exact_averaging.status == "false" else None
