"""The pages show the stored runs of nodes that count by their samples."""

import pytest
from reproduce_samples import MANUAL_PAGE, PAGE, RESULTS, Results, changes_of_loss, tables
from results_page import documented

pytestmark = pytest.mark.integration

STORED = Results(RESULTS, perform=lambda **run: pytest.fail(f"this run is not stored: {run}"))


def test_the_tables_show_the_stored_runs():
    assert documented(tables(STORED), PAGE) == {PAGE: PAGE.read_text()}


def test_the_manual_has_the_gains_and_the_loss():
    assert documented(changes_of_loss(STORED), MANUAL_PAGE) == {MANUAL_PAGE: MANUAL_PAGE.read_text()}
