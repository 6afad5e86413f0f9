"""Assemble the parts of the HTML page."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from html import escape
from importlib.resources import files
from pathlib import Path
from string import Template
from typing import TYPE_CHECKING, Any

from topokit import __version__
from topokit.analysis.comparison import incomparable
from topokit.analysis.figures import FIGURES
from topokit.analysis.goals import best_for
from topokit.analysis.report import THEORY_COLUMNS, Report, answer, grouped_lines, key_figures, main_lines
from topokit.errors import InputError, count
from topokit.page.command import design_command
from topokit.pictures import caption, plot_consensus, plot_graph, plot_spectra, plot_weights
from topokit.pictures.figures import Analysed, show_weights
from topokit.pictures.round_panels import first_rounds, is_long_trace
from topokit.pictures.spectra import plot_known_spectra
from topokit.pictures.style import figure_bytes
from topokit.schedule import Schedule
from topokit.text.answers import winner
from topokit.text.commands import command_line
from topokit.text.files import write_text
from topokit.text.tables import distinct, show, weights_differ
from topokit.weights.optimal.recheck import summary

if TYPE_CHECKING:
    from matplotlib.figure import Figure

MAX_ENTRIES = 12
ROUNDS_DRAWN = 8  # the pictures show at most this many rounds
OPEN_ROUNDS = 16  # the table of rounds is initially expanded if it has at most this many rounds
MAX_ROUNDS_LISTED = 500
MAX_TEXT = 600  # longer values are truncated to this many characters
WIDTH = 4.3  # figure width in inches, at which 10-point text is 10 pixels high on a phone
VECTORS = 400_000  # an SVG of more bytes than this is replaced by a PNG
NO_VALUE = "–"
COLUMNS = {"slem": "SLEM", "beta": "beta", "max_in_degree": "max in-degree", "max_out_degree": "max out-degree"}
TERMS = {  # glossary entries for the terms in pictures and tables
    "SLEM": (
        "Second largest eigenvalue modulus of a round's mixing matrix W. It is not reported if W is not normal, "
        "because the eigenvalues then cannot be computed reliably."
    ),
    "consensus distance": "Root mean square distance of the nodes' values from their average.",
}


@dataclass(frozen=True)
class PageEntry:
    """A schedule with its report from `topokit.analyze`."""

    schedule: Schedule
    report: Report


def render_page(entries: Sequence[PageEntry], *, title: str | None = None) -> str:
    """Return one self-contained HTML page on one or several schedules.

    Parameters
    ----------
    entries : sequence of PageEntry
        At most twelve entries. With several entries, the page begins with an overview. The output is deterministic.
    title : str, optional
        By default the name of the schedule, or the number of schedules.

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
    names = distinct([entry.report.name for entry in entries], [str(k + 1) for k in range(len(entries))])
    is_single = len(entries) == 1
    parts = []
    if is_single:
        heading = title or names[0]
    else:
        heading = title or count(len(entries), "schedule")
        parts.append(_overview(dict(zip(names, entries, strict=True))))
    for k, (name, entry) in enumerate(zip(names, entries, strict=True)):
        is_named_by_page = is_single and heading == name
        parts.append(_section(name, entry, f"schedule-{k}", headed=not is_named_by_page))
    labels = {label for entry in entries for label, _ in (*entry.report.lines(), *main_lines(entry.report))}
    first_sentence = answer(entries[0].report) if is_single else _best(names, entries)
    folder = files("topokit.page")
    return Template((folder / "page.html").read_text(encoding="utf-8")).substitute(
        title=text(heading),
        style=(folder / "page.css").read_text(encoding="utf-8").strip(),
        lead=_lead(first_sentence),
        parts="\n".join(parts),
        glossary=_glossary(labels),
        version=text(__version__),
    )


def save_page(path: str | Path, entries: Sequence[PageEntry], *, title: str | None = None) -> None:
    """Write the page from `render_page` to a file atomically."""
    write_text(path, render_page(entries, title=title))


def _lead(sentence: str) -> str:
    return f'<p class="lead">{text(sentence)}</p>' if sentence else ""


def _best(names: Sequence[str], entries: Sequence[PageEntry]) -> str:
    """Name the best schedule for the goal, or by the gap. TELEPORTATION's measures concern only its active nodes."""
    reports = {name: entry.report for name, entry in zip(names, entries, strict=True)}
    if any(report.without is not None and report.without.added_links for report in reports.values()):
        return "Without the lost nodes, some of these results need added links. Each schedule's section lists them."
    comparable = {name: report for name, report in reports.items() if report.kind != "teleport"}
    if (goal := entries[0].report.goal) is not None:
        return best_for(goal, {name: [report] for name, report in comparable.items()})
    gaps = {name: report.gap_per_round for name, report in comparable.items() if report.gap_per_round is not None}
    if not gaps:
        return ""
    return f"{winner(gaps, 'spectral gap', 'largest')}."


def _overview(entries: Mapping[str, PageEntry]) -> str:
    figures = {name: key_figures(entry.report) for name, entry in entries.items()}
    for name in incomparable((name, entry.report) for name, entry in entries.items()):
        figures[name] = key_figures(entries[name].report.having(transient=None))
    weightings = {name: entry.schedule.origin.weights for name, entry in entries.items()}
    if weights_differ(weightings.values()):
        figures = {name: {"weights": weightings[name] or NO_VALUE, **each} for name, each in figures.items()}
    mixing = {name: entry for name, entry in entries.items() if entry.schedule.mixing != "push-pull"}
    schedules = show_weights({name: entry.schedule for name, entry in mixing.items()})
    reports = {label: entry.report for label, entry in zip(schedules, mixing.values(), strict=True)}
    analysed = Analysed(schedules, reports)
    seed = next(iter(entries.values())).report.seed
    consensus = partial(plot_consensus, analysed, seed=seed, width=WIDTH)
    spectra = partial(plot_known_spectra, analysed, WIDTH)
    pictures = _group(
        "",
        _picture(consensus, "Consensus distance by round of all schedules"),
        _picture(spectra, "Spectra and spectral gaps of all schedules"),
    )
    return (
        '<section aria-labelledby="overview"><h2 id="overview">Side by side</h2>\n'
        f"{_metrics(figures)}\n{pictures}</section>"
    )


def _metrics(figures: Mapping[str, Mapping[str, str]]) -> str:
    """Return tables with a column for each schedule, because there are more metrics than schedules."""
    metrics = dict.fromkeys(metric for each in figures.values() for metric in each)
    # The gap is a key metric here, because the page's first sentence ranks by it.
    theory = {column.title or column.heading for key, column in THEORY_COLUMNS.items() if key != "gap_per_round"}
    heads = ["metric", *(f'<a href="#schedule-{k}">{text(name)}</a>' for k, name in enumerate(figures))]
    groups: dict[str, list[list[str]]] = {"Key metrics of all schedules": [], "Theory": []}
    for metric in metrics:
        values = [text(each.get(metric, NO_VALUE)) for each in figures.values()]
        title = "Theory" if metric in theory else "Key metrics of all schedules"
        groups[title].append([text(metric), *values])
    return "\n".join(table(heads, group, title) for title, group in groups.items() if group)


def _section(name: str, entry: PageEntry, anchor: str, *, headed: bool) -> str:
    schedule = entry.schedule
    report = entry.report
    if headed:
        level = "h3"
        head = f'<h2 id="{anchor}-name">{text(name)}</h2>{_lead(answer(report))}'
        attributes = f'id="{anchor}" aria-labelledby="{anchor}-name"'
    else:
        level = "h2"
        head = ""
        attributes = f'id="{anchor}"'
    named = Analysed({name: schedule}, {name: report})
    consensus = partial(plot_consensus, named, seed=report.seed, width=WIDTH)
    has_one_panel = schedule.period == 1 and schedule.trees is None
    kind = "wide" if has_one_panel else "rounds"
    rounds = first_rounds(schedule, ROUNDS_DRAWN)
    graphs = None if is_long_trace(schedule) else rounds  # without rounds, a long trace shows its activity
    parts = [
        fact_table(_linked(main_lines(report)), f"Main metrics of {name}"),
        _group(
            f"<{level}>Who sends to whom</{level}>",
            _picture(partial(plot_graph, named, rounds=graphs), f"Rounds of {name}: who sends to whom", kind),
            _picture(partial(plot_weights, named, rounds=rounds), f"Mixing weights of {name} as a heat map", kind),
        ),
        _group(
            f"<{level}>How fast it averages</{level}>",
            _picture(consensus, f"Consensus distance of {name} by round"),
            _picture(partial(plot_spectra, named, width=WIDTH), f"Spectrum and spectral gap of {name}"),
        ),
        f"<{level}>All metrics</{level}>{_lines(report, level)}",
        _rounds(report),
        f"<{level}>The schedule</{level}>{_origin(schedule, report)}",
    ]
    return f"<section {attributes}>{head}\n" + "\n".join(parts) + "</section>"


def _group(heading: str, *pictures: str) -> str:
    content = "".join(pictures)
    if not content:
        return ""
    return f'<div class="together">{heading}<div class="pictures">{content}</div></div>'


def _picture(draw: Callable[[], Figure], what: str, kind: str = "wide") -> str:
    """Return an HTML figure with the CSS class `kind` and the alt text `what`, or nothing if it cannot be drawn."""
    try:
        figure = draw()
    except InputError:
        return ""
    width, height = (round(float(inches) * 96) for inches in figure.get_size_inches())
    subtype = "svg+xml"
    data = figure_bytes(figure, "svg")
    if len(data) > VECTORS:
        subtype = "png"
        data = figure_bytes(figure, "png")
    source = f"data:image/{subtype};base64,{b64encode(data).decode()}"
    image = f'<img src="{source}" width="{width}" height="{height}" alt="{text(what)}">'
    return f'<figure class="{kind}">{image}<figcaption>{text(caption(figure))}</figcaption></figure>'


def _linked(lines: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
    """Escape the lines of a report, and link their labels to the glossary."""
    links = {figure.label: f'<a href="#{identifier(figure.label)}">{text(figure.label)}</a>' for figure in FIGURES}
    return [(links.get(label, text(label)), text(words)) for label, words in lines]


def _lines(report: Report, level: str) -> str:
    practice, theory = grouped_lines(report)
    facts = _linked(line for line in practice if line[0] != "note")
    faults = [(f"not {text(what.replace('_', ' '))}", text(where)) for what, where in report.faults.items()]
    html = fact_table([*facts, *faults], f"Analysis of {report.name}")
    if theory:
        html += f"<{level}>Theory</{level}>"
        html += fact_table(_linked(theory), f"Theory of {report.name}")
    return html


def _rounds(report: Report) -> str:
    rounds = report.to_dict()["rounds"]
    if len(rounds) < 2:
        return ""
    keys = [key for key in rounds[0] if any(each[key] is not None for each in rounds)]
    names = [COLUMNS.get(key, key.replace("_", " ")) for key in keys]
    shown = rounds[:MAX_ROUNDS_LISTED]
    rows = [[str(t), *(text(value_text(each[key])) for key in keys)] for t, each in enumerate(shown)]
    content = table(["round", *map(text, names)], rows, f"Rounds of {report.name}")
    if len(shown) < len(rounds):
        content += f"<p>The first {len(shown)} of {len(rounds)} rounds.</p>"
    opened = " open" if len(rounds) <= OPEN_ROUNDS else ""  # the print style always expands the table
    return f"<details{opened}><summary>Details of the {count(len(rounds), 'round')}</summary>{content}</details>"


def _origin(schedule: Schedule, report: Report) -> str:
    claims = schedule.claims.to_dict()
    drawn_keys = ("positions", "graph_links")  # the pictures show these
    provenance = {key: value for key, value in summary(schedule.provenance).items() if key not in drawn_keys}
    parts = []
    if claims:
        parts.append(mapping_table(claims, "Verified claims"))
    if schedule.unchecked:
        parts.append(f"<p>Not checked, because it would take too long: {text(', '.join(schedule.unchecked))}.</p>")
    if provenance:
        parts.append(mapping_table(provenance, "Provenance"))
    if report.hash is not None:
        parts.append(f'<p>Content hash: <code class="hash">{text(report.hash)}</code></p>')
    if (command := design_command(schedule)) is not None:
        page = command_line("analyze", f"{schedule.name}.json", seed=report.seed, html="report.html")
        parts.append(
            "<p>These commands reproduce the schedule and this page, according to the file's provenance:</p>"
            f"<pre><code>{text(command)}\n{text(page)}</code></pre>"
        )
    return "".join(parts)


def _glossary(labels: Collection[str]) -> str:
    meanings = TERMS | {figure.label: figure.meaning for figure in FIGURES if figure.label in labels}
    return "".join(
        f'<dt id="{identifier(term)}">{text(term)}</dt><dd>{text(meanings[term])}</dd>\n'
        for term in sorted(meanings, key=str.lower)
    )


def text(value: object) -> str:
    """Convert a value to a string, and escape it for use in HTML text or in a quoted attribute."""
    # Control characters and lone surrogates are not allowed in HTML.
    shown = "".join(c if c.isprintable() or c in "\n\t" else "\ufffd" for c in str(value))
    return escape(shown, quote=True)


def value_text(value: Any) -> str:
    """Format a value for display: four significant digits, yes or no for booleans, and a dash for None."""
    if isinstance(value, Mapping):
        shown = ", ".join(f"{key} = {value_text(each)}" for key, each in value.items()) or "none"
    elif isinstance(value, list | tuple):
        shown = json.dumps(value, ensure_ascii=False, default=str)
    else:
        shown = show(value)
    if len(shown) > MAX_TEXT:
        return shown[:MAX_TEXT] + " ..."
    return shown


def identifier(term: str) -> str:
    """Return the HTML id of a term's entry in the glossary."""
    return "term-" + "".join(c if c.isalnum() else "-" for c in term.lower())


def table(columns: Sequence[str], rows: Iterable[Sequence[str]], caption: str) -> str:
    """Return a scrollable table whose first column names the rows. The cells must already be HTML."""
    head = "".join(f'<th scope="col">{column}</th>' for column in columns)
    body = ""
    for label, *values in rows:
        cells = "".join(f"<td>{value}</td>" for value in values)
        body += f'<tr><th scope="row">{label}</th>{cells}</tr>\n'
    return (
        f'<div class="scroll" role="region" tabindex="0" aria-label="{text(caption)}">'
        f"<table><caption>{text(caption)}</caption>\n<thead><tr>{head}</tr></thead>\n"
        f"<tbody>{body}</tbody></table></div>"
    )


def fact_table(facts: Iterable[tuple[str, str]], caption: str) -> str:
    """Return a table of labels and texts with line wrapping. Both must already be HTML."""
    body = "".join(f'<tr><th scope="row">{label}</th><td>{value}</td></tr>\n' for label, value in facts)
    return f'<table class="facts"><caption>{text(caption)}</caption>\n<tbody>{body}</tbody></table>'


def mapping_table(values: Mapping[str, Any], caption: str) -> str:
    """Return an HTML table of a mapping's keys and values. Both are escaped, because they come from a file."""
    facts = ((text(str(key).replace("_", " ")), text(value_text(value))) for key, value in values.items())
    return fact_table(facts, caption)
