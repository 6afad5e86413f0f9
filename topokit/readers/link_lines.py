"""Split lines such as ``a -> b`` into the cells of a table: the two nodes, the sign between them, and any weight."""

from __future__ import annotations

import re
from collections.abc import Sequence

from topokit.errors import GraphError
from topokit.text.cells import Row, Table
from topokit.text.columns import IGNORED_ROLE, MAX_TITLE_ROWS, format_header_option, is_number_cell
from topokit.text.pairs import BACKWARD_SIGNS, LINK_SIGNS, TWO_WAY_SIGNS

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
        words = dict(table.rows)
        rows = [(line, _split_at_spaces(cells, words[line])) for line, cells in rows]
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


def _split_at_spaces(link: list[str], words: list[str]) -> list[str]:
    """Split what follows the sign. If the sign is one of the line's `words`, names in quotes stay whole."""
    source, sign, rest = link
    return words if words[:2] == [source, sign] else [source, sign, *rest.split(" ")]


def join_words_of_targets(rows: list[Row], num_columns: int) -> list[Row]:
    """Decide where the targets end in lines with a sign that were split at spaces.

    A target ends at a colon, as in "a -> b: 2". Otherwise it is one word if it is a number, or if such a word is a
    source elsewhere. In other files, such as a star of lines "hub - Room 1", only a header can tell. It has
    `num_columns`, which is 0 if there is none.

    Examples
    --------
    >>> join_words_of_targets([(1, ["hub", "-", "Room", "1:", "0.5"])], num_columns=0)
    [(1, ['hub', '-', 'Room 1', '0.5'])]
    >>> join_words_of_targets([(1, ["hub", "-", "Room", "1"])], num_columns=3)
    [(1, ['hub', '-', 'Room 1'])]
    """
    links = {line: cells for line, cells in rows if len(cells) > 2 and cells[1] in LINK_SIGNS}
    long_links = {line: cells for line, cells in links.items() if len(cells) > 3}
    sizes = {line: _count_words_up_to_colon(cells[2:]) for line, cells in long_links.items()}
    unclear = {line: cells for line, cells in long_links.items() if not sizes[line]}
    first_words = {cells[2] for cells in unclear.values()}
    sources = {cells[0] for cells in links.values()}
    if first_words.isdisjoint(sources) and not all(map(is_number_cell, first_words)):
        if not num_columns:
            raise _unclear_targets_error(unclear)
        num_later_columns = max(num_columns - 3, 0)
        sizes |= {line: len(cells) - 2 - num_later_columns for line, cells in unclear.items()}
    return [(line, _join_target(cells, sizes.get(line, 0))) for line, cells in rows]


def _count_words_up_to_colon(words: Sequence[str]) -> int:
    """Count the words of a name that ends in a colon and is followed by more. Return 0 if there is no such name."""
    return next((size for size, word in enumerate(words[:-1], 1) if word.endswith(":")), 0)


def _join_target(cells: list[str], num_words: int) -> list[str]:
    if num_words < 1:
        return cells
    end = 2 + num_words
    return [*cells[:2], " ".join(cells[2:end]).removesuffix(":").rstrip(), *cells[end:]]


def _unclear_targets_error(links: dict[int, list[str]]) -> GraphError:
    line, (_, sign, *words) = next(iter(links.items()))
    roles = ["source", IGNORED_ROLE, "target"]
    if sign in BACKWARD_SIGNS:
        roles.reverse()
    one_way = sign not in TWO_WAY_SIGNS
    otherwise = "otherwise write one line for each link, with nothing after its nodes"
    has_distinct_pairs = len({tuple(cells[:-1]) for cells in links.values()}) == len(links)
    if has_distinct_pairs and all(is_number_cell(cells[-1]) for cells in links.values()):
        otherwise = f"if {words[-1]} is a weight, pass {format_header_option([*roles, 'weight'], one_way)}"
    return GraphError(
        f"line {line}: {' '.join(words)[:40]!r} may be one name; if so, pass {format_header_option(roles, one_way)} "
        f"(or put such names in quotes), and {otherwise}"
    )


def has_signs_between_nodes(rows: Sequence[Row]) -> bool:
    """Return whether the rows below any titles have a sign in their second cell."""
    num_titles = min(MAX_TITLE_ROWS, len(rows) // 2)
    return bool(rows) and all(len(cells) > 2 and cells[1] in LINK_SIGNS for _, cells in rows[num_titles:])
