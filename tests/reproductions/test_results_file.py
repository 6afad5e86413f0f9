"""The store of finished runs, and the numbers that are written into pages."""

from math import log2

import pytest
from results_file import ResultsFile, tune_rate
from results_page import documented
from training_runs import Table

pytestmark = pytest.mark.integration


def test_a_stored_run_is_not_computed_again(tmp_path):
    path = tmp_path / "new" / "runs.jsonl"
    record = ResultsFile(path).find_or_compute("run", ("ring", 8), lambda: {"loss": 0.5})
    assert record == {"run": ["ring", 8], "loss": 0.5}
    assert ResultsFile(path).find_or_compute("run", ("ring", 8), pytest.fail) == record


def test_a_run_after_an_interrupted_line_is_kept(tmp_path):
    path = tmp_path / "runs.jsonl"
    path.write_text('{"run": 1}\n{"run": 2, "lo')
    ResultsFile(path).append({"run": 3})
    assert ResultsFile(path).records == [{"run": 1}, {"run": 3}]


@pytest.mark.parametrize("start", [1 / 64, 0.25, 8])
def test_the_rate_is_tuned_from_either_side(start):
    assert tune_rate(lambda lr: abs(log2(lr / 0.25)), start) == 0.25


def test_tables_and_numbers_replace_only_what_is_marked(tmp_path):
    page = tmp_path / "page.md"
    page.write_text("By <!--gain-->1<!--/gain--> %.\n<!-- losses -->\nold\n<!-- /losses -->\nEnd.\n")
    written = documented({"gain": "25", "losses": Table(["a"], [["b"]])}, page)
    assert written == {
        page: "By <!--gain-->25<!--/gain--> %.\n<!-- losses -->\n| a |\n| --- |\n| b |\n<!-- /losses -->\nEnd.\n"
    }
    with pytest.raises(ValueError, match="no marker <!--loss-->"):
        documented({"loss": "3"}, page)
