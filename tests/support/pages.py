"""Read the tables that a page marks with ``<!-- name -->`` and ``<!-- /name -->``, whatever the text around them."""

from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"


def marked_rows(page, name):
    """Return the cells of each row of a marked table in docs/, without its heading."""
    text = (DOCS / page).read_text(encoding="utf-8")
    _, start, rest = text.partition(f"<!-- {name} -->\n")
    table, end, _ = rest.partition(f"<!-- /{name} -->")
    assert start, f"{page} has no marker <!-- {name} -->"
    assert end, f"{page} has no marker <!-- /{name} -->"
    _heading, _rule, *rows = table.splitlines()
    assert rows, f"the table {name} of {page} is empty"
    return [row.strip("| ").split(" | ") for row in rows]
