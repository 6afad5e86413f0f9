"""Fit text, commands and tables to the width of a terminal. rich is imported on demand, to keep start-up fast."""

from __future__ import annotations

import os
import re
import shutil
import textwrap
from collections.abc import Iterator, Sequence
from itertools import product
from typing import Any, TextIO

from topokit.system import shell
from topokit.text.tables import format_for_display, is_number

COLUMN_GAP = 2  # spaces between two columns
MAX_UNWRAPPED_CELL_WIDTH = 26  # cells up to this length stay on one line
WORD_PATTERN = re.compile(r"\s*(?:`[^`]*`|(?<=: )topokit .*|\S)+")  # a quoted or advised command counts as one word
COMMAND_PATTERN = re.compile(r" +(?:\w+=\S+ )*(?:topokit|torchrun|python) |topokit [a-z-]+ -")
# A comment, or code up to a comma outside strings.
CODE_PIECE_PATTERN = re.compile(r'#.*|(?:"(?:\\.|[^"\\])*"|[^,#"])+(?:, )?')
SHELL_WORD_PATTERN = re.compile(r"""\s*(?:-[\w-]+ (?!-))?(?:'[^']*'|"[^"]*"|\S)+""")  # an option stays with its value


def terminal_width() -> int:
    """Return the number of columns of the terminal, or the value of ``COLUMNS``."""
    return shutil.get_terminal_size().columns


def wrap_text(text: str, columns: int) -> str:
    r"""Wrap text so that its commands and code can still be copied.

    A command continues after a backslash, or a caret on Windows. Other indented lines are code, and stay as they are.

    Examples
    --------
    >>> print(wrap_text("first run `topokit list weights`\n  topokit design ring --nodes 8", 26))
    first run
    `topokit list weights`
      topokit design ring \
        --nodes 8
    """
    lines = []
    for line in text.split("\n"):
        if len(line) <= columns:
            lines.append(line)
        elif COMMAND_PATTERN.match(line):
            command_lines = _fill_lines(SHELL_WORD_PATTERN.findall(line), columns - 2, indent="    ")
            lines.append(shell.continue_lines(command_lines))
        elif line.startswith(" "):
            lines.append(line)
        else:
            lines += _fill_lines(WORD_PATTERN.findall(line), columns)
    return "\n".join(lines)


def _fill_lines(words: Sequence[str], columns: int, indent: str = "") -> list[str]:
    lines = list(words[:1])
    for word in words[1:]:
        if len(lines[-1] + word) <= columns:
            lines[-1] += word
        else:
            lines.append(indent + word.lstrip())
    return lines


def bold(text: str, stream: TextIO) -> str:
    """Return wrapped text, in bold if the stream can show that."""
    from rich.text import Text

    return _render_with_rich(Text(wrap_text(text, terminal_width()), style="bold"), stream)


def format_terminal_table(
    headings: Sequence[str], rows: Sequence[Sequence[object]], stream: TextIO, keys: int = 1
) -> str:
    """Format a table for the terminal, without cutting anything off.

    Headings and long cells wrap. Columns that still do not fit continue in another table, which repeats the first
    `keys` columns, as far as they fit. A table whose headings are all empty has no header.
    """
    from rich.cells import cell_len
    from rich.table import Table
    from rich.text import Text

    cells = [[format_for_display(row[i]) for row in rows] for i in range(len(headings))]
    max_widths = [max(map(cell_len, [heading, *texts])) for heading, texts in zip(headings, cells, strict=True)]
    min_widths = _min_column_widths(headings, cells, keys)
    while keys > 1 and not _columns_fit_beside_keys(min_widths, keys):
        keys -= 1
    tables = []
    for block in _split_columns_to_fit(min_widths, keys):
        table = Table(box=None, padding=0, show_header=any(headings))
        for i, size in _distribute_width(block, min_widths, max_widths).items():
            if table.columns:
                table.add_column(width=COLUMN_GAP)  # versions of rich differ in how they count padding at the edges
            numeric = all(row[i] is None or is_number(row[i]) for row in rows)
            table.add_column(Text(headings[i]), width=size, justify="right" if numeric else "left", overflow="fold")
        for texts in zip(*(cells[i] for i in block), strict=True):
            spaced = [cell for text in texts for cell in ("", text)][1:]
            table.add_row(*map(Text, spaced))  # rich would read brackets in a plain string as markup
        tables.append(_render_with_rich(table, stream))
    return "\n\n".join(tables)


def _min_column_widths(headings: Sequence[str], cells: Sequence[Sequence[str]], keys: int) -> list[int]:
    """Return the least width of each column. Short cells wrap, and then long words break, only if they must."""
    for max_width, unwrapped_width in product(
        (terminal_width(), terminal_width() // 2 - 1), (MAX_UNWRAPPED_CELL_WIDTH, 0)
    ):
        min_widths = [
            min(_min_column_width(*column, unwrapped_width), max_width) for column in zip(headings, cells, strict=True)
        ]
        required_keys = keys if unwrapped_width else 1  # once short cells wrap, one key column is enough
        if _columns_fit_beside_keys(min_widths, required_keys):
            break
    return min_widths


def _min_column_width(heading: str, cells: Sequence[str], short: int) -> int:
    """Return the width at which a column breaks no word and no `short` cell."""
    from rich.cells import cell_len

    words = [cell_len(word) for text in (heading, *cells) for word in text.split()]
    return max([1, *words, *(min(cell_len(cell), short) for cell in cells)])


def _columns_fit_beside_keys(min_widths: Sequence[int], keys: int) -> bool:
    """Return whether each column fits beside the first `keys` columns."""
    return all(_spare_width([*range(min(keys, i)), i], min_widths) >= 0 for i in range(len(min_widths)))


def _spare_width(block: Sequence[int], min_widths: Sequence[int]) -> int:
    return terminal_width() + COLUMN_GAP - sum(min_widths[i] + COLUMN_GAP for i in block)


def _split_columns_to_fit(min_widths: Sequence[int], keys: int) -> Iterator[list[int]]:
    """Split the indices of the columns into groups that fit side by side."""
    block = list(range(keys))
    for i in range(keys, len(min_widths)):
        if len(block) > keys and _spare_width([*block, i], min_widths) < 0:
            yield block
            block = block[:keys]
        block.append(i)
    yield block


def _distribute_width(block: Sequence[int], min_widths: Sequence[int], max_widths: Sequence[int]) -> dict[int, int]:
    """Share the spare width evenly among the columns that would wrap."""
    widths = {i: min_widths[i] for i in block}
    spare = max(0, _spare_width(block, min_widths))
    for position, i in enumerate(sorted(block, key=lambda i: max_widths[i] - min_widths[i])):
        extra = min(max_widths[i] - min_widths[i], spare // (len(block) - position))
        widths[i] += extra
        spare -= extra
    return widths


def _render_with_rich(renderable: Any, stream: TextIO) -> str:
    from rich.console import Console

    # rich ignores the width of a dumb terminal, so that one is treated as a file.
    is_dumb = os.environ.get("TERM", "").lower() in ("dumb", "unknown")
    console = Console(file=stream, width=terminal_width(), force_terminal=not is_dumb)
    with console.capture() as captured:
        console.print(renderable)
    return "\n".join(line.rstrip() for line in captured.get().splitlines())


def wrap_python_line(line: str, columns: int) -> str:
    """Break a long line of Python between its arguments, and move its comment above it."""
    if len(line) <= columns:
        return line
    indent = " " * (len(line) - len(line.lstrip()))
    pieces = CODE_PIECE_PATTERN.findall(line.lstrip())
    comment = ""
    if pieces[-1].startswith("#"):
        comment = pieces.pop()[2:]
    lines = textwrap.wrap(comment, columns, initial_indent=f"{indent}# ", subsequent_indent=f"{indent}# ")
    code = [indent + piece for piece in pieces[:1]]
    for piece in pieces[1:]:
        if len((code[-1] + piece).rstrip()) > columns and "(" in code[0]:
            code.append(f"{indent}    ")
        code[-1] += piece
    return "\n".join(map(str.rstrip, lines + code))
