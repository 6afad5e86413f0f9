"""Results keep the members that a release gave them, and pickles of public functions keep loading."""

import pickle
import sys

import pytest

import topokit


def test_results_keep_the_members_of_0_11_0(tmp_path):
    file = tmp_path / "trace.csv"
    file.write_text("time,source,target\n0,a,b\n60,b,c\n120,c,a\n")
    trace = topokit.analyze(file, round_length="1min").trace
    failures = topokit.analyze("ring", 4, link_failures=0.1).failures
    with pytest.deprecated_call() as caught:
        values = [failures.pace(), trace.verdict(), trace.needing(6).passes, topokit.design("ring", 3).names.spellings]
    assert values == [failures.describe_convergence(), trace.time_to_agree_text(), 2, [["0", "1", "2"]]]
    assert [warning.filename for warning in caught] == [__file__] * 4


@pytest.mark.parametrize(
    "name", ["beta", "fiedler_value", "prove_exact_averaging", "simulate_consensus", "slem", "worst_case_rounds"]
)
def test_a_function_that_0_11_0_pickled_loads(name, monkeypatch):
    monkeypatch.delitem(sys.modules, "topokit.analysis.shortcuts", raising=False)
    with pytest.deprecated_call():
        assert pickle.loads(f"ctopokit.analysis.shortcuts\n{name}\np0\n.".encode()) is getattr(topokit, name)


def test_a_lazy_report_takes_further_attributes():
    with pytest.deprecated_call(match="experiment="):
        report = topokit.Report.of(topokit.design("ring", 4).rule, name="mine", experiment=7)
    assert (report.name, report.experiment, report.spectral_gap) == ("mine", 7, pytest.approx(2 / 3))
