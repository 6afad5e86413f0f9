"""Refuse a column of a links file, such as ``disk_latency_ms``, that may or may not be a measurement of the links."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from topokit.errors import InputError, join_with_and
from topokit.network.columns import COLUMNS_BY_TABLE, MISSING_MEASUREMENT_WORDS, rows_of_table
from topokit.text.cells import Row
from topokit.text.columns import (
    IGNORED_ROLE,
    MEASUREMENT_ROLES,
    InputColumn,
    fill_columns,
    format_header_of,
    possible_role,
    roles_left,
    split_name_and_unit,
)
from topokit.text.pairs import may_mean_no_link


def require_clear_measurements(
    table: str,
    columns: Sequence[InputColumn],
    rows: Sequence[Row],
    *,
    given: Collection[str],
    only_pairs: bool,
    is_first: bool,
) -> None:
    """Refuse the numbers below a heading that suggests a role, unless another column or an option supplies it.

    `rows` go from the header of the `table` to the end of the file, in which it may be the first. `given` has the
    roles that options supply. With `only_pairs`, the file only says which pairs are linked.
    """
    taken = {column.role for column in columns}
    has_measurement = not taken.isdisjoint(MEASUREMENT_ROLES)
    if table == "from":  # the options do not apply to sites
        taken.update(given)
    free_roles = roles_left(COLUMNS_BY_TABLE[table], taken)
    unnamed = [k for k, column in enumerate(columns) if not column.is_named]
    positions = [k for k in unnamed if possible_role(columns[k].heading) in free_roles]
    if not positions:
        return
    below = rows_of_table(rows, 0)
    filled = fill_columns(columns, below)
    unclear = [filled[k] for k in positions if _has_numbers(filled[k])]
    if only_pairs:  # the values do not matter then, but a failed measurement would remove a pair
        unclear = [] if has_measurement else list(filter(_has_failed_measurements, unclear))
    if not unclear:
        return
    is_only_table = table == "from" and is_first and len(below) == len(rows) - 1
    using = _advice_on_using(filled, unclear, is_only_table=is_only_table)
    ignoring = "delete it" if len(unclear) == 1 else "delete them"
    if table == "from" and has_measurement:
        lacks_bandwidth = possible_role(unclear[0].heading) == "bandwidth"
        ignoring = "pass the links' rate with --bandwidth" if lacks_bandwidth else f"{ignoring}, or pass --latency 0s"
    headings = join_with_and([repr(column.heading) for column in unclear], most=4)
    raise InputError(f"{headings} may measure something other than the network; {using}; otherwise, {ignoring}")


def _has_numbers(column: InputColumn) -> bool:
    return any(cell.removeprefix(".")[:1].isdigit() for cell in column.cells)


def _has_failed_measurements(column: InputColumn) -> bool:
    return any(cell.lower() in MISSING_MEASUREMENT_WORDS for cell in column.cells)


def _advice_on_using(columns: Sequence[InputColumn], unclear: Sequence[InputColumn], *, is_only_table: bool) -> str:
    """Say how to give each role to the first of the `unclear` columns that suggests it."""
    role_of: dict[str, str] = {}
    for column in unclear:
        role = possible_role(column.heading)
        if roles_left([role], role_of.values()):
            role_of[column.heading] = role
    uses = join_with_and([f"{heading!r} as the {role}" for heading, role in role_of.items()])
    # With --header, the file is one table, and nothing is asked again about the columns that it ignores.
    ignored = [column for column in columns if column.role == IGNORED_ROLE]
    may_hide_failures = any(may_mean_no_link(column.heading, cell) for column in ignored for cell in set(column.cells))
    plain = join_with_and([repr(_plain_heading(heading, role)) for heading, role in role_of.items()])
    advice = f"to use {uses}, write {plain} instead"  # this also works where a function takes only the file's path
    if is_only_table and not may_hide_failures:
        option = format_header_of([each._replace(role=role_of.get(each.heading, each.role)) for each in columns])
        advice += f", or pass {option}"
    return advice


def _plain_heading(heading: str, role: str) -> str:
    _, unit = split_name_and_unit(heading)
    return f"{role} [{unit}]" if unit else role
