"""The benchmark of optimal weights judges matrices itself, ends what takes too long, and says what is missing."""

import networkx as nx
import numpy as np
import pytest
from bench_weights import METHODS, bench, build, judge

pytestmark = pytest.mark.integration


def test_matrices_are_judged_by_their_entries():
    graph = nx.cycle_graph(4)
    W = np.array([[1, 1, 0, 1], [1, 1, 1, 0], [0, 1, 1, 1], [1, 0, 1, 1]]) / 3
    assert judge(graph, "fmmc", W) == pytest.approx((1 / 3, 0), abs=1e-12)
    for entries in ([(0, 1)], [(0, 2), (2, 0)], [(0, 0)]):  # asymmetric, off the edges, sums off 1
        spoiled = W.copy()
        spoiled[tuple(zip(*entries, strict=True))] += 1e-3
        assert judge(graph, "fdla", spoiled)[1] == pytest.approx(1e-3)
    negative = W - 0.5 * (np.eye(4)[[1, 0, 3, 2]] - np.eye(4))
    assert judge(graph, "fmmc", negative)[1] == pytest.approx(1 / 6)
    assert judge(graph, "fdla", negative)[1] < 1e-12


def test_methods_agree():
    pytest.importorskip("cvxpy")
    graph = build("grid-2")  # a ring of four
    for method in ("topokit", "sdp", "cvxpy + CLARABEL"):
        slem, broken = judge(graph, "fmmc", METHODS[method](graph, "fmmc", 10.0)[0])
        assert (slem, broken) == pytest.approx((1 / 3, 0), abs=1e-3)


def test_what_is_missing_is_said(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.modules['mixingmatrix'] = None")  # even if installed
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    row = next(bench(["karate"], ["mixingmatrix"]))
    assert row["remark"].startswith("ModuleNotFoundError: import of mixingmatrix")
    assert "slem" not in row
    assert set(METHODS) == {"topokit", "sdp", "cvxpy + CLARABEL", "cvxpy + SCS", "mixingmatrix"}
