"""Read text files and tables in common encodings and formats, and write files atomically."""

from __future__ import annotations

import csv
import json
import os
import re
import stat
import time
import unicodedata
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from fractions import Fraction
from itertools import pairwise, takewhile
from math import isfinite
from pathlib import Path
from secrets import token_hex
from typing import Any, BinaryIO, NamedTuple, TypeAlias

from topokit.errors import InputError

ATTRIBUTE_DICT_PATTERN = re.compile(r"\{[^{}\n]*\}")  # attributes of an edge, as networkx writes them
ESCAPED_FORMULA_PATTERN = re.compile(r"""(?<![^,;\t])"'(?=\s*[-+=@](?:[^"]|""))""")  # the start of the cell "'=1+1"
TRAILING_COMMENT_PATTERN = re.compile(r"\s+#\s.*$")
# Matches "0,5", but not "1,000".
DECIMAL_COMMA_PATTERN = re.compile(r"[-+]?(?![1-9][0-9]{0,2},[0-9]{3}$)[0-9]*,[0-9]+(?:[eE][-+]?[0-9]+)?")
GRID_NODE_PATTERN = re.compile(r"-?[0-9]+(?:,-?[0-9]+)+")  # the name of a node in a grid, such as 0,1
NAME_WITH_COMMAS_PATTERN = re.compile(r'[^\s,;|"]+(?:,[^\s,;|"]+)+')  # any name with commas, such as rack1,gpu0
TUPLE_REGEX = r'\((?=[^)\n]*,)(?:[^()"\n]|\([^()"\n]*\))*\)'  # such as (0, 1) or ((0, 1), 2)
# An edge of a grid, after any time.
TUPLE_EDGE_PATTERN = re.compile(rf"(?m)^ *(?:[0-9.]+[,;|\s] *)?{TUPLE_REGEX}[,;|\t ]+{TUPLE_REGEX}")
QUOTED_CELL_PATTERN = re.compile(r'"[^"\n]*"')
TUPLE_CELL_PATTERN = re.compile(
    rf"{ATTRIBUTE_DICT_PATTERN.pattern}|{QUOTED_CELL_PATTERN.pattern}|({TUPLE_REGEX})(?: +(?=[,;|\t]))?"
)
FRACTION_PATTERN = re.compile(r"[-+]?[0-9]+/[0-9]+")
MARKDOWN_RULE_PATTERN = re.compile(r" *\|?(?: *:?-{3,}:? *\|)+(?: *:?-{3,}:?)? *")  # the line below a header
MARKDOWN_MARKUP_PATTERN = re.compile(r"^ *\||\*\*|`")  # the left border of a table, bold and code
# Cells without a value, in lower case.
MISSING_VALUE_WORDS = {"n/a", "na", "#n/a", "<na>", "nan", "null", "none", "-", "--", "?"}
SEPARATOR_SAMPLE_LINES = 5000  # the lines that decide on the separator
MAX_COORDINATES = 3  # in the name of a grid's node
MOVE_RETRIES = 20 if os.name == "nt" else 0  # Windows refuses to rename a file while a reader has it or its target open

Row: TypeAlias = "tuple[int, list[str]]"  # the line number where the row begins, and the row's cells


class Table(NamedTuple):
    """A parsed text table: its rows (without trailing empty cells), its separator, and notes on skipped lines."""

    rows: list[Row]
    separator: str
    notes: list[str]
    header_rows: int | None = None  # known only for Python objects: 1 for a frame, and 0 for a list


def read_bytes(path: str | Path) -> bytes:
    """Read a whole file."""
    try:
        return Path(path).read_bytes()
    except OSError as error:
        if os.path.isdir(path):  # Windows would say that permission is denied
            raise InputError(f"cannot read {path}: it is a folder, not a file") from None
        raise InputError(f"cannot read {path}: {_describe_os_error(error)}") from None
    except ValueError as error:
        raise InputError(f"cannot read {str(path)!r}: {error}") from None


def decode_text(data: bytes) -> str:
    r"""Decode UTF-8, UTF-16 with a byte order mark, or Windows-1252 text.

    Line endings are converted to line feeds, and the text is normalised to NFC, so that equal names compare equal.

    Examples
    --------
    >>> decode_text("Zürich\r\n".encode("utf-16")), decode_text(b"Zu\xcc\x88rich"), decode_text(b"Z\xfcrich")
    ('Zürich\n', 'Zürich', 'Zürich')
    """
    encodings: tuple[str, ...]
    if data[:2] in (b"\xff\xfe", b"\xfe\xff"):  # a byte order mark
        encodings = ("utf-16",)
    elif b"\0" in data:  # binary data
        encodings = ()
    else:
        encodings = ("utf-8-sig", "cp1252")
    for encoding in encodings:
        with suppress(UnicodeDecodeError):
            text = data.decode(encoding).replace("\r\n", "\n").replace("\r", "\n")
            return unicodedata.normalize("NFC", text)
    raise InputError("the file is not text; if it is a spreadsheet, save it as CSV")


def read_json(text: str, *, finite: bool = True) -> Any:
    """Parse JSON. Reject duplicate keys and, if `finite` is True, NaN and infinity (which networkx writes)."""

    def reject_duplicate_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        members = dict(pairs)
        if len(members) < len(pairs):
            key = Counter(key for key, _ in pairs).most_common(1)[0][0]
            raise InputError(f"the key {key[:60]!r} is given twice in one object; each key may appear only once")
        return members

    def reject_non_finite(token: str) -> None:
        raise InputError(f"{token} is not a number that JSON allows; expected finite numbers")

    if not text.strip():
        raise InputError("the file is empty")
    try:
        return json.loads(
            text, object_pairs_hook=reject_duplicate_keys, parse_constant=reject_non_finite if finite else None
        )
    except InputError:
        raise
    except json.JSONDecodeError as error:
        raise InputError(f"line {error.lineno}, column {error.colno}: the file is not JSON: {error.msg}") from None
    except (RecursionError, ValueError) as error:  # nested too deeply, or a number of thousands of digits
        raise InputError(f"the file is JSON that cannot be read: {error}") from None


def parse_json(content: str | bytes) -> Any:
    """Like `json.loads`, but raise `ValueError` for deep nesting too. For topokit's own files; see `read_json`."""
    with refusing_deep_nesting():
        return json.loads(content)


@contextmanager
def refusing_deep_nesting() -> Iterator[None]:
    """Raise `InputError` if the block reads a file that is nested too deeply for a recursive parser."""
    try:
        yield
    except RecursionError:
        raise InputError("the file is nested too deeply to be read") from None


def read_number(text: str) -> Fraction | float | None:
    """Read a finite number, which may be a fraction or have a decimal comma. Return None for any other text."""
    with suppress(ValueError, ZeroDivisionError, OverflowError):
        number: Fraction | float
        if FRACTION_PATTERN.fullmatch(text):
            number = Fraction(text)
        else:
            if DECIMAL_COMMA_PATTERN.fullmatch(text):
                text = text.replace(",", ".")
            number = float(text.replace("\N{MINUS SIGN}", "-"))
        if isfinite(number):
            return number
    return None


def read_table(text: str) -> Table:
    r"""Read a table. The separator is the most frequent of comma, semicolon, tab and ``|``, or else a space.

    Empty rows and comments are skipped. A comment is a line that begins with ``#``, or the text after a ``#`` that is
    surrounded by spaces. A Markdown table is read without its borders and code fences. In two columns of names
    such as ``(0, 1)`` or ``0,1``, the names stay whole. A matrix may have both tabs and spaces between its numbers.
    A quoted cell loses the apostrophe that keeps a spreadsheet from running it as a formula.

    Examples
    --------
    >>> read_table("# hosts\na;b;;\n;;;\n\"c;d\";e").rows
    [(2, ['a', 'b']), (4, ['c;d', 'e'])]
    >>> read_table("(0, 1) (0, 2)").rows, read_table("0,1 0,2").rows
    ([(1, ['(0, 1)', '(0, 2)'])], [(1, ['0,1', '0,2'])])
    """
    if "(" in text and TUPLE_EDGE_PATTERN.search(text):
        text = TUPLE_CELL_PATTERN.sub(_quote_tuple, text)
    lines = text.split("\n")
    has_comments = "#" in text or "```" in text
    content = list(map(_strip_comment, lines) if has_comments else lines)
    is_markdown = "---" in text and any(map(MARKDOWN_RULE_PATTERN.fullmatch, content))
    if is_markdown:
        content = [
            "" if MARKDOWN_RULE_PATTERN.fullmatch(line) else MARKDOWN_MARKUP_PATTERN.sub("", line) for line in content
        ]
        separator = "|"
    else:
        separator = _detect_separator(content[:SEPARATOR_SAMPLE_LINES])
    if separator == "\t" and " " in text and _mixes_tabs_and_spaces(content[:SEPARATOR_SAMPLE_LINES]):
        content = [line.replace("\t", " ") for line in content]
        separator = " "
    if content[0].lower() == f"sep={separator}":  # Excel declares the separator in a first line such as "sep=;"
        content[0] = ""
    if "\"'" in text:
        content = [ESCAPED_FORMULA_PATTERN.sub('"', line) for line in content]
    rows = split_rows(content, separator)
    notes = _notes_on_comments(lines, separator) if has_comments else []
    return Table(rows, separator, notes)


def _quote_tuple(match: re.Match[str]) -> str:
    """Put a tuple in quotes, and leave attributes and quoted cells as they are."""
    return f'"{match[1]}"' if match[1] else match[0]


def _strip_comment(line: str) -> str:
    if line.lstrip().startswith(("#", "```")):
        return ""
    if '"' in line or "#" not in line:
        return line
    return TRAILING_COMMENT_PATTERN.sub("", line)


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


def _detect_separator(lines: list[str]) -> str:
    unquoted = QUOTED_CELL_PATTERN.sub("", ATTRIBUTE_DICT_PATTERN.sub("", "\n".join(lines)))
    nonempty = [line.strip() for line in lines if line.strip()]
    between_names = _detect_separator_between_comma_names(nonempty)
    if between_names:
        return between_names
    if 2 * sum(";" in line or "\t" in line for line in nonempty) > len(nonempty):
        unquoted = re.sub("(?<=[0-9]),(?=[0-9])", "", unquoted)  # decimal commas may outnumber the separators
    separator = max(",;\t|", key=unquoted.count)
    return separator if separator in unquoted else " "


def _mixes_tabs_and_spaces(lines: list[str]) -> bool:
    """Return whether the lines end in a square matrix, or a stack of them, that tabs alone do not split."""
    lines = [line.strip() for line in lines if line.strip()]
    width = len(lines[-1].split()) if lines else 0
    if width < 2:
        return False
    body = list(takewhile(lambda line: _is_row_of_numbers(line.split(), width), reversed(lines)))
    has_row_names = len(body) == width - 1
    if not body or not (has_row_names or len(body) % width == 0):
        return False
    rows = [[cell.split() for cell in line.split("\t") if cell.strip()] for line in body]
    do_tabs_split_rows = all(len(row) == width for row in rows)
    names = [line.split()[0] for line in reversed(body)]
    header = lines[-len(body) - 1] if len(lines) > len(body) else ""
    if header.split()[-len(names) :] == names:  # so no name has a space
        headings = [cell.strip() for cell in header.split("\t")]
        return not do_tabs_split_rows or headings[-len(names) :] != names
    return not do_tabs_split_rows and not all(map(_may_have_names_with_spaces, rows))


def _is_row_of_numbers(words: list[str], width: int) -> bool:
    """Return whether there are `width` words, of which only the first may be a name."""
    values = (word for word in words[1:] if word.lower() not in MISSING_VALUE_WORDS)
    return len(words) == width and all(read_number(word) is not None for word in values)


def _may_have_names_with_spaces(cells: list[list[str]]) -> bool:
    """Return whether the words of a row's cells begin with a name such as ``client 1``, or two such as ``0 1``."""
    if len(cells) < 2 or any(len(words) > 1 for words in cells[2:]):
        return False
    first, second = cells[:2]
    if read_number(first[0]) is None:
        return len(second) == 1
    are_integers = all(word.lstrip("-").isdecimal() for word in first + second)
    return are_integers and len(first) == len(second) <= MAX_COORDINATES


def _detect_separator_between_comma_names(lines: list[str]) -> str | None:
    """Return the separator of two columns whose names contain commas, if the lines have such columns."""
    has_header = len(lines) > 1 and "," not in lines[0]
    body = lines[1:] if has_header else lines
    if not any("," in line for line in body):
        return None
    for separator in " \t;|":
        if separator not in lines[0]:  # a header has it too
            continue
        rows = ([cell.strip() for cell in line.split(separator) if cell] for line in body)
        columns = zip(*rows, strict=False)
        if any(_are_names_with_commas(one, other) for one, other in pairwise(columns)):
            return separator
    return None


def _are_names_with_commas(one: Sequence[str], other: Sequence[str]) -> bool:
    """Tell two columns of names from the halves of rows such as ``oslo,new york,5``, which share no name."""
    cells = (*one, *other)
    if all(map(GRID_NODE_PATTERN.fullmatch, cells)) and len({cell.count(",") for cell in cells}) == 1:
        return True
    return any(map(NAME_WITH_COMMAS_PATTERN.fullmatch, set(one).intersection(other)))


def match_rows_to_column_names(rows: list[Row], first: int = 0) -> list[Row]:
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


def write_bytes(path: str | Path, data: bytes) -> None:
    """Write a file atomically; see `open_atomic_write`."""
    with open_atomic_write(path) as file:
        file.write(data)


def write_text(path: str | Path, text: str) -> None:
    """Write a text file atomically, in UTF-8 and without translating newlines; see `open_atomic_write`."""
    write_bytes(path, text.encode("utf-8"))


@contextmanager
def open_atomic_write(path: str | Path) -> Iterator[BinaryIO]:
    """Open a new file that replaces `path` when the block ends without an exception.

    The bytes are written to a temporary file in the same folder, flushed to disk, and renamed. Readers therefore see
    either the old file or the new one, even after a crash or on a full disk. Devices and pipes (``/dev/stdout``) are
    written directly, and symbolic links are followed. A file that is replaced keeps its mode.
    """
    try:
        target = Path(os.path.realpath(path))
        if target.is_dir():
            raise InputError(f"cannot write {path}: it is a folder; specify a file name")
        if target.exists() and not target.is_file():
            with target.open("wb") as device:
                yield device
            return
        temporary = target.with_name(f".{target.name[:100]}.{token_hex(6)}.tmp")
        try:
            with _create_replacement(temporary, target) as file:
                yield file
                file.flush()
                os.fsync(file.fileno())
            rename_atomically(temporary, target)
        finally:
            with suppress(OSError):
                temporary.unlink()
    except (OSError, RuntimeError) as error:
        cause = error if isinstance(error, OSError) else error.__context__
        # On a full disk, `torch.save` raises a RuntimeError whose context is the OSError.
        if not isinstance(cause, OSError):
            raise
        raise InputError(f"cannot write {path}: {_describe_os_error(cause, folder=Path(path).parent)}") from error


@contextmanager
def _create_replacement(temporary: Path, target: Path) -> Iterator[BinaryIO]:
    """Create the file `temporary`, with the mode of `target` if that exists."""
    if not target.exists():
        with temporary.open("xb") as file:
            yield file
        return
    # The file is private from the start, because whoever has opened it can still read it after its mode changes.
    with open(temporary, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        yield file
    temporary.chmod(stat.S_IMODE(target.stat().st_mode))


def rename_atomically(source: Path, target: Path) -> None:
    """Rename a file atomically, replacing `target`."""
    for _ in range(MOVE_RETRIES):
        with suppress(PermissionError):
            return os.replace(source, target)
        time.sleep(0.1)
    os.replace(source, target)


def _describe_os_error(error: OSError, folder: Path | None = None) -> str:
    if isinstance(error, FileNotFoundError):
        if folder is None:
            return "there is no such file"
        return f"the folder {folder} does not exist"
    if isinstance(error, PermissionError):
        return "permission denied"
    if isinstance(error, IsADirectoryError):
        return "it is a folder, not a file"
    if isinstance(error, NotADirectoryError):
        return "a part of the path is a file, not a folder"
    return error.strerror or str(error)
