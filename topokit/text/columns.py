"""Find the header of any table, and give each column one role, by its heading or by ``--header``."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from itertools import zip_longest
from typing import NamedTuple

from topokit.errors import InputError, choices, count
from topokit.text.files import Row, Table, read_number


def _headings(words: str, qualifiers: str = "id|name|index|number|no") -> re.Pattern[str]:
    """Match one of the words with a few qualifiers, in any order, as in "src_host" or "Avg RTT"."""
    return re.compile(rf"(?i)(({qualifiers})[\W_]*){{0,4}}({words})([\W_]*({words}|{qualifiers})){{0,5}}\W*")


PLACE = "region|zone|az|site|host|machine|node|name|id|ip|address"
STATISTIC = "avg|average|mean|median|p50|min|tcp|measured"
SHARE = f"{STATISTIC}|packet|link|rate|ratio|prob(ability)?|percent(age)?|pct"
HEADINGS = {  # any other role has only its own name as a heading
    "source": _headings("from|source|src|sender|origin|client", PLACE),
    "target": _headings("to|target|dst|dest|destination|receiver|recipient|server", PLACE),
    "round": _headings("(round|step|iteration|slot|snapshot|time[ _]?(step|slot))s?"),
    "date": _headings("date|day", "start|utc"),
    "time": _headings("t|times?|epoch|start|begin|onset", "date|stamp|utc|round|step"),
    "end": _headings("end|stop|terminus", "t|time|date|stamp|utc|round|step"),
    "weight": re.compile("(?i)weight|value"),
    "state": re.compile("(?i)state|status|event"),
    "bandwidth": _headings("bandwidth|bw|throughput|bitrate|goodput|bits_per_second", f"{STATISTIC}|sent|received"),
    "rtt": _headings("rtt|ping|trip", f"{STATISTIC}|round|time|latency|delay"),
    "latency": _headings("latency|delay", f"{STATISTIC}|one|way"),
    "success": re.compile("(?i)success(ful)?|ok|connected|reachable"),
    "loss": _headings("loss(es)?|lost|failures?", SHARE),
    "delivery": _headings("delivery|pdr|prr", SHARE),
    "node": _headings("unnamed: 0|id|name|index|(node|client|worker|rank|site|host|machine|party|user|device)s?"),
    "label": _headings("(label|classe?|category|target)s?"),
    "count": re.compile("(?i)counts?|n|size|samples|n(um)?[ _]samples|share|proportion"),
}
IGNORED = "-"
RATES = ("delivery", "loss")
EDGES = ("source", "target", "weight", "connected", "round", "date", "time", "end", "duration", "state", "type", *RATES)
LINKS = ("source", "target", "bandwidth", "rtt", "latency", "success")
LOSSES = ("source", "target", *RATES)
COUNTS = ("node", "label", "count")
RATE = r"[kmgt]?i?(b|bits?|bytes?)(/s|/sec|ps)|[kmgt]?bit"
TIME = "[mun\N{MICRO SIGN}]?s(ec)?|min"
WITH_UNIT = re.compile(rf"(?i)(.*?)(?:\s*[\[(]\s*([^\[(]+?)\s*[\])]|(?:^|[\s_.-]+)(?:in[ _])?({RATE}|{TIME}))")
LONG_UNIT = re.compile(r"(?i)(?<![a-z])((milli)?second|minute|hour|day)s$|^(minute|hour|day)$")
NUMERIC = re.compile(rf"[-+]?[0-9.][-+0-9.,:/eTZ ]*(?i:{RATE}|{TIME})?")  # a number, a quantity, a date or a time
THOUSANDS = re.compile(r"[1-9][0-9]{0,2}([.,'\u2019\s])[0-9]{3}(\1[0-9]{3})*")
PERCENT = re.compile(r"(?i)%|percent|pct")
SHARE_UNIT = re.compile(rf"(?i)({SHARE}|fraction|share|proportion|pdr|prr|plr|per|p|to|[\W01])*")  # as in "loss (0-1)"
TITLES = 4  # the most rows above a header


class Column(NamedTuple):
    """One column of a table. Its `unit` applies to the cells that have none."""

    heading: str
    role: str = IGNORED
    unit: str = ""
    cells: Sequence[str] = ()


def column_of(heading: str, roles: Collection[str]) -> Column:
    """Find the role and the unit in a heading.

    Examples
    --------
    >>> column_of("Avg RTT (ms)", LINKS)[1:3], column_of("src_host", EDGES).role, column_of("colour", EDGES).role
    (('rtt', 'ms'), 'source', '-')
    """
    for name, unit in ((heading[:80], ""), name_and_unit(heading)):
        for role in roles:
            if name.lower() == role or (role in HEADINGS and HEADINGS[role].fullmatch(name)):
                return Column(heading, role, unit)
    return Column(heading)


def name_and_unit(heading: str) -> tuple[str, str]:
    """Split a heading such as "delay [ms]". A rate alone, such as "Gbps", names the bandwidth."""
    found = WITH_UNIT.fullmatch(heading[:80])
    if found is None:
        return heading[:80], ""
    unit = found[2] or found[3]
    return found[1] or ("bandwidth" if re.fullmatch(RATE, unit.lower()) else ""), unit


def by_headings(headings: Sequence[str], roles: Collection[str]) -> list[Column]:
    """Give each role to one column: the first of those with the plainest heading. One column of rates is enough."""
    columns = [column_of(heading, roles) for heading in headings]
    best: dict[str, Column] = {}
    for column in sorted(columns, key=lambda each: (has_other_unit(each), each.role == "loss", _vagueness(each))):
        best.setdefault("rates" if column.role in RATES else column.role, column)
    return [column if any(column is each for each in best.values()) else Column(column.heading) for column in columns]


def has_other_unit(column: Column) -> bool:
    """Return whether a column is named like a rate, but has a unit such as dB or ms."""
    return column.role in RATES and not (PERCENT.search(column.unit) or SHARE_UNIT.fullmatch(column.unit))


def _vagueness(column: Column) -> int:
    name = re.split(r"\s*[\[(]", column.heading.lower())[0]
    if column.role in ("source", "target"):  # by length, source_id goes with target_id and not with target_name
        return 0 if name in ("from", "to", "source", "target", "src", "dst") else len(name)
    return name != column.role


def with_roles(own: Sequence[Column], header: str, roles: Collection[str]) -> list[Column]:
    """Give a table's columns the roles in ``--header``. They keep their headings, and by default their units."""
    width = len(own)
    columns = [column_of(word.strip(), roles) for word in header.split(",")]
    given = [column.role for column in columns]
    for word, role, *_ in columns:
        if role == IGNORED != word:
            raise InputError(f"--header has no role {word[:40]!r}; {choices(word, [*roles, IGNORED])}")
        if given.count(role) > (2 if role in RATES else 1) and role not in (IGNORED, "count"):
            raise InputError(f"--header gives the role {role} to several columns; write - for a column to ignore")
    if set(RATES) <= set(given):
        raise InputError("--header may name either delivery or loss; name it twice if each direction has a column")
    if len(columns) < width or {*given[width:]} - {IGNORED, "end"}:  # the last columns may be empty
        raise InputError(
            f"--header names {count(len(columns), 'column')}, but the table has {width}; write - for a column to ignore"
        )
    empty = [column._replace(cells=[""] * len(own[0].cells)) for column in columns[width:] if own]
    return [
        column._replace(role=role, unit=unit or ("%" if PERCENT.search(word) else _unit_as(role, column.heading)))
        for column, (word, role, unit, _) in zip([*own, *empty], columns, strict=False)
    ]


def _unit_as(role: str, heading: str) -> str:
    """Return the unit in the heading of a column to which the user has given a role."""
    if role in ("time", "end", "duration") and (found := LONG_UNIT.search(heading)):
        return found[0]
    unit = name_and_unit(heading)[1]
    return "" if role in LINKS and unit.lower() == "min" else unit  # rtt_min is a minimum


def kind_of_table(header: str) -> str:
    """Return whether the roles in ``--header`` describe "edges", "links" or "label_counts". Edges may have rates."""
    roles = {column_of(word.strip(), (*LINKS, *EDGES, *COUNTS)).role for word in header.split(",")} - {IGNORED}
    if roles and roles <= set(COUNTS):
        return "label_counts"
    return "links" if roles <= set(LINKS) and roles & {"bandwidth", "rtt", "latency"} else "edges"


def names_rates(header: str | None) -> bool:
    """Return whether ``--header`` has a role of `RATES`, and so may describe the file of ``--link-failures``."""
    return any(column_of(word.strip(), RATES).role != IGNORED for word in (header or "").split(","))


def find_header(table: Table, is_header: Callable[[list[Row], int], object], *, of_numbers: bool = False) -> int:
    """Count the rows above a table's data. The last of them is the header, and the others are titles.

    The header is the first row k for which ``is_header(rows, k)`` holds, or else the last row of text at the top. In a
    table `of_numbers`, the search ends at the first row of numbers, because later rows may look like a header too.
    """
    if table.header_rows is not None:
        return table.header_rows
    rows = table.rows
    first = _first_row_of_numbers(rows) if of_numbers else _first_record(rows)
    last = first if of_numbers else TITLES
    return next((k + 1 for k in range(min(last + 1, len(rows))) if is_header(rows, k)), first)


def _first_record(rows: list[Row]) -> int:
    """Return the first row that has a number, or a word that a later row repeats."""
    for k, (_, cells) in enumerate(rows[: TITLES + 2]):
        words = set(cells) - {""}
        is_data = any(map(NUMERIC.fullmatch, words)) or not all(words.isdisjoint(row) for _, row in rows[k + 1 :])
        is_numbering = k == 0 and len(cells) > 3 and cells[0] == "0" and counts_up(cells)  # as pandas writes it
        if is_data and not is_numbering:
            return k
    return 0


def _first_row_of_numbers(rows: list[Row]) -> int:
    """Return the first row that is not text. If columns of text prevail in all rows, the first that has a number."""
    numeric = [k for k, (_, cells) in enumerate(rows) if any(map(is_number, cells))]
    return next((k for k in numeric if not is_text(rows[k][1])), min(numeric, default=len(rows)))


def is_number(cell: str) -> bool:
    """Return whether a cell is a number, which may be a percentage or have separators of thousands."""
    return read_number(cell.removesuffix("%")) is not None or bool(THOUSANDS.fullmatch(cell))


def are_names(cells: Sequence[str]) -> bool:
    """Return whether most cells are words."""
    return 2 * sum(bool(cell) and not is_number(cell) for cell in cells) > len(cells)


def is_text(cells: Sequence[str]) -> bool:
    """Return whether a row that contains a number is a title or a footer, and not a row of numbers with a typo."""
    return not is_number(cells[0]) and are_names(cells[1:])


def counts_up(cells: Sequence[str]) -> bool:
    """Return whether the cells are 0, 1, 2, ... or 1, 2, 3, ..., as programs number rows and columns."""
    return any(all(cell.removesuffix(".0") == str(k) for k, cell in enumerate(cells, start)) for start in (0, 1))


def filled(columns: Sequence[Column], rows: Sequence[Row]) -> list[Column]:
    """Put the cells of the rows into the columns. Surplus cells form further columns, which have no role."""
    below = zip_longest([""] * len(columns), *(cells for _, cells in rows), fillvalue="")
    found = [(column or Column(""))._replace(cells=cells[1:]) for column, cells in zip_longest(columns, below)]
    return [each._replace(heading=" ".join(each.heading.split()) or f"column {k}") for k, each in enumerate(found, 1)]


def summary(columns: Sequence[Column]) -> str:
    """Say which columns were used, and which were ignored."""
    used = [name if name.lower() == role else f"{name} as {role}" for name, role, *_ in columns if role != IGNORED]
    ignored = [column.heading for column in columns if column.role == IGNORED]
    return f"columns used: {', '.join(used)}; ignored: {', '.join(filter(None, ignored)) or 'none'}"


def as_option(roles: Sequence[str], one_way: bool = False) -> str:
    """Write roles as an option. A value that begins with a hyphen needs the equals sign."""
    value = ",".join(roles)
    if one_way:
        value = value.replace("source", "sender").replace("target", "receiver")
    return f"--header={value}" if value.startswith("-") else f"--header {value}"
