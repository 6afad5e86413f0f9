"""Find the header of a table, and give its columns their roles. Edges, links, loss rates and label counts share this.

`topokit.read_graph` states the rules. A role comes from a heading, from ``--header`` or from a position.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Collection, Sequence
from itertools import zip_longest
from typing import NamedTuple, TypeAlias

from topokit.errors import InputError, count, describe_choices, join_with_and
from topokit.text.cells import Row, Table
from topokit.text.files import MISSING_VALUE_WORDS, read_number
from topokit.text.words import NUMBERING_WORDS, heading_words, main_word, names_a_total


def _compile_heading_pattern(words: str, qualifiers: str = "id|idx|name|index|number|no") -> re.Pattern[str]:
    """Match one of the words with a few qualifiers, in any order, as in "src_host" or "Avg RTT"."""
    # "round_num" numbers the rounds, but "num_rounds" counts them.
    following = f"{words}|{qualifiers}|num|nr"
    return re.compile(rf"(?i)(({qualifiers})[\W_]*){{0,4}}({words})([\W_]*({following})){{0,5}}\W*")


NODE_QUALIFIERS = "region|zone|az|site|host|machine|node|name|id|ip|address"
STATISTIC_QUALIFIERS = "avg|average|mean|median|p50|min|tcp|measured"
SHARE_QUALIFIERS = f"{STATISTIC_QUALIFIERS}|packet|link|rate|ratio|prob(ability)?|percent(age)?|pct"
HEADING_PATTERNS = {  # any other role has only its own name as a heading
    "source": _compile_heading_pattern("from|source|src|sender|origin|client", NODE_QUALIFIERS),
    "target": _compile_heading_pattern("to|target|dst|dest|destination|receiver|recipient|server", NODE_QUALIFIERS),
    "round": _compile_heading_pattern("(round|step|iteration|slot|snapshot|time[ _]?(step|slot))s?|iter"),
    "date": _compile_heading_pattern("date|day", "start|utc"),
    "time": _compile_heading_pattern("t|times?|epoch|start|begin|onset", "date|stamp|utc|round|step|idx|index"),
    "end": _compile_heading_pattern("end|stop|terminus", "t|time|date|stamp|utc|round|step"),
    "duration": _compile_heading_pattern("duration", "in|(milli)?seconds|minutes|hours|days"),
    "weight": re.compile("(?i)weight|value"),
    "state": re.compile("(?i)state|status|event"),
    "bandwidth": _compile_heading_pattern(
        "bandwidth|bw|throughput|bitrate|goodput|bits_per_second", f"{STATISTIC_QUALIFIERS}|sent|received"
    ),
    "rtt": _compile_heading_pattern("rtt|ping|trip", f"{STATISTIC_QUALIFIERS}|round|time|latency|delay"),
    "latency": _compile_heading_pattern("latency|delay", f"{STATISTIC_QUALIFIERS}|one|way"),
    "connected": _compile_heading_pattern("connected", "is|link|edge"),
    "success": re.compile("(?i)success(ful)?|ok|reachable"),
    "loss": _compile_heading_pattern("loss(es)?|lost|failures?", SHARE_QUALIFIERS),
    "delivery": _compile_heading_pattern("delivery|pdr|prr", SHARE_QUALIFIERS),
    "node": _compile_heading_pattern("id|name|index|(node|client|worker|rank|site|host|machine|party|user|device)s?"),
    "label": _compile_heading_pattern("(label|classe?|category|target)s?"),
    "count": re.compile("(?i)counts?|n|size|samples|n(um)?[ _]samples|share|proportion|freq(uency)?"),
}
# A heading that ends in one of these words may have its role. Others do not count: a "travel_time" is no clock.
ROLE_OF_MAIN_WORD = dict.fromkeys(("round", "step", "iter", "iteration"), "round")
ROLE_OF_MAIN_WORD |= dict.fromkeys(("bandwidth", "bw", "throughput"), "bandwidth")
ROLE_OF_MAIN_WORD |= {"weight": "weight", "latency": "latency", "rtt": "rtt"}
# It has that role only if all its other words are known. "comm_round" holds rounds, but "build_step" may not.
KNOWN_ROUND_WORDS = {"comm", "communication", "gossip", "mixing", "global", "train", "training", "fl"}
KNOWN_LINK_WORDS = {"edge", "link", "net", "network", "comm", "communication", "gossip", "mixing"}
KNOWN_LINK_WORDS |= {*STATISTIC_QUALIFIERS.split("|"), "one", "way", "round", "trip", "ping"}
SUMMARY_HEADING_PATTERN = re.compile(r"(?i)(all|overall|mean|average|avg)\W*")  # these may also name a class or a node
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
LINK_ROLES = ("source", "target", "bandwidth", "rtt", "latency", "success", "connected")
MEASUREMENT_ROLES = ("bandwidth", "latency", "rtt")  # rtt is the round-trip time
LOSS_TABLE_ROLES = ("source", "target", "connected", "state", *RATE_ROLES)
LABEL_COUNT_ROLES = ("node", "label", "count")
BANDWIDTH_UNIT_REGEX = r"[kmgt]?i?(b|bits?|bytes?)(/s|/sec|ps)|[kmgt]?bit"
TIME_UNIT_REGEX = "[mun\N{MICRO SIGN}]?s(ec)?|min"
NAME_AND_UNIT_PATTERN = re.compile(
    rf"(?i)(.*?)(?:\s*[\[(]\s*([^\[(]+?)\s*[\])]|(?:^|[\s_.-]+)(?:in[ _])?({BANDWIDTH_UNIT_REGEX}|{TIME_UNIT_REGEX}))"
)
TIME_UNIT_WORD_PATTERN = re.compile(r"(?i)(?<![a-z])((milli)?second|minute|hour|day)s$|^(minute|hour|day)$")
# A number, a percentage, a quantity, a date or a time.
NUMERIC_CELL_PATTERN = re.compile(rf"[-+]?[0-9.][-+0-9.,:/eTZ %]*(?i:{BANDWIDTH_UNIT_REGEX}|{TIME_UNIT_REGEX})?")
GROUPED_DIGITS_PATTERN = re.compile(r"[1-9][0-9]{0,2}([.,'\u2019\s])[0-9]{3}(\1[0-9]{3})*")
PERCENT_PATTERN = re.compile(r"(?i)%|percent|pct")
# The unit of a share, as in "loss (0-1)".
SHARE_UNIT_PATTERN = re.compile(rf"(?i)({SHARE_QUALIFIERS}|fraction|share|proportion|pdr|prr|plr|per|p|to|[\W01])*")
LINK_EVENT_WORDS = {"up": True, "down": False, "connect": True, "disconnect": False}
ON_OFF_WORDS = LINK_EVENT_WORDS | dict.fromkeys(("true", "t", "yes", "y", "on", "x"), True)
ON_OFF_WORDS |= dict.fromkeys(("false", "f", "no", "n", "off", "failed", "", "inf", *MISSING_VALUE_WORDS), False)
NO_LINK_WORDS = {"false", "down", "failed"}  # a column without a role must not have these
MAX_TITLE_ROWS = 4  # the most rows above a header
# How to pass the capacities or delays on a graph's edges. A graph's file does not say which units they have.
LINKS_TABLE_ADVICE = (
    "save them as a CSV table with units in its headings, such as source,target,bandwidth_mbps,latency_ms, and pass "
    "that with --links"
)

HeaderTest: TypeAlias = Callable[[list[Row], int], object]  # whether row k has the headings that a table needs


class InputColumn(NamedTuple):
    """One column of a table. Its `unit` applies to the cells that have none."""

    heading: str
    role: str = IGNORED_ROLE
    unit: str = ""
    cells: Sequence[str] = ()
    named_as: str = ""  # "rtt_ms" for the column c of --header rtt_ms=c

    @property
    def is_named(self) -> bool:
        """Whether ``--header`` names this column by its heading."""
        return bool(self.named_as)


RoleAssigner: TypeAlias = Callable[[Sequence[InputColumn], Collection[str]], list[InputColumn]]


class ColumnTable(NamedTuple):
    """The data of a table by row and by column. The columns have headings, but no roles yet."""

    rows: list[Row]
    columns: list[InputColumn]
    headings: list[str]  # as the file has them; empty if it has no header
    header_line: int
    notes: list[str]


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
    columns = [InputColumn(column.heading) if is_no_share(column) else column for column in columns]
    best: dict[str, InputColumn] = {}
    for column in sorted(columns, key=_heading_sort_key):
        best.setdefault("rates" if column.role in RATE_ROLES else column.role, column)
    # Two columns may be equal, so they are compared by identity.
    chosen_ids = {id(column) for column in best.values()}
    chosen = [column if id(column) in chosen_ids else InputColumn(column.heading) for column in columns]
    return _with_roles_of_main_words(chosen, roles)


def _with_roles_of_main_words(columns: list[InputColumn], roles: Collection[str]) -> list[InputColumn]:
    """Give each role that is left to a heading of known words that ends in its word, unless there are several.

    Examples
    --------
    >>> [column.role for column in assign_roles_by_heading(["comm_round", "build_step", "old_weight"], EDGE_ROLES)]
    ['round', '-', '-']
    """
    free_roles = roles_left(roles, {column.role for column in columns})
    candidates: dict[str, list[int]] = {}
    for k, column in enumerate(columns):
        role = possible_role(column.heading)
        if column.role == IGNORED_ROLE and role in free_roles and _has_only_known_words(column.heading, role):
            candidates.setdefault(role, []).append(k)
    result = list(columns)
    for role, (k, *rivals) in candidates.items():
        if not rivals:
            _, unit = split_name_and_unit(columns[k].heading)
            result[k] = InputColumn(columns[k].heading, role, unit)
    return result


def roles_left(roles: Collection[str], taken: Collection[str]) -> set[str]:
    """Return the roles that are not taken. The latency and the round-trip time can be computed from each other."""
    left = set(roles).difference(taken)
    if "latency" in taken or "rtt" in taken:
        return left - {"latency", "rtt"}
    return left


def possible_role(heading: str) -> str:
    """Return the role that the last word of a heading suggests, whatever its other words are.

    If no column has that role, and the cells fit it, the file is ambiguous.

    Examples
    --------
    >>> [possible_role(heading) for heading in ("build_step", "disk_latency_ms", "icmp_ping_latency", "step_size")]
    ['round', 'latency', 'rtt', '-']
    """
    name, _ = split_name_and_unit(heading)
    role = ROLE_OF_MAIN_WORD.get(main_word(name), IGNORED_ROLE)
    if role == "latency" and not {"rtt", "trip", "ping"}.isdisjoint(heading_words(name)):
        return "rtt"
    return role


def _has_only_known_words(heading: str, role: str) -> bool:
    name, _ = split_name_and_unit(heading)
    known = KNOWN_ROUND_WORDS if role == "round" else KNOWN_LINK_WORDS
    return set(heading_words(name)) <= known | NUMBERING_WORDS | {main_word(name)}


def _heading_sort_key(column: InputColumn) -> tuple[bool, int]:
    """Sort delivery before loss, and plain headings before vague ones."""
    return column.role == "loss", _heading_vagueness(column)


def is_no_share(column: InputColumn) -> bool:
    """Return whether a column is named like a rate, but has a unit such as dB or ms."""
    return column.role in RATE_ROLES and not (
        PERCENT_PATTERN.search(column.unit) or SHARE_UNIT_PATTERN.fullmatch(column.unit)
    )


def assign_roles(columns: Sequence[InputColumn], roles: Collection[str]) -> list[InputColumn]:
    """Like `assign_roles_by_heading`, for columns that have their cells."""
    named = assign_roles_by_heading([column.heading for column in columns], roles)
    return [
        new._replace(cells=column.cells, unit=new.unit or _time_unit_in_words(new.role, new.heading))
        for new, column in zip(named, columns, strict=True)
    ]


def _heading_vagueness(column: InputColumn) -> int:
    name = re.split(r"\s*[\[(]", column.heading.lower())[0]
    if column.role in ("source", "target"):  # by length, source_id goes with target_id and not with target_name
        return 0 if name in ("from", "to", "source", "target", "src", "dst") else len(name)
    return 0 if name == column.role else 1


def is_header_by_name(header: str | None) -> bool:
    """Return whether ``--header`` names columns by their headings, as in ``source=a,target=b``."""
    return header is not None and "=" in header


def split_header(header: str) -> list[tuple[str, str]]:
    """Return the role and the heading in each entry of ``--header``. Roles by position have no headings.

    Examples
    --------
    >>> split_header("source=a, target=city, state"), split_header("source,-")
    ([('source', 'a'), ('target', 'city, state')], [('source', ''), ('-', '')])
    """
    if not is_header_by_name(header):
        return [(word.strip(), "") for word in header.split(",")]
    # A comma belongs to a heading, unless the next role follows it.
    entries = [entry.partition("=") for entry in re.split(",(?=[^,]*=)", header)]
    if not all(role.strip() and heading.strip() for role, _, heading in entries):
        raise InputError(
            f"--header {header[:80]!r} needs a role and a heading in each entry, as in source=a,target=b, or else only "
            "roles, one for each column"
        )
    return [(role.strip(), " ".join(heading.split())) for role, _, heading in entries]


def header_test_for(header: str | None, is_header: HeaderTest) -> HeaderTest:
    """Return the test for the row that has the headings in ``--header``, or `is_header` if that names none."""
    if header is None or not is_header_by_name(header):
        return is_header
    names = {heading.casefold() for _, heading in split_header(header)}

    def has_named_headings(rows: list[Row], k: int) -> bool:
        _, cells = rows[k]
        if not names <= {" ".join(cell.split()).casefold() for cell in cells}:
            return False
        # Below other rows of this length, these words may be data.
        return all(len(above) != len(cells) for _, above in rows[:k]) or bool(is_header(rows, k))

    return has_named_headings


def apply_header_names(
    data: ColumnTable, header: str, roles: Collection[str], assign_others: RoleAssigner = assign_roles
) -> list[InputColumn]:
    r"""Give the columns that ``--header`` names their roles. The others get what is left by `assign_others`.

    Examples
    --------
    >>> from topokit.text.cells import read_table
    >>> data = read_columns(read_table("km,b,a,weight\n7,x,y,1"), lambda rows, k: k == 0)
    >>> [column.role for column in apply_header_names(data, "source=a,target=b", EDGE_ROLES)]
    ['-', 'target', 'source', 'weight']
    """
    require_headings_for_all_cells(data)
    columns = list(data.columns)
    for (_, heading), given in zip(split_header(header), _parse_header_roles(header, roles), strict=True):
        position = _find_column(data, heading)
        if columns[position].is_named:
            raise InputError(f"--header names the column {heading!r} twice")
        columns[position] = _with_given_role(columns[position], given)._replace(named_as=given.heading)
    taken = {column.role for column in columns}
    if not taken.isdisjoint(RATE_ROLES):
        taken.update(RATE_ROLES)
    left = roles_left(roles, taken)
    others = [column for column in columns if not column.is_named]
    assigned = iter(assign_others(others, [role for role in roles if role in left]))
    return [column if column.is_named else next(assigned) for column in columns]


def _find_column(data: ColumnTable, heading: str) -> int:
    """Return the position of a heading. Letter case matters only between columns that differ in nothing else."""
    headings = [column.heading for column in data.columns] if data.headings else []
    positions = [k for k, each in enumerate(headings) if each == heading]
    positions = positions or [k for k, each in enumerate(headings) if each.casefold() == heading.casefold()]
    if len(positions) == 1:
        return positions[0]
    if positions:
        problem = "which several columns have"
    elif headings:
        problem = f"but the headings are {join_with_and([repr(each[:40]) for each in headings], most=12)}"
    else:
        problem = "but no header has all of its headings"
    raise InputError(f"--header names {heading[:40]!r}, {problem}; correct it, or pass only roles, one for each column")


def _parse_header_roles(header: str, roles: Collection[str]) -> list[InputColumn]:
    """Return the role and the unit in each entry of ``--header``."""
    columns = [parse_heading(word, roles) for word, _ in split_header(header)]
    given_roles = [column.role for column in columns]
    for word, role, *_ in columns:
        if role == IGNORED_ROLE and word != IGNORED_ROLE:
            raise InputError(f"--header has no role {word[:40]!r}; {describe_choices(word, [*roles, IGNORED_ROLE])}")
        max_columns = 2 if role in RATE_ROLES else 1  # each direction may have a column of rates
        if given_roles.count(role) > max_columns and role not in (IGNORED_ROLE, "count"):
            raise InputError(f"--header gives the role {role} to several columns; write - for a column to ignore")
    if set(RATE_ROLES) <= set(given_roles):
        raise InputError("--header may name either delivery or loss; name it twice if each direction has a column")
    return columns


def apply_header_roles(data: ColumnTable, header: str, roles: Collection[str]) -> list[InputColumn]:
    """Give a table's columns the roles in ``--header``. They keep their headings, and by default their units."""
    if is_header_by_name(header):
        return apply_header_names(data, header, roles)
    file_columns = data.columns
    width = len(file_columns)
    columns = _parse_header_roles(header, roles)
    given_roles = [column.role for column in columns]
    surplus_roles = set(given_roles[width:]) - {IGNORED_ROLE, "end"}  # the last columns may be empty
    if len(columns) < width or surplus_roles:
        raise InputError(
            f"--header names {count(len(columns), 'column')}, but the table has {width}; write - for a column to ignore"
        )
    table_columns = list(file_columns)
    if file_columns:
        table_columns += [column._replace(cells=[""] * len(file_columns[0].cells)) for column in columns[width:]]
    return list(map(_with_given_role, table_columns, columns))


def _with_given_role(column: InputColumn, given: InputColumn) -> InputColumn:
    if given.unit:
        unit = given.unit
    elif PERCENT_PATTERN.search(given.heading):
        unit = "%"
    else:
        unit = _unit_from_heading(given.role, column.heading)
    return column._replace(role=given.role, unit=unit)


def _unit_from_heading(role: str, heading: str) -> str:
    """Return the unit in the heading of a column to which the user has given a role."""
    _, unit = split_name_and_unit(heading)
    if role in LINK_ROLES and unit.lower() == "min":  # rtt_min is a minimum
        return ""
    return _time_unit_in_words(role, heading) or unit


def _time_unit_in_words(role: str, heading: str) -> str:
    """Return the unit in a heading such as "duration_minutes"."""
    match = TIME_UNIT_WORD_PATTERN.search(heading)
    return match[0] if match and role in ("time", "end", "duration") else ""


def table_kind_from_header(header: str) -> str:
    """Return whether the roles in ``--header`` describe "edges", "links" or "label_counts". Edges may have rates."""
    all_roles = (*LINK_ROLES, *EDGE_ROLES, *LABEL_COUNT_ROLES)
    roles = {parse_heading(word, all_roles).role for word, _ in split_header(header)} - {IGNORED_ROLE}
    if roles and roles <= set(LABEL_COUNT_ROLES):
        return "label_counts"
    if roles <= set(LINK_ROLES) and not roles.isdisjoint(MEASUREMENT_ROLES):
        return "links"
    return "edges"


def header_has_rate_role(header: str | None) -> bool:
    """Return whether ``--header`` has a role of `RATE_ROLES`, and so may describe the file of ``--link-failures``."""
    return any(parse_heading(word, RATE_ROLES).role != IGNORED_ROLE for word, _ in split_header(header or ""))


def read_columns(table: Table, is_header: HeaderTest, *, of_numbers: bool = False) -> ColumnTable:
    r"""Split a table into its titles, its header, its data and its totals; see `find_header`.

    Examples
    --------
    >>> from topokit.text.cells import read_table
    >>> table = read_columns(read_table("My lab\nparent,child\na,b\nb,c"), lambda rows, k: False)
    >>> table.headings, table.columns[0].cells, table.notes
    (['parent', 'child'], ('a', 'b'), ['line 1 was skipped as a title'])
    """
    titles, header, rows = find_header(table, is_header, of_numbers=of_numbers)
    notes = [*table.notes, *describe_titles(titles)]
    while len(rows) > 1 and _is_totals_row(rows[-1], rows[:-1], of_numbers=of_numbers):
        notes.append(f"line {rows[-1][0]} was skipped as a total")
        rows = rows[:-1]
    header_line, headings = header or (0, [])
    if of_numbers and headings and all(len(cells) == len(headings) + 1 for _, cells in rows):
        headings = ["", *headings]  # R writes no cell above the names of the rows
    columns = fill_columns(list(map(InputColumn, headings)), rows)
    return ColumnTable(rows, columns, headings, header_line, notes)


def find_header(
    table: Table, is_header: HeaderTest, *, of_numbers: bool = False
) -> tuple[list[Row], Row | None, list[Row]]:
    """Return the titles of a table, its header if it has one, and the rows below.

    The header is the first row k with the required headings, which ``is_header(rows, k)`` tests. Without one, it is a
    row of text above the data that has a cell for each column. In a table `of_numbers`, a row of words is text. In
    other tables, whose data are words too, its words must occur nowhere else.
    """
    rows = table.rows
    if table.header_rows is not None:
        header = rows[0] if table.header_rows and rows else None
        return [], header, rows[table.header_rows :]
    num_text_rows = _count_rows_above_numbers(rows) if of_numbers else _count_rows_of_new_words(rows)
    last_candidate = num_text_rows if of_numbers else MAX_TITLE_ROWS
    for k in range(min(last_candidate + 1, len(rows))):
        if is_header(rows, k):
            return rows[:k], rows[k], rows[k + 1 :]
    width = len(rows[num_text_rows][1]) if num_text_rows < len(rows) else 0
    candidates = range(num_text_rows)
    if of_numbers and table.separator == " ":  # a title may have as many words as the header below it
        candidates = candidates[-1:]
    for k in candidates:
        size = len(rows[k][1])
        lacks_corner = of_numbers and size == width - 1 and k == num_text_rows - 1
        # Spaces split a title into any number of cells. Other separators allow empty cells at the end of a row.
        has_empty_ends = size > width and table.separator != " "
        if size > 1 and (size == width or lacks_corner or has_empty_ends):
            return rows[:k], rows[k], rows[k + 1 :]
    return rows[:num_text_rows], None, rows[num_text_rows:]


def _count_rows_of_new_words(rows: list[Row]) -> int:
    """Count the first rows that have neither a number nor a word of a later row. The last row is always data."""
    candidates = rows[:-1][: MAX_TITLE_ROWS + 1]
    for k, (_, cells) in enumerate(candidates):
        words = set(cells) - {""}
        if any(map(NUMERIC_CELL_PATTERN.fullmatch, words)):
            return k
        if not all(words.isdisjoint(later) for _, later in rows[k + 1 :]):
            return k
    return len(candidates)


def _count_rows_above_numbers(rows: list[Row]) -> int:
    """Count the rows of text above the numbers. If words prevail in all rows, the first number ends the text."""
    first_with_number = len(rows)
    for k, (_, cells) in enumerate(rows):
        if any(map(is_number_cell, cells)):
            if is_number_cell(cells[0]) or not are_mostly_words(cells[1:]):
                return k
            first_with_number = min(first_with_number, k)
    return first_with_number


def describe_titles(titles: Sequence[Row]) -> list[str]:
    """Return a note for each of the first rows that were skipped above a table."""
    return [f"line {line} was skipped as a title" for line, _ in titles[:MAX_TITLE_ROWS]]


def _is_totals_row(row: Row, others: Sequence[Row], *, of_numbers: bool) -> bool:
    """Return whether a row begins with a word such as "Total", which names no node of another row.

    In a table of pairs, a row that goes on with the name of another row's node is a pair.
    """
    line, cells = row
    name = next(filter(None, cells))
    if not names_a_total(name) or any(name in other for _, other in others):
        return False
    position = cells.index(name)
    following = cells[position + 1 :]
    if of_numbers or not following or not following[0]:
        return True
    names_a_node = any(following[0] in other[position : position + 2] for _, other in others)
    if is_number_cell(following[0]) or not names_a_node:
        raise InputError(
            f"line {line} may be a total, or a link from {name!r} to {following[0]!r}; delete it if it is a total, and "
            "otherwise move it above another row"
        )
    return False


def require_headings_for_all_cells(table: ColumnTable) -> None:
    """Refuse a row that is longer than the header, as it is if a number has a decimal comma without quotes."""
    width = len(table.headings)
    if 0 < width < len(table.columns):
        line, cells = next(row for row in table.rows if len(row[1]) > width)
        raise InputError(
            f"line {line} has {len(cells)} cells, but the header has {width}; correct it, or name the role of each "
            "column in --header"
        )


def refuse_totals_in_matrix(names: Sequence[str]) -> None:
    """Refuse a matrix whose last row and column have a heading such as "Total" or "All"."""
    if names_a_total(names[-1]) or SUMMARY_HEADING_PATTERN.fullmatch(names[-1]):
        raise InputError(f"the row and the column {names[-1]} hold totals; remove them, or rename that node")


def parse_on_off(cell: str) -> bool | None:
    """Return whether a cell such as 1, False or "down" says that a link exists, or None if it says neither."""
    number = read_number(cell)
    if number is None or number < 0:
        return ON_OFF_WORDS.get(cell.lower())
    return number != 0


def is_number_cell(cell: str) -> bool:
    """Return whether a cell is a number, which may be a percentage or have separators of thousands."""
    return read_number(cell.removesuffix("%")) is not None or bool(GROUPED_DIGITS_PATTERN.fullmatch(cell))


def are_mostly_words(cells: Sequence[str]) -> bool:
    """Return whether most cells are words."""
    words = [cell for cell in cells if cell and not is_number_cell(cell)]
    return 2 * len(words) > len(cells)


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
    if is_header_by_name(value):
        value = shlex.quote(value)
    if value.lstrip("'").startswith("-"):
        return f"--header={value}"
    return f"--header {value}"


def format_header_of(columns: Sequence[InputColumn]) -> str:
    """Write the option that gives the columns their roles: by name if the user has named any, or else by position."""
    roles = [column.role for column in columns]
    if has_sender_heading(columns):
        roles = [{"source": "sender", "target": "receiver"}.get(role, role) for role in roles]
    if not any(column.is_named for column in columns):
        return format_header_option(roles)
    entries = []
    for role, column in zip(roles, columns, strict=True):
        # The user's word may also give a unit or a direction.
        keeps_role = role != IGNORED_ROLE and parse_heading(column.named_as, [column.role]).role == column.role
        entries.append(f"{column.named_as if keeps_role else role}={column.heading}")
    return format_header_option(entries)


def offer_header_names(headings: Sequence[str], roles: Sequence[str]) -> str:
    """Return advice on naming the columns that have the `roles`. Which columns these are is left to the user.

    Examples
    --------
    >>> offer_header_names(["x", "y", "z"], ["source", "target"])
    "name the columns, as in --header source=HEADING,target=HEADING, where each HEADING is one of 'x', 'y' and 'z'"
    """
    option = format_header_option([f"{role}=HEADING" for role in roles])
    choices = join_with_and([repr(heading[:40]) for heading in headings if heading], most=8)
    return f"name the columns, as in {option}, where each HEADING is one of {choices}"


def format_header_with_role(columns: Sequence[InputColumn], column: InputColumn, role: str) -> str:
    """Write the option that gives one of the columns another role, and keeps the roles of the others.

    Examples
    --------
    >>> columns = assign_roles_by_heading(["from", "to", "km", "alive"], EDGE_ROLES)
    >>> format_header_with_role(columns, columns[3], "connected")
    '--header source,target,-,connected'
    """
    return format_header_of([each._replace(role=role) if each is column else each for each in columns])


def has_sender_heading(columns: Sequence[InputColumn]) -> bool:
    """Return whether the source is called the sender, which makes the links one-way."""
    return any(column.role == "source" and "sender" in column.heading.lower() for column in columns)
