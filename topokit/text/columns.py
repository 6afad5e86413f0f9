"""Find the header of any table, and give each column one role, by its heading or by ``--header``."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from itertools import zip_longest
from typing import NamedTuple

from topokit.errors import InputError, count, describe_choices
from topokit.text.files import Row, Table, read_number


def _compile_heading_pattern(words: str, qualifiers: str = "id|name|index|number|no") -> re.Pattern[str]:
    """Match one of the words with a few qualifiers, in any order, as in "src_host" or "Avg RTT"."""
    return re.compile(rf"(?i)(({qualifiers})[\W_]*){{0,4}}({words})([\W_]*({words}|{qualifiers})){{0,5}}\W*")


NODE_QUALIFIERS = "region|zone|az|site|host|machine|node|name|id|ip|address"
STATISTIC_QUALIFIERS = "avg|average|mean|median|p50|min|tcp|measured"
SHARE_QUALIFIERS = f"{STATISTIC_QUALIFIERS}|packet|link|rate|ratio|prob(ability)?|percent(age)?|pct"
HEADING_PATTERNS = {  # any other role has only its own name as a heading
    "source": _compile_heading_pattern("from|source|src|sender|origin|client", NODE_QUALIFIERS),
    "target": _compile_heading_pattern("to|target|dst|dest|destination|receiver|recipient|server", NODE_QUALIFIERS),
    "round": _compile_heading_pattern("(round|step|iteration|slot|snapshot|time[ _]?(step|slot))s?"),
    "date": _compile_heading_pattern("date|day", "start|utc"),
    "time": _compile_heading_pattern("t|times?|epoch|start|begin|onset", "date|stamp|utc|round|step"),
    "end": _compile_heading_pattern("end|stop|terminus", "t|time|date|stamp|utc|round|step"),
    "weight": re.compile("(?i)weight|value"),
    "state": re.compile("(?i)state|status|event"),
    "bandwidth": _compile_heading_pattern(
        "bandwidth|bw|throughput|bitrate|goodput|bits_per_second", f"{STATISTIC_QUALIFIERS}|sent|received"
    ),
    "rtt": _compile_heading_pattern("rtt|ping|trip", f"{STATISTIC_QUALIFIERS}|round|time|latency|delay"),
    "latency": _compile_heading_pattern("latency|delay", f"{STATISTIC_QUALIFIERS}|one|way"),
    "success": re.compile("(?i)success(ful)?|ok|connected|reachable"),
    "loss": _compile_heading_pattern("loss(es)?|lost|failures?", SHARE_QUALIFIERS),
    "delivery": _compile_heading_pattern("delivery|pdr|prr", SHARE_QUALIFIERS),
    "node": _compile_heading_pattern(
        "unnamed: 0|id|name|index|(node|client|worker|rank|site|host|machine|party|user|device)s?"
    ),
    "label": _compile_heading_pattern("(label|classe?|category|target)s?"),
    "count": re.compile("(?i)counts?|n|size|samples|n(um)?[ _]samples|share|proportion"),
}
IGNORED_ROLE = "-"
RATE_ROLES = ("delivery", "loss")
EDGE_ROLES = (
    "source",
    "target",
    "weight",
    "connected",
    "round",
    "date",
    "time",
    "end",
    "duration",
    "state",
    "type",
    *RATE_ROLES,
)
LINK_ROLES = ("source", "target", "bandwidth", "rtt", "latency", "success")
LOSS_TABLE_ROLES = ("source", "target", *RATE_ROLES)
LABEL_COUNT_ROLES = ("node", "label", "count")
BANDWIDTH_UNIT_REGEX = r"[kmgt]?i?(b|bits?|bytes?)(/s|/sec|ps)|[kmgt]?bit"
TIME_UNIT_REGEX = "[mun\N{MICRO SIGN}]?s(ec)?|min"
NAME_AND_UNIT_PATTERN = re.compile(
    rf"(?i)(.*?)(?:\s*[\[(]\s*([^\[(]+?)\s*[\])]|(?:^|[\s_.-]+)(?:in[ _])?({BANDWIDTH_UNIT_REGEX}|{TIME_UNIT_REGEX}))"
)
TIME_UNIT_WORD_PATTERN = re.compile(r"(?i)(?<![a-z])((milli)?second|minute|hour|day)s$|^(minute|hour|day)$")
# A number, a quantity, a date or a time.
NUMERIC_CELL_PATTERN = re.compile(rf"[-+]?[0-9.][-+0-9.,:/eTZ ]*(?i:{BANDWIDTH_UNIT_REGEX}|{TIME_UNIT_REGEX})?")
GROUPED_DIGITS_PATTERN = re.compile(r"[1-9][0-9]{0,2}([.,'\u2019\s])[0-9]{3}(\1[0-9]{3})*")
PERCENT_PATTERN = re.compile(r"(?i)%|percent|pct")
# The unit of a share, as in "loss (0-1)".
SHARE_UNIT_PATTERN = re.compile(rf"(?i)({SHARE_QUALIFIERS}|fraction|share|proportion|pdr|prr|plr|per|p|to|[\W01])*")
MAX_TITLE_ROWS = 4  # the most rows above a header
# How to pass the capacities or delays on a graph's edges. A graph's file does not say which units they have.
LINKS_TABLE_ADVICE = (
    "save them as a CSV table with units in its headings, such as source,target,bandwidth_mbps,latency_ms, and pass "
    "that with --links"
)


class InputColumn(NamedTuple):
    """One column of a table. Its `unit` applies to the cells that have none."""

    heading: str
    role: str = IGNORED_ROLE
    unit: str = ""
    cells: Sequence[str] = ()


def parse_heading(heading: str, roles: Collection[str]) -> InputColumn:
    """Find the role and the unit in a heading.

    Examples
    --------
    >>> parse_heading("Avg RTT (ms)", LINK_ROLES)[1:3]
    ('rtt', 'ms')
    >>> parse_heading("src_host", EDGE_ROLES).role, parse_heading("colour", EDGE_ROLES).role
    ('source', '-')
    """
    for name, unit in ((heading[:80], ""), split_name_and_unit(heading)):
        for role in roles:
            if name.lower() == role or (role in HEADING_PATTERNS and HEADING_PATTERNS[role].fullmatch(name)):
                return InputColumn(heading, role, unit)
    return InputColumn(heading)


def split_name_and_unit(heading: str) -> tuple[str, str]:
    """Split a heading such as "delay [ms]". A rate alone, such as "Gbps", names the bandwidth."""
    match = NAME_AND_UNIT_PATTERN.fullmatch(heading[:80])
    if match is None:
        return heading[:80], ""
    name, unit_in_brackets, unit_as_suffix = match.group(1, 2, 3)
    unit = unit_in_brackets or unit_as_suffix
    if not name and re.fullmatch(BANDWIDTH_UNIT_REGEX, unit.lower()):
        name = "bandwidth"
    return name, unit


def assign_roles_by_heading(headings: Sequence[str], roles: Collection[str]) -> list[InputColumn]:
    """Give each role to one column: the first of those with the plainest heading. One column of rates is enough."""
    columns = [parse_heading(heading, roles) for heading in headings]
    best: dict[str, InputColumn] = {}
    for column in sorted(columns, key=_heading_sort_key):
        best.setdefault("rates" if column.role in RATE_ROLES else column.role, column)
    # Two columns may be equal, so they are compared by identity.
    chosen_ids = {id(column) for column in best.values()}
    return [column if id(column) in chosen_ids else InputColumn(column.heading) for column in columns]


def _heading_sort_key(column: InputColumn) -> tuple[bool, bool, int]:
    """Sort shares before other units, delivery before loss, and plain headings before vague ones."""
    return has_non_share_unit(column), column.role == "loss", _heading_vagueness(column)


def has_non_share_unit(column: InputColumn) -> bool:
    """Return whether a column is named like a rate, but has a unit such as dB or ms."""
    return column.role in RATE_ROLES and not (
        PERCENT_PATTERN.search(column.unit) or SHARE_UNIT_PATTERN.fullmatch(column.unit)
    )


def _heading_vagueness(column: InputColumn) -> int:
    name = re.split(r"\s*[\[(]", column.heading.lower())[0]
    if column.role in ("source", "target"):  # by length, source_id goes with target_id and not with target_name
        return 0 if name in ("from", "to", "source", "target", "src", "dst") else len(name)
    return 0 if name == column.role else 1


def apply_header_roles(file_columns: Sequence[InputColumn], header: str, roles: Collection[str]) -> list[InputColumn]:
    """Give a table's columns the roles in ``--header``. They keep their headings, and by default their units."""
    width = len(file_columns)
    columns = [parse_heading(word.strip(), roles) for word in header.split(",")]
    given_roles = [column.role for column in columns]
    for word, role, *_ in columns:
        if role == IGNORED_ROLE and word != IGNORED_ROLE:
            raise InputError(f"--header has no role {word[:40]!r}; {describe_choices(word, [*roles, IGNORED_ROLE])}")
        max_columns = 2 if role in RATE_ROLES else 1  # each direction may have a column of rates
        if given_roles.count(role) > max_columns and role not in (IGNORED_ROLE, "count"):
            raise InputError(f"--header gives the role {role} to several columns; write - for a column to ignore")
    if set(RATE_ROLES) <= set(given_roles):
        raise InputError("--header may name either delivery or loss; name it twice if each direction has a column")
    surplus_roles = set(given_roles[width:]) - {IGNORED_ROLE, "end"}  # the last columns may be empty
    if len(columns) < width or surplus_roles:
        raise InputError(
            f"--header names {count(len(columns), 'column')}, but the table has {width}; write - for a column to ignore"
        )
    table_columns = list(file_columns)
    if file_columns:
        table_columns += [column._replace(cells=[""] * len(file_columns[0].cells)) for column in columns[width:]]
    result = []
    for column, named in zip(table_columns, columns, strict=False):
        if named.unit:
            unit = named.unit
        elif PERCENT_PATTERN.search(named.heading):
            unit = "%"
        else:
            unit = _unit_from_heading(named.role, column.heading)
        result.append(column._replace(role=named.role, unit=unit))
    return result


def _unit_from_heading(role: str, heading: str) -> str:
    """Return the unit in the heading of a column to which the user has given a role."""
    if role in ("time", "end", "duration"):
        match = TIME_UNIT_WORD_PATTERN.search(heading)
        if match:
            return match[0]
    _, unit = split_name_and_unit(heading)
    if role in LINK_ROLES and unit.lower() == "min":  # rtt_min is a minimum
        return ""
    return unit


def table_kind_from_header(header: str) -> str:
    """Return whether the roles in ``--header`` describe "edges", "links" or "label_counts". Edges may have rates."""
    roles = {
        parse_heading(word.strip(), (*LINK_ROLES, *EDGE_ROLES, *LABEL_COUNT_ROLES)).role for word in header.split(",")
    } - {IGNORED_ROLE}
    if roles and roles <= set(LABEL_COUNT_ROLES):
        return "label_counts"
    if roles <= set(LINK_ROLES) and roles & {"bandwidth", "rtt", "latency"}:
        return "links"
    return "edges"


def header_has_rate_role(header: str | None) -> bool:
    """Return whether ``--header`` has a role of `RATE_ROLES`, and so may describe the file of ``--link-failures``."""
    return any(parse_heading(word.strip(), RATE_ROLES).role != IGNORED_ROLE for word in (header or "").split(","))


def count_header_rows(table: Table, is_header: Callable[[list[Row], int], object], *, of_numbers: bool = False) -> int:
    """Count the rows above a table's data. The last of them is the header, and the others are titles.

    The header is the first row k for which ``is_header(rows, k)`` holds, or else the last row of text at the top. In a
    table `of_numbers`, the search ends at the first row of numbers, because later rows may look like a header too.
    """
    if table.header_rows is not None:
        return table.header_rows
    rows = table.rows
    if of_numbers:
        first_data_row = _first_row_of_numbers(rows)
        last_candidate = first_data_row
    else:
        first_data_row = _first_data_row(rows)
        last_candidate = MAX_TITLE_ROWS
    for k in range(min(last_candidate + 1, len(rows))):
        if is_header(rows, k):
            return k + 1
    return first_data_row


def _first_data_row(rows: list[Row]) -> int:
    """Return the first row that has a number, or a word that a later row repeats."""
    for k, (_, cells) in enumerate(rows[: MAX_TITLE_ROWS + 2]):
        words = set(cells) - {""}
        is_data = any(map(NUMERIC_CELL_PATTERN.fullmatch, words)) or not all(
            words.isdisjoint(row) for _, row in rows[k + 1 :]
        )
        is_numbering = k == 0 and len(cells) > 3 and cells[0] == "0" and is_index_sequence(cells)  # as pandas writes it
        if is_data and not is_numbering:
            return k
    return 0


def _first_row_of_numbers(rows: list[Row]) -> int:
    """Return the first row that is not text. If columns of text prevail in all rows, the first that has a number."""
    numeric = [k for k, (_, cells) in enumerate(rows) if any(map(is_number_cell, cells))]
    return next((k for k in numeric if not is_text_row(rows[k][1])), min(numeric, default=len(rows)))


def is_number_cell(cell: str) -> bool:
    """Return whether a cell is a number, which may be a percentage or have separators of thousands."""
    return read_number(cell.removesuffix("%")) is not None or bool(GROUPED_DIGITS_PATTERN.fullmatch(cell))


def are_mostly_words(cells: Sequence[str]) -> bool:
    """Return whether most cells are words."""
    words = [cell for cell in cells if cell and not is_number_cell(cell)]
    return 2 * len(words) > len(cells)


def is_text_row(cells: Sequence[str]) -> bool:
    """Return whether a row that contains a number is a title or a footer, and not a row of numbers with a typo."""
    return not is_number_cell(cells[0]) and are_mostly_words(cells[1:])


def is_index_sequence(cells: Sequence[str]) -> bool:
    """Return whether the cells are 0, 1, 2, ... or 1, 2, 3, ..., as programs number rows and columns."""
    return any(all(cell.removesuffix(".0") == str(k) for k, cell in enumerate(cells, start)) for start in (0, 1))


def fill_columns(columns: Sequence[InputColumn], rows: Sequence[Row]) -> list[InputColumn]:
    """Put the cells of the rows into the columns. Surplus cells form further columns, which have no role."""
    # A first row of empty cells gives each column an entry, even if no row reaches it.
    cells_by_column = zip_longest([""] * len(columns), *(cells for _, cells in rows), fillvalue="")
    result = []
    for number, (known_column, cells) in enumerate(zip_longest(columns, cells_by_column), 1):
        column = known_column or InputColumn("")
        heading = " ".join(column.heading.split()) or f"column {number}"
        result.append(column._replace(heading=heading, cells=cells[1:]))
    return result


def describe_column_roles(columns: Sequence[InputColumn]) -> str:
    """Say which columns were used, and which were ignored."""
    used = []
    ignored = []
    for column in columns:
        if column.role == IGNORED_ROLE:
            ignored.append(column.heading)
        elif column.heading.lower() == column.role:
            used.append(column.heading)
        else:
            used.append(f"{column.heading} as {column.role}")
    if any(column.role == "weight" for column in columns):  # only the weighting decides whether they are used
        ignored_text = f"; ignored: {', '.join(filter(None, ignored))}" if any(ignored) else ""
        return f"columns read: {', '.join(used)}{ignored_text}"
    return f"columns used: {', '.join(used)}; ignored: {', '.join(filter(None, ignored)) or 'none'}"


def format_header_option(roles: Sequence[str], one_way: bool = False) -> str:
    """Write roles as an option. A value that begins with a hyphen needs the equals sign."""
    value = ",".join(roles)
    if one_way:
        value = value.replace("source", "sender").replace("target", "receiver")
    if value.startswith("-"):
        return f"--header={value}"
    return f"--header {value}"
