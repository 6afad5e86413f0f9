"""Assemble the parts of the HTML page, from its key metrics to the table of how each schedule was made."""

from __future__ import annotations

import json
import re
from base64 import b64encode
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from html import escape
from importlib.resources import files
from pathlib import Path
from string import Template
from typing import TYPE_CHECKING, Any

from topokit.analysis.comparison import names_with_incomparable_transients
from topokit.analysis.line_registry import REPORT_LINES, key_metrics_as_text
from topokit.analysis.lines import THEORY_COLUMNS, main_lines, split_off_theory_lines
from topokit.analysis.report import Report
from topokit.analysis.sentences import answer
from topokit.analysis.winners import best_for_goal_sentence
from topokit.errors import InputError, count, join_with_and
from topokit.graphs.provenance import read_stored_links
from topokit.page.design_command import design_command
from topokit.pictures import caption, plot_consensus, plot_graph, plot_spectra, plot_weights
from topokit.pictures.figures import SchedulesWithReports, with_weightings_in_labels
from topokit.pictures.round_panels import is_long_trace, representative_rounds
from topokit.pictures.spectra import plot_known_spectra
from topokit.pictures.style import figure_bytes
from topokit.schedule import Schedule
from topokit.schedule.origin import RECIPE_KEY
from topokit.text.commands import command_line
from topokit.text.files import write_text
from topokit.text.tables import as_plain_label, format_for_display, make_labels_unique, weightings_differ
from topokit.version import __version__

if TYPE_CHECKING:
    from matplotlib.figure import Figure

CLAIM_NAMES = {
    "symmetric": "symmetry",
    "doubly_stochastic": "the sums of rows and columns",
    "nonnegative": "the signs of the weights",
    "period": "the period",
    "exact_averaging": "exact averaging",
    "period_contraction": "the contraction per period",
    "expected_contraction": "the expected contraction",
    **dict.fromkeys(("chi1", "chi2", "eta", "alpha", "alpha_tilde"), "the constants of A²CiD²"),
}
MAX_ENTRIES = 12
MAX_ROUNDS_DRAWN = 8  # the pictures show at most this many rounds
MAX_ROUNDS_EXPANDED = 16  # the table of rounds is initially expanded if it has at most this many rounds
MAX_ROUNDS_LISTED = 500
FIGURE_WIDTH_INCHES = 4.3  # figure width in inches, at which 10-point text is 10 pixels high on a phone
MAX_SVG_BYTES = 400_000  # an SVG of more bytes than this is replaced by a PNG
NO_VALUE = "–"
DECIMAL_NUMBER = re.compile(r"\d+\.\d+(?:e[-+]\d+)?")
WEIGHT_FAULT_LABELS = {
    "symmetric": "not symmetric",
    "doubly_stochastic": "not doubly stochastic",
    "nonnegative": "negative weight",
}
ROUND_COLUMN_HEADINGS = {
    "slem": "SLEM",
    "beta": "beta",
    "max_in_degree": "max in-degree",
    "max_out_degree": "max out-degree",
}
GLOSSARY_TERMS = {  # glossary entries for the terms in pictures and tables
    "SLEM": (
        "Second largest eigenvalue modulus of a round's mixing matrix W. If W is not normal, it is reported only "
        "for a period of one round, and only if rounding errors do not move it."
    ),
    "consensus error": "Root mean square distance of the nodes' values from their average.",
}

MAX_VALUE_CHARACTERS = 600  # longer values are truncated to this many characters
# The pictures, the metrics and the notes of the page already state these entries.
KEYS_SHOWN_ELSEWHERE = {"positions", "graph_links", "optimality", "packing", "columns", "trace", "loss_rates"}
FIRST_KEYS = ("topology", "parameters", "weights", "seed")  # a file stores its entries in alphabetical order
# These entries let topokit recognize a schedule or match its nodes, and tell a reader nothing.
INTERNAL_KEYS = {
    "all_pairs_linked",
    RECIPE_KEY,
    "aliases",
    "designed_for",
    "draw_of_seed_0",
    "ids",
    "listing",
    "of",
    "replaces",
    "rival",
    "unused_links",
    "weights_got_attributes",
}
ROW_LABELS = {
    "connectivity": "algebraic connectivity",
    "labels": "node names",
    "memory": "memory of the ranking",
    "order": "order of the nodes",
    "removed": "removed nodes",
    "topokit": "version of topokit",
    "weights_seed": "seed of the weights",
}
SEARCH_ROW_LABELS = {"objective": "objective of the search", "method": "found by", "seed": "seed of the search"}
STOP_REASONS = {
    "end": "after its last step",
    "bound": "at a result that cannot be improved",
    "time": "at the time limit",
    "interrupt": "when it was interrupted",
}


@dataclass(frozen=True)
class PageEntry:
    """A schedule with its report from `topokit.analyze`."""

    schedule: Schedule
    report: Report


def render_page(entries: Sequence[PageEntry]) -> str:
    """Return one self-contained HTML page on one or several schedules.

    Parameters
    ----------
    entries : sequence of PageEntry
        At most twelve entries. With several entries, the page begins with an overview. The output is deterministic.

    Examples
    --------
    >>> from topokit import analyze, design
    >>> schedule = design("hypercube", 8)
    >>> page = render_page([PageEntry(schedule, analyze(schedule))])
    >>> "<h1>hypercube-8</h1>" in page, "<script" in page
    (True, False)
    """
    if not entries:
        raise InputError("there is nothing to put on the page: no schedule was passed")
    if len(entries) > MAX_ENTRIES:
        raise InputError(f"{len(entries)} schedules do not fit on one page; pass at most {MAX_ENTRIES}")
    names = make_labels_unique([entry.report.name for entry in entries], [str(k + 1) for k in range(len(entries))])
    is_single = len(entries) == 1
    parts = []
    if is_single:
        heading = names[0]
    else:
        heading = count(len(entries), "schedule")
        parts.append(_overview_section(dict(zip(names, entries, strict=True))))
    for k, (name, entry) in enumerate(zip(names, entries, strict=True)):
        parts.append(_schedule_section(name, entry, f"schedule-{k}", has_heading=not is_single))
    labels = {label for entry in entries for label, _ in (*entry.report.lines(), *main_lines(entry.report))}
    first_sentence = answer(entries[0].report) if is_single else _best_schedule_sentence(names, entries)
    folder = files("topokit.page")
    return Template((folder / "page.html").read_text(encoding="utf-8")).substitute(
        title=escape_html(heading),
        style=(folder / "page.css").read_text(encoding="utf-8").strip(),
        lead=_lead_paragraph(first_sentence),
        parts="\n".join(parts),
        glossary=_glossary_html(labels),
        version=escape_html(__version__),
    )


def save_page(path: str | Path, entries: Sequence[PageEntry]) -> None:
    """Write the page from `render_page` to a file atomically."""
    write_text(path, render_page(entries))


def _lead_paragraph(sentence: str) -> str:
    return f'<p class="lead">{escape_html(sentence)}</p>' if sentence else ""


def _best_schedule_sentence(names: Sequence[str], entries: Sequence[PageEntry]) -> str:
    """Name the best schedule, by default for agreement."""
    reports = {name: entry.report for name, entry in zip(names, entries, strict=True)}
    if any(report.without is not None and report.without.added_links for report in reports.values()):
        return "Without the lost nodes, some of these results need added links. Each schedule's section lists them."
    goal = entries[0].report.goal or "agreement"
    return best_for_goal_sentence(goal, {name: [report] for name, report in reports.items()})


def _overview_section(entries: Mapping[str, PageEntry]) -> str:
    in_steps = any(entry.report.averagings_per_step for entry in entries.values())
    figures = {name: key_metrics_as_text(entry.report, in_steps=in_steps) for name, entry in entries.items()}
    for name in names_with_incomparable_transients((name, entry.report) for name, entry in entries.items()):
        figures[name] = key_metrics_as_text(entries[name].report.having(transient=None), in_steps=in_steps)
    weightings = {name: entry.schedule.origin.weights for name, entry in entries.items()}
    if weightings_differ(weightings.values()):
        figures = {name: {"weights": weightings[name] or NO_VALUE, **each} for name, each in figures.items()}
    averaging_entries = {name: entry for name, entry in entries.items() if entry.schedule.mixing != "push-pull"}
    schedules = with_weightings_in_labels(
        {as_plain_label(name): entry.schedule for name, entry in averaging_entries.items()}
    )
    reports = {label: entry.report for label, entry in zip(schedules, averaging_entries.values(), strict=True)}
    analysed = SchedulesWithReports(schedules, reports)
    seed = next(iter(entries.values())).report.seed
    consensus = partial(plot_consensus, analysed, seed=seed, width=FIGURE_WIDTH_INCHES)
    spectra = partial(plot_known_spectra, analysed, FIGURE_WIDTH_INCHES)
    pictures = _picture_group(
        "",
        _figure_html(consensus, "Consensus error by round of all schedules"),
        _figure_html(spectra, "Spectra and spectral gaps of all schedules"),
    )
    return (
        '<section aria-labelledby="overview"><h2 id="overview">Side by side</h2>\n'
        f"{_metric_tables(figures)}\n{pictures}</section>"
    )


def _metric_tables(figures: Mapping[str, Mapping[str, str]]) -> str:
    """Return tables with a column for each schedule, because there are more metrics than schedules."""
    metrics = dict.fromkeys(metric for each in figures.values() for metric in each)
    # The gap is a key metric here, because the page's first sentence ranks by it.
    theory = {column.title or column.heading for key, column in THEORY_COLUMNS.items() if key != "gap_per_round"}
    heads = ["metric", *(f'<a href="#schedule-{k}">{escape_html(name)}</a>' for k, name in enumerate(figures))]
    groups: dict[str, list[list[str]]] = {"Key metrics of all schedules": [], "Theory": []}
    for metric in metrics:
        values = [escape_html(each.get(metric, NO_VALUE)) for each in figures.values()]
        title = "Theory" if metric in theory else "Key metrics of all schedules"
        groups[title].append([escape_html(metric), *values])
    return "\n".join(html_table(heads, group, title) for title, group in groups.items() if group)


def _schedule_section(name: str, entry: PageEntry, anchor: str, *, has_heading: bool) -> str:
    schedule = entry.schedule
    report = entry.report
    if has_heading:
        level = "h3"
        head = f'<h2 id="{anchor}-name">{escape_html(name)}</h2>{_lead_paragraph(answer(report))}'
        attributes = f'id="{anchor}" aria-labelledby="{anchor}-name"'
    else:
        level = "h2"
        head = ""
        attributes = f'id="{anchor}"'
    label = as_plain_label(name)
    analysed = SchedulesWithReports({label: schedule}, {label: report})
    consensus = partial(plot_consensus, analysed, seed=report.seed, width=FIGURE_WIDTH_INCHES)
    has_one_panel = schedule.period == 1 and schedule.trees is None
    css_class = "wide" if has_one_panel else "rounds"
    rounds = representative_rounds(schedule, MAX_ROUNDS_DRAWN)
    graph_rounds = None if is_long_trace(schedule) else rounds  # without rounds, a long trace shows its activity
    parts = [
        fact_table(_link_to_glossary(_main_lines_in_full(report)), f"Main metrics of {name}"),
        _picture_group(
            f"<{level}>Who sends to whom</{level}>",
            _figure_html(
                partial(plot_graph, analysed, rounds=graph_rounds), f"Rounds of {name}: who sends to whom", css_class
            ),
            _figure_html(
                partial(plot_weights, analysed, rounds=rounds), f"Mixing weights of {name} as a heat map", css_class
            ),
        ),
        _picture_group(
            f"<{level}>How fast it averages</{level}>",
            _figure_html(consensus, f"Consensus error of {name} by round"),
            _figure_html(
                partial(plot_spectra, analysed, width=FIGURE_WIDTH_INCHES), f"Spectrum and spectral gap of {name}"
            ),
        ),
        f"<{level}>More metrics</{level}>{_report_tables(report, level)}",
        _rounds_table(report),
        f"<{level}>The schedule</{level}>{_provenance_html(schedule, report)}",
    ]
    return f"<section {attributes}>{head}\n" + "\n".join(parts) + "</section>"


def _picture_group(heading: str, *pictures: str) -> str:
    content = "".join(pictures)
    if not content:
        return ""
    return f'<div class="together">{heading}<div class="pictures">{content}</div></div>'


def _figure_html(draw: Callable[[], Figure], alt_text: str, css_class: str = "wide") -> str:
    """Return an HTML figure with an embedded image, or an empty string if it cannot be drawn."""
    try:
        figure = draw()
    except InputError:
        return ""
    width, height = (round(float(inches) * 96) for inches in figure.get_size_inches())
    subtype = "svg+xml"
    data = figure_bytes(figure, "svg")
    if len(data) > MAX_SVG_BYTES:
        subtype = "png"
        data = figure_bytes(figure, "png")
    source = f"data:image/{subtype};base64,{b64encode(data).decode()}"
    image = f'<img src="{source}" width="{width}" height="{height}" alt="{escape_html(alt_text)}">'
    return f'<figure class="{css_class}">{image}<figcaption>{escape_html(caption(figure))}</figcaption></figure>'


def _link_to_glossary(lines: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
    """Escape the lines of a report, and link their labels to the glossary."""
    links = {
        figure.label: f'<a href="#{glossary_anchor(figure.label)}">{escape_html(figure.label)}</a>'
        for figure in REPORT_LINES
    }
    return [(links.get(label, escape_html(label)), escape_html(words)) for label, words in lines]


def _main_lines_in_full(report: Report) -> list[tuple[str, str]]:
    """Return the lines of the short report. The gap gets its text from the full report, with the SLEM and beta."""
    full_texts = dict(report.lines())
    lines = [(label, text) for label, text in main_lines(report) if label in full_texts]
    return [(label, full_texts[label] if label == "spectral gap" else text) for label, text in lines]


def _fault_line(what: str, where: str) -> tuple[str, str]:
    if what in WEIGHT_FAULT_LABELS:
        return WEIGHT_FAULT_LABELS[what], _round_weights(where)
    return f"not {what}", where  # this text names nodes, whose names may look like numbers


def _round_weights(fault: str) -> str:
    """Round the numbers in a text to four digits, or to as many as show that they differ from each other and from 1."""
    numbers = {1.0, *map(float, DECIMAL_NUMBER.findall(fault))}
    digits = 4
    while len({f"{number:.{digits}g}" for number in numbers}) < len(numbers):
        digits += 1
    return DECIMAL_NUMBER.sub(lambda match: f"{float(match[0]):.{digits}g}", fault)


def _report_tables(report: Report, level: str) -> str:
    """Return the tables of all lines that are not among the main metrics."""
    main_labels = {label for label, _ in main_lines(report)}
    practice, theory = split_off_theory_lines(report)
    practice = [(label, text) for label, text in practice if label not in main_labels]
    theory = [(label, text) for label, text in theory if label not in main_labels]
    faults = [_fault_line(what, where) for what, where in report.faults.items()]
    html = fact_table(_link_to_glossary([*practice, *faults]), f"Analysis of {report.name}")
    if theory:
        html += f"<{level}>Theory</{level}>"
        html += fact_table(_link_to_glossary(theory), f"Theory of {report.name}")
    return html


def _rounds_table(report: Report) -> str:
    rounds = report.to_dict()["rounds"]
    if len(rounds) < 2:
        return ""
    keys = [key for key in rounds[0] if any(each[key] is not None for each in rounds)]
    names = [ROUND_COLUMN_HEADINGS.get(key, key.replace("_", " ")) for key in keys]
    listed_rounds = rounds[:MAX_ROUNDS_LISTED]
    rows = [
        [str(t), *(escape_html(format_for_display(each[key])) for key in keys)] for t, each in enumerate(listed_rounds)
    ]
    content = html_table(["round", *map(escape_html, names)], rows, f"Rounds of {report.name}")
    if len(listed_rounds) < len(rounds):
        content += f"<p>The first {len(listed_rounds)} of {len(rounds)} rounds.</p>"
    open_attribute = " open" if len(rounds) <= MAX_ROUNDS_EXPANDED else ""  # the print style always expands the table
    return (
        f"<details{open_attribute}><summary>Details of the {count(len(rounds), 'round')}</summary>{content}</details>"
    )


def _provenance_html(schedule: Schedule, report: Report) -> str:
    verified = [name for name in schedule.claims.to_dict() if name not in schedule.unchecked]
    parts = []
    if verified:  # their values are among the metrics
        properties = join_with_and(list(dict.fromkeys(CLAIM_NAMES[name] for name in verified)))
        parts.append(f"<p>Checked against the schedule's rounds: {properties}.</p>")
    if schedule.unchecked:
        parts.append(
            f"<p>Not checked, because it would take too long: {escape_html(', '.join(schedule.unchecked))}.</p>"
        )
    provenance = [(escape_html(label), escape_html(text)) for label, text in provenance_rows(schedule, report)]
    if provenance:
        parts.append(fact_table(provenance, "Provenance"))
    if report.hash is not None:
        parts.append(f'<p>Content hash: <code class="hash">{escape_html(report.hash)}</code></p>')
    if (command := design_command(schedule)) is not None:
        page = command_line("analyze", f"{schedule.name}.json", seed=report.seed, html="report.html")
        parts.append(
            "<p>These commands reproduce the schedule and this page, according to the file's provenance:</p>"
            f"<pre><code>{escape_html(command)}\n{escape_html(page)}</code></pre>"
        )
    return "".join(parts)


def _glossary_html(labels: Collection[str]) -> str:
    meanings = GLOSSARY_TERMS | {figure.label: figure.meaning for figure in REPORT_LINES if figure.label in labels}
    return "".join(
        f'<dt id="{glossary_anchor(term)}">{escape_html(term)}</dt><dd>{escape_html(meanings[term])}</dd>\n'
        for term in sorted(meanings, key=str.lower)
    )


def escape_html(value: object) -> str:
    """Convert a value to a string, and escape it for use in HTML text or in a quoted attribute."""
    # Control characters and lone surrogates are not allowed in HTML.
    shown = "".join(c if c.isprintable() or c in "\n\t" else "\ufffd" for c in str(value))
    return escape(shown, quote=True)


def glossary_anchor(term: str) -> str:
    """Return the HTML id of a term's entry in the glossary."""
    return "term-" + "".join(c if c.isalnum() else "-" for c in term.lower())


def html_table(columns: Sequence[str], rows: Iterable[Sequence[str]], caption: str) -> str:
    """Return a scrollable table whose first column names the rows. The cells must already be HTML."""
    head = "".join(f'<th scope="col">{column}</th>' for column in columns)
    body = ""
    for label, *values in rows:
        cells = "".join(f"<td>{value}</td>" for value in values)
        body += f'<tr><th scope="row">{label}</th>{cells}</tr>\n'
    return (
        f'<div class="scroll" role="region" tabindex="0" aria-label="{escape_html(caption)}">'
        f"<table><caption>{escape_html(caption)}</caption>\n<thead><tr>{head}</tr></thead>\n"
        f"<tbody>{body}</tbody></table></div>"
    )


def fact_table(facts: Iterable[tuple[str, str]], caption: str) -> str:
    """Return a table of labels and texts with line wrapping. Both must already be HTML."""
    body = "".join(f'<tr><th scope="row">{label}</th><td>{value}</td></tr>\n' for label, value in facts)
    return f'<table class="facts"><caption>{escape_html(caption)}</caption>\n<tbody>{body}</tbody></table>'


def provenance_rows(schedule: Schedule, report: Report) -> list[tuple[str, str]]:
    """Return a label and a text for each entry of the provenance that the rest of the page does not state.

    A file's provenance may hold anything. Entries that topokit does not know are listed under their keys.

    Examples
    --------
    >>> from topokit import analyze, design
    >>> schedule = design("random-regular:degree=3", 8)
    >>> provenance_rows(schedule, analyze(schedule))[:3]
    [('topology', 'random-regular'), ('parameters', 'degree=3'), ('weights', 'uniform')]
    """
    entries = dict.fromkeys(key for key in FIRST_KEYS if key in schedule.provenance)  # this fixes their order
    entries.update(schedule.provenance)
    if schedule.labels:
        entries["labels"] = schedule.names.display_names()
    if report.without is not None and report.without.is_repaired:  # the provenance has only their former ranks
        entries["without"] = list(report.without.lost)
    if "added_links" in entries:
        entries["added_links"] = _name_added_links(schedule)
    rows = []
    for key, value in entries.items():
        if key in KEYS_SHOWN_ELSEWHERE or key in INTERNAL_KEYS:
            continue
        if key == "notes":
            rows += [("note", note) for note in schedule.notes if note not in report.notes]
        elif key == "search" and isinstance(value, Mapping):
            rows += _search_rows(value)
        else:
            rows.append((ROW_LABELS.get(key, str(key).replace("_", " ")), _format_entry(value)))
    return [(label, _truncate(text)) for label, text in rows if text]


def _search_rows(search: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Describe how a search ran. Its results are among the page's metrics and notes."""
    rows = [(label, _format_entry(search[key])) for key, label in SEARCH_ROW_LABELS.items() if key in search]
    if "stopped" in search:
        reason = _format_entry(search["stopped"])
        rows.append(("the search stopped", STOP_REASONS.get(reason, reason)))
    return rows


def _name_added_links(schedule: Schedule) -> list[str]:
    links = read_stored_links(schedule.provenance, schedule.nodes, "added_links")
    names = schedule.names.display_names()
    return [f"{names[u]} - {names[v]}" for u, v in links.tolist()]


def _format_entry(value: Any) -> str:
    """Format a list as its items, and a mapping as on the command line. Both give an empty text if they are empty."""
    if isinstance(value, Mapping):
        return ", ".join(f"{key}={_format_item(item)}" for key, item in value.items())
    if isinstance(value, list | tuple) and not any(map(_is_nested, value)):
        return ", ".join(map(format_for_display, value))
    return _format_item(value)


def _format_item(value: Any) -> str:
    if _is_nested(value):
        return json.dumps(_round_floats(value), ensure_ascii=False, default=str)
    return format_for_display(value)


def _is_nested(value: Any) -> bool:
    return isinstance(value, Mapping | list | tuple)


def _round_floats(value: Any) -> Any:
    """Round all floats in nested lists and mappings for display."""
    if isinstance(value, Mapping):
        return {key: _round_floats(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [_round_floats(each) for each in value]
    return float(format_for_display(value)) if isinstance(value, float) else value


def _truncate(text: str) -> str:
    if len(text) > MAX_VALUE_CHARACTERS:
        return text[:MAX_VALUE_CHARACTERS] + " ..."
    return text
