"""Split the text of a table into rows and cells."""

from __future__ import annotations

import csv
import re
from collections.abc import Sequence
from typing import NamedTuple, TypeAlias

from topokit.errors import InputError

SEPARATORS = "\t;|,"  # the comma is last, because cells such as 0,5 contain it
SEPARATOR_SAMPLE_LINES = 5000  # the lines that decide on the separator
QUOTED_CELL_PATTERN = re.compile(r'"[^"\n]*"')
ATTRIBUTE_DICT_PATTERN = re.compile(r"\{[^{}\n]*\}")  # attributes of an edge, as networkx writes them
TUPLE_REGEX = r'\((?=[^)\n]*,)(?:[^()"\n]|\([^()"\n]*\))*\)'  # such as (0, 1) or ((0, 1), 2)
# An edge of a grid, after any time.
TUPLE_EDGE_PATTERN = re.compile(rf"(?m)^ *(?:[0-9.]+[,;|\s] *)?{TUPLE_REGEX}[,;|\t ]+{TUPLE_REGEX}")
TUPLE_CELL_PATTERN = re.compile(
    rf"{ATTRIBUTE_DICT_PATTERN.pattern}|{QUOTED_CELL_PATTERN.pattern}|({TUPLE_REGEX})(?: +(?=[,;|\t]))?"
)
ESCAPED_FORMULA_PATTERN = re.compile(r"""(?<![^,;\t])"'(?=\s*[-+=@](?:[^"]|""))""")  # the start of the cell "'=1+1"
TRAILING_COMMENT_PATTERN = re.compile(r"\s+#\s.*$")
MARKDOWN_RULE_PATTERN = re.compile(r" *\|?(?: *:?-{3,}:? *\|)+(?: *:?-{3,}:?)? *")  # the line below a header
MARKDOWN_MARKUP_PATTERN = re.compile(rf"^{MARKDOWN_RULE_PATTERN.pattern}$|^ *\||\*\*|`")  # also borders, bold and code
# NumPy 2 writes its scalars as np.float64(0.25) and np.True_ inside tuples, lists and dictionaries.
NUMPY_SCALAR_PATTERN = re.compile(r"\bnp\.(?:(?:float|u?int)[0-9]+\(([^()\n]*)\)|str_\(('[^'\n]*')\)|(True|False)_)")
# A whole word such as 0,25 or 1,5ms.
DECIMAL_COMMA_WORD_PATTERN = re.compile(r"(?<!\S)[-+]?[0-9]+,[0-9]+(?:[eE][-+]?[0-9]+)?(?:%|[a-zA-Z/]+)?(?!\S)")
SIGN_WORD_PATTERN = re.compile(r"\W+")  # such as - or ->
SEPARATING_COMMA_PATTERN = re.compile(r",(?! )")  # in a title, a space follows the comma
R_HEADER_PATTERN = re.compile(r'"[^"\n]*"(?:[ \t]"[^"\n]*")*')
R_ROW_NUMBER_PATTERN = re.compile(r'"[0-9]+"[ \t]')

Row: TypeAlias = "tuple[int, list[str]]"  # the line number where the row begins, and the row's cells


class Table(NamedTuple):
    """A parsed text table: its rows (without trailing empty cells), its separator, and notes on skipped lines."""

    rows: list[Row]
    separator: str
    notes: list[str]
    header_rows: int | None = None  # known only for Python objects: 1 for a frame, and 0 for a list


class TableLines(NamedTuple):
    """The lines of a table without comments and markup, its separator, and notes on skipped lines."""

    lines: list[str]
    separator: str
    notes: list[str]

    def split(self) -> Table:
        """Split the lines into cells."""
        rows = split_rows(self.lines, self.separator)
        if _lacks_heading_of_row_numbers(self.lines, rows):
            line, headings = rows[0]
            rows[0] = line, ["", *headings]
        return Table(rows, self.separator, self.notes)


def read_table(text: str) -> Table:
    r"""Read a table. Its separator is the tab, semicolon, ``|`` or comma that most lines have, or else a space.

    Empty rows and comments are skipped. A comment is a line that begins with ``#``, or the text after a ``#`` that is
    surrounded by spaces. The nodes of a grid, such as ``(0, 1)``, stay whole, and Markdown loses its borders. A quoted
    cell loses the apostrophe that keeps a spreadsheet from running it as a formula. ``np.float64(0.25)`` is 0.25.

    Examples
    --------
    >>> read_table("# hosts\na;b;;\n;;;\n\"c;d\";e").rows
    [(2, ['a', 'b']), (4, ['c;d', 'e'])]
    >>> read_table("(0, 1) (0, 2)").rows
    [(1, ['(0, 1)', '(0, 2)'])]
    >>> read_table("a b 0,25").rows
    [(1, ['a', 'b', '0,25'])]
    """
    return clean_table_lines(text).split()


def clean_table_lines(text: str) -> TableLines:
    """Do the first half of `read_table`."""
    text = unwrap_numpy_scalars(text)
    if "(" in text and TUPLE_EDGE_PATTERN.search(text):
        text = TUPLE_CELL_PATTERN.sub(_quote_tuple, text)
    lines = text.split("\n")
    has_comments = "#" in text or "```" in text
    content = list(map(_strip_comment, lines) if has_comments else lines)
    if "---" in text and any(map(MARKDOWN_RULE_PATTERN.fullmatch, content)):  # as cloud providers publish their tables
        content = [MARKDOWN_MARKUP_PATTERN.sub("", line) for line in content]
    separator = _choose_separator(content[:SEPARATOR_SAMPLE_LINES])
    if content[0].lower() == f"sep={separator}":  # Excel declares the separator in a first line such as "sep=;"
        content[0] = ""
    if "\"'" in text:
        content = [ESCAPED_FORMULA_PATTERN.sub('"', line) for line in content]
    notes = _notes_on_comments(lines, separator) if has_comments else []
    return TableLines(content, separator, notes)


def unwrap_numpy_scalars(text: str) -> str:
    """Replace what NumPy prints for a scalar by the plain value.

    Examples
    --------
    >>> unwrap_numpy_scalars("0 1 {'weight': np.float64(0.25), 'connected': np.True_}")
    "0 1 {'weight': 0.25, 'connected': True}"
    """
    return NUMPY_SCALAR_PATTERN.sub(r"\1\2\3", text) if "np." in text else text


def _lacks_heading_of_row_numbers(lines: list[str], rows: list[Row]) -> bool:
    """Return whether R's ``write.table`` wrote the rows. It quotes their numbers, and writes no cell above them."""
    if len(rows) < 2:
        return False
    (header_line, headings), *below = rows
    if not R_HEADER_PATTERN.fullmatch(lines[header_line - 1]):
        return False
    return all(len(cells) == len(headings) + 1 and R_ROW_NUMBER_PATTERN.match(lines[line - 1]) for line, cells in below)


def _quote_tuple(match: re.Match[str]) -> str:
    """Put a tuple in quotes, and leave attributes and quoted cells as they are."""
    return f'"{match[1]}"' if match[1] else match[0]


def _strip_comment(line: str) -> str:
    if line.lstrip().startswith(("#", "```")):  # Markdown puts fences around a table
        return ""
    if '"' in line or "#" not in line:
        return line
    return TRAILING_COMMENT_PATTERN.sub("", line)


def _choose_separator(lines: list[str]) -> str:
    unquoted = QUOTED_CELL_PATTERN.sub("x", ATTRIBUTE_DICT_PATTERN.sub("x", "\n".join(lines)))
    filled = [line.strip() for line in unquoted.split("\n") if line.strip()]
    num_lines = {separator: sum(separator in line for line in filled) for separator in SEPARATORS}
    if num_lines[","] and _has_only_decimal_commas(filled):
        num_lines[","] = 0
    separator = max(SEPARATORS, key=num_lines.__getitem__)
    is_in_last_line = bool(filled) and separator in filled[-1]
    if 2 * num_lines[separator] < len(filled) and not is_in_last_line:  # it is only in a title
        return " "
    return separator


def _has_only_decimal_commas(lines: list[str]) -> bool:
    """Return whether the commas belong to numbers between spaces, as in "a b 0,25", or else to a title."""
    if any(SEPARATING_COMMA_PATTERN.search(DECIMAL_COMMA_WORD_PATTERN.sub("x", line)) for line in lines):
        return False
    rows = [line.split() for line in lines if DECIMAL_COMMA_WORD_PATTERN.search(line)]
    if all(len(row) == 3 and SIGN_WORD_PATTERN.fullmatch(row[1]) for row in rows):
        return False  # as in "A - 1,2", where 1,2 stands in the place of a node
    is_small_matrix = len(rows) == 2 and all(len(row) == 2 and row[0][0].isdigit() for row in rows)
    # Two words may be two cells between commas, as in "Room 1,2".
    return is_small_matrix or min(map(len, rows)) > 2


def split_rows(lines: list[str], separator: str) -> list[Row]:
    """Split the lines into cells. Empty rows, and the empty cells at the end of a row, are dropped."""
    reader = csv.reader((line + "\n" for line in lines), delimiter=separator, skipinitialspace=True, strict=True)
    rows = []
    begin = 1  # the line on which the next row begins; a quoted cell may span lines
    try:
        for row in reader:
            cells = list(map(str.strip, row))
            while cells and not cells[-1]:
                cells.pop()
            if cells:
                rows.append((begin, cells))
            begin = reader.line_num + 1
    except csv.Error as error:
        raise InputError(f"line {begin}: the file is not CSV: {error}") from None
    return rows


def _notes_on_comments(lines: list[str], separator: str) -> list[str]:
    """Return notes on the first comments that could be rows whose first cell begins with ``#``."""
    comments = [k for k, line in enumerate(lines) if line.lstrip().startswith("#")]
    possible_rows = [k for k in comments if separator in lines[k].strip() and not lines[k].lstrip().startswith("# ")]
    return [
        (
            f"line {k + 1} begins with # and was skipped as a comment: {lines[k].strip()[:60]!r}; if it begins with a "
            "name, put the name in quotes"
        )
        for k in possible_rows[:3]
    ]


def match_rows_to_column_names(rows: Sequence[Row], first: int = 0) -> list[Row]:
    r"""Detect a matrix with row and column names whose header is ``rows[first]``, and return its data rows.

    Return an empty list if there is no such matrix.

    The rows are sorted in the order of the column names.

    Examples
    --------
    >>> match_rows_to_column_names(read_table("ms,a,b\nb,7,0\nA,0,7").rows)
    [(3, ['a', '0', '7']), (2, ['b', '7', '0'])]
    """
    corner, *names = rows[first][1]
    below = rows[first + 1 : first + 1 + len(names)]
    rows_by_name = {cells[0].casefold(): (line, cells) for line, cells in below}
    if sorted(rows_by_name) != sorted(map(str.casefold, names)):
        return []
    min_names = 2 if corner else 1  # "a,b" above "b,c" is a list of edges
    if len(names) < min_names or corner[:1].isdigit():
        return []
    ordered_rows = []
    for name in names:
        line, cells = rows_by_name[name.casefold()]
        ordered_rows.append((line, [name, *cells[1:]]))
    return ordered_rows
