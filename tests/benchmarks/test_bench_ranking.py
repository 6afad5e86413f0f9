"""The manual's table of exact means shows the stored rounds."""

import pytest
from bench_ranking import PAGE, ratio_tables
from results_page import documented

pytestmark = pytest.mark.integration


def test_the_manual_has_the_stored_ratios():
    assert documented(ratio_tables(), PAGE) == {PAGE: PAGE.read_text()}
