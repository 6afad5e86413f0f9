"""The control for added links: the manual against the stored runs."""

import pytest
from reproduce_added_links import PAGE, RESULTS, Results, table
from results_page import documented

pytestmark = pytest.mark.integration


def test_the_manual_shows_the_stored_runs():
    stored = Results(RESULTS, perform=lambda *run: pytest.fail(f"this run is not stored: {run}"))
    assert documented({"added links": table(stored)}, PAGE) == {PAGE: PAGE.read_text()}
