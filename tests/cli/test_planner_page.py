"""The table of docs/planner.md recommends what the planner recommends."""

import re
from pathlib import Path

import pytest

from support.cases.grids import fast_only

pytestmark = pytest.mark.integration

PAGE = (Path(__file__).parents[2] / "docs" / "planner.md").read_text()
SECTION = PAGE.partition("## Which method to choose")[2].partition("\n## ")[0].partition("these cases:")[2]
ROWS = [line.strip("| ").split(" | ") for line in SECTION.splitlines() if line.startswith("| ")][2:]


def test_the_table_is_found():
    assert len(ROWS) >= 5


@pytest.mark.parametrize("row", fast_only(ROWS, *ROWS[:2]), ids=lambda row: row[0][:40])
def test_the_planner_prints_the_recommendation_for_the_example(run, row):
    *_, code, example = row
    said = run("plan", "--step-time", "1s", *example.strip("`").split()).stdout
    expected = re.findall("`(.+?)`", code)
    assert expected
    assert [part for part in expected if part not in said] == []
