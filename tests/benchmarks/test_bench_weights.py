"""The benchmark of optimal weights judges matrices itself, ends what takes too long, and says what is missing."""

import dsdp_peer
import networkx as nx
import numpy as np
import pytest
from bench_weights import METHODS, bench, build, judge, main, steady_distance

import topokit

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


def test_the_distance_is_that_of_topokit():
    W = topokit.design("grid", 12).round(0).to_dense()
    assert steady_distance(W) == pytest.approx(topokit.steady_distance(W), rel=1e-3)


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


def _sdpa_slack(text, variables):
    """Read the SDPA format, and give the costs and the blocks of x_1 F_1 + ... + x_m F_m - F_0."""
    count, block_count, sizes, costs, *entries = (line.split() for line in text.splitlines())
    assert int(count[0]) == len(variables)
    assert int(block_count[0]) == len(sizes)
    factors = [-1, *variables]
    blocks = [np.zeros((abs(int(size)),) * 2) for size in sizes]
    for *indices, value in entries:
        matrix, block, row, column = map(int, indices)
        assert row <= column
        blocks[block - 1][row - 1, column - 1] += factors[matrix] * float(value)
    return np.array(costs, dtype=float), [block + np.triu(block, 1).T for block in blocks]


@pytest.mark.parametrize("objective", ["fdla", "fmmc"])
def test_the_program_for_dsdp_bounds_the_slem(objective):
    paw = nx.Graph([(2, 3), (0, 1), (0, 2), (1, 2)])
    W = np.array([[0.6, 0.1, 0.3, 0], [0.1, 0.7, 0.2, 0], [0.3, 0.2, 0.1, 0.4], [0, 0, 0.4, 0.6]])
    weights = np.array([W[edge] for edge in paw.edges])
    assert dsdp_peer.mixing_matrix(paw, weights) == pytest.approx(W)

    slem = 0.75
    text = dsdp_peer.sdpa_text(paw, objective)
    costs, blocks = _sdpa_slack(text, [*weights, 1 - slem])
    assert list(np.sign(costs)) == [0, 0, 0, 0, -1]
    expected = [slem * np.eye(4) - (W - 1 / 4), slem * np.eye(4) + W]
    if objective == "fmmc":
        expected.append(np.diag([*W.diagonal(), *weights]))
    for block, expected_block in zip(blocks, expected, strict=True):
        assert block == pytest.approx(expected_block)

    _, blocks = _sdpa_slack(text, dsdp_peer.feasible_start(paw))
    assert all(np.linalg.eigvalsh(block).min() > 0 for block in blocks)


def test_dsdp_is_skipped_in_one_line(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr("sys.argv", ["bench_weights.py", "karate", "--methods", "DSDP"])
    main()
    (line,) = capsys.readouterr().out.splitlines()
    assert line.startswith("DSDP is skipped")
    assert "conda-forge" in line
