"""The table of docs/planner.md recommends what the planner recommends."""

import re

import pytest

from support.cases.grids import fast_only
from support.pages import marked_rows

pytestmark = pytest.mark.integration

ROWS = marked_rows("planner.md", "planned-cases")


@pytest.mark.parametrize("row", fast_only(ROWS, *ROWS[:2]), ids=lambda row: row[0][:40])
def test_the_planner_prints_the_recommendation_for_the_example(run, row):
    *_, code, example = row
    said = run("plan", "--step-time", "1s", *example.strip("`").split()).stdout
    expected = re.findall("`(.+?)`", code)
    assert expected
    assert [part for part in expected if part not in said] == []
