"""Split lines such as ``a -> b`` into the cells of a table: the two nodes, the sign between them, and any weight."""

from __future__ import annotations

import re
from collections.abc import Sequence

from topokit.text.cells import Row, Table
from topokit.text.columns import MAX_TITLE_ROWS, is_number_cell
from topokit.text.pairs import LINK_SIGNS

# A hyphen belongs to a name, unless it has spaces around it.
SIGN_REGEX = "|".join([*map(re.escape, sorted(LINK_SIGNS - {"-"}, key=len, reverse=True)), "(?<= )-(?= )"])
LINK_PATTERN = re.compile(rf"(.{{1,200}}?)({SIGN_REGEX})(.+)")


def split_link_lines(table: Table) -> Table:
    r"""Split the rows of a table if all of them, below any titles, are links with a sign.

    Examples
    --------
    >>> from topokit.text.cells import read_table
    >>> split_link_lines(read_table("New York->Oslo\nOslo->Lima")).rows
    [(1, ['New York', '->', 'Oslo']), (2, ['Oslo', '->', 'Lima'])]
    """
    rows: list[Row] = []
    for k, (line, cells) in enumerate(table.rows):
        first, *others = [" ".join(cells)] if table.separator == " " else cells
        match = LINK_PATTERN.fullmatch(first)
        if match is not None and all(map(is_number_cell, others)):
            rows.append((line, [*map(str.strip, match.groups()), *others]))
        elif rows or k >= MAX_TITLE_ROWS:
            return table
    titles = table.rows[: len(table.rows) - len(rows)]
    if len(rows) <= len(titles) or not _are_links(rows, table):
        return table
    if table.separator == " " and not any(" " in cells[0] for _, cells in rows):
        rows = [(line, [source, sign, *_split_after_target(rest)]) for line, (source, sign, rest) in rows]
    return table._replace(rows=titles + rows)


def _are_links(rows: Sequence[Row], table: Table) -> bool:
    """Return whether the signs separate nodes. In rows such as "xn--a xn--b" or "Lab - A,3", they belong to names."""
    sources = {cells[0] for _, cells in rows}
    targets = {cells[2] for _, cells in rows}
    if any(LINK_PATTERN.fullmatch(target) for target in targets):
        return False
    if table.separator == " " and any(" " in source for source in sources):  # in "0 a -> b", the 0 may be a time
        return not sources.isdisjoint(targets)
    _, last_cells = table.rows[-1]
    has_own_cell = len(last_cells) == 1 or not LINK_SIGNS.isdisjoint(last_cells)
    has_arrows = all(">" in cells[1] for _, cells in rows)
    return has_own_cell or has_arrows or not sources.isdisjoint(targets)


def _split_after_target(text: str) -> list[str]:
    """Split what follows the sign, as in "b 0.5" or "b: 0.5". It is called only if no source has a space."""
    target, *others = text.split(" ")
    return [target.removesuffix(":") if others else target, *others]


def has_signs_between_nodes(rows: Sequence[Row]) -> bool:
    """Return whether the rows below any titles have a sign in their second cell."""
    num_titles = min(MAX_TITLE_ROWS, len(rows) // 2)
    return bool(rows) and all(len(cells) > 2 and cells[1] in LINK_SIGNS for _, cells in rows[num_titles:])
