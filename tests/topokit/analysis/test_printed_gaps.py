"""A printed gap is right in all its digits, or it is marked as a bound that holds."""

import pickle
import re
from decimal import Decimal

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit import Report, design
from topokit.analysis.cells import shown_gap
from topokit.analysis.line_registry import key_metrics_as_text
from topokit.analysis.lines import main_lines
from topokit.analysis.sentences import answer
from topokit.network import Network, consensus_seconds
from topokit.spectral import spectrum
from topokit.spectral.lanczos import LanczosSettings
from topokit.spectral.one_matrix import spectrum_from_norm
from topokit.text.answers import describe_best, format_number
from topokit.text.inexact import About, AtLeast, AtMost

from support.cases.directed_graphs import circulant, kautz, line_graphs, shift_graph, with_jordan_block

# These include the proper Kautz and de Bruijn graphs. With fewer nodes, all may have a loop, and so a lower degree.
MANY_SIZES = [*range(7, 110), 128, 160, 192, 243, 256, 320, 324, 384, 448, 486, 500]


def printed_gap(graph, weights=None):
    return format_number(shown_gap(Report.of(design(graph, weights=weights).rule)))


def assert_holds(text, gap):
    words = text.split()
    if "±" in words:
        assert abs(float(words[0]) - gap) <= float(words[2])
    elif text.startswith("at least"):
        assert float(words[-1]) <= gap
    else:
        digits = words[-1] if words[0] == "about" else f"{float(text):#.4g}"
        assert abs(float(digits) - gap) <= 0.500001 * 10.0 ** Decimal(digits).as_tuple().exponent


def gap_of_shift_graph(nodes, degree, sign):
    """The adjacency matrix A maps each Fourier mode to a multiple of another, so the cycles give its eigenvalues."""
    offsets = np.arange(degree) + (sign == -1)
    eigenvalues = []
    for first in range(1, nodes):
        mode, factor = first, 1
        for length in range(1, nodes):
            factor *= np.exp(2j * np.pi * sign * mode * offsets / nodes).sum()
            mode = sign * degree * mode % nodes
            if mode == first:
                eigenvalues += list(factor ** (1 / length) * np.exp(2j * np.pi * np.arange(length) / length))
            if mode <= first:
                break
    if len(eigenvalues) < nodes - 1:
        eigenvalues.append(0)
    return 1 - np.abs(1 + np.array(eigenvalues)).max() / (degree + 1)  # W = (I + A) / (degree + 1)


@pytest.mark.parametrize("sign", [1, -1])
@pytest.mark.parametrize("degree", [2, 3, 4])
@pytest.mark.parametrize(
    "sizes", [(27, 36, 48, 64), pytest.param(MANY_SIZES, marks=[pytest.mark.slow, pytest.mark.timeout(900)])]
)
def test_generalized_kautz_and_de_bruijn_graphs(sizes, degree, sign):
    for nodes in sizes:
        text = printed_gap(shift_graph(nodes, degree, sign))
        assert text[0].isdigit()
        assert_holds(text, gap_of_shift_graph(nodes, degree, sign))


@pytest.mark.parametrize("nodes", [48, pytest.param(1536, marks=pytest.mark.integration)])
def test_kautz_graphs_have_the_gap_two_thirds(nodes):
    assert topokit.spectral_gap(kautz(nodes)) == pytest.approx(2 / 3, abs=1e-12)


@pytest.mark.parametrize("max_nodes", [60, pytest.param(500, marks=pytest.mark.slow)])
@pytest.mark.parametrize(("nodes", "hops"), [(4, (1, 2)), (5, (1, 2, 3)), (7, (1, 2, 4)), (4, (1, 2, 3))])
def test_line_graphs_add_only_the_eigenvalue_zero(nodes, hops, max_nodes):
    eigenvalues = np.exp(2j * np.pi * np.outer(range(1, nodes), hops) / nodes).sum(axis=1)
    gap = 1 - np.abs(1 + eigenvalues).max(initial=1) / (len(hops) + 1)
    for graph in line_graphs(circulant(nodes, hops), max_nodes):
        assert_holds(printed_gap(graph), gap)


@pytest.mark.parametrize("length", [2, 3, 4, 5, 6, 8, 12, 19])
def test_jordan_blocks_of_any_length(length):
    report = Report.of(topokit.as_schedule(with_jordan_block(length)).rule)
    assert_holds(format_number(shown_gap(report)), 2 / 3)


@pytest.mark.parametrize(("length", "words"), [(5, "about 0."), (19, "at least 0.")])
def test_every_sentence_and_table_has_the_qualifier(length, words):
    W = with_jordan_block(length)
    report = pickle.loads(pickle.dumps(topokit.analyze(W)))
    table = topokit.compare({"mine": W}, columns=["gap"])
    texts = [dict(lines)["spectral gap"] for lines in (report.lines(), main_lines(report))]
    texts += [key_metrics_as_text(report)["spectral gap per round"]]
    texts += [str(table), table.to_latex(), table._repr_html_()]
    assert all(words in text for text in texts), texts
    assert words not in table.to_csv()
    assert "not normal" in table.left_out[0]


def test_a_gap_with_few_digits_is_returned_with_a_warning():
    W = with_jordan_block(5)
    with pytest.warns(RuntimeWarning, match="not normal"):
        assert topokit.spectral_gap(W) == topokit.analyze(W).spectral_gap


def test_wide_bounds_of_a_symmetric_matrix_are_shown_as_a_bound(monkeypatch):
    schedule = design(nx.random_regular_graph(3, 1200, seed=0))
    true_gap = 1 - np.abs(np.linalg.eigvalsh(schedule.round(0).to_dense() - 1 / 1200)).max()
    stopped = spectrum(schedule.round(0), max_seconds=0)
    assert stopped.relative_width > 0.1
    monkeypatch.setattr("topokit.analysis.period_rates.spectrum", lambda _: stopped)
    monkeypatch.setattr("topokit.analysis.period_rates.spectrum_from_norm", lambda _: stopped)

    report = Report.of(schedule.rule)
    assert 0 <= report.spectral_gap <= true_gap
    assert (report.slem, report.beta, report.contraction, report.worst_case_rounds) == (None,) * 4
    texts = [answer(report), dict(main_lines(report))["spectral gap"], report._repr_html_()]
    texts += [str(topokit.compare([schedule], columns=["gap"]))]
    assert all("at least" in text for text in texts), texts
    with pytest.raises(topokit.ConvergenceError, match="only known to lie between") as error:
        topokit.spectral_gap(schedule)
    assert float(re.findall(r" and (\S+);", str(error.value))[0]) >= true_gap


def test_wide_bounds_give_no_number_of_rounds_and_no_slem(monkeypatch):
    schedule = design(nx.random_regular_graph(3, 1200, seed=0))
    stopped = spectrum(schedule.round(0), max_seconds=0)
    monkeypatch.setattr("topokit.convergence.consensus.spectrum_from_norm", lambda _: stopped)
    with pytest.raises(topokit.ConvergenceError, match=r"only bounds are known: SLEM \S+ to "):
        topokit.worst_case_rounds(schedule)
    assert consensus_seconds(schedule, Network.uniform(1200, "1Gbit/s"), "1MB").worst_rounds is None
    monkeypatch.setattr("topokit.spectral.one_matrix.spectrum_from_norm", lambda *_: stopped)
    with pytest.raises(topokit.ConvergenceError, match=r"only bounds are known: SLEM \S+ to "):
        topokit.slem(schedule)


@pytest.mark.parametrize("is_normal", [True, False])
def test_wide_bounds_give_no_beta(monkeypatch, is_normal):
    W = design(nx.random_regular_graph(3, 1200, seed=0)).round(0).to_dense()
    if not is_normal:
        W = np.roll(W, 1, axis=0)
    assert topokit.beta(W) == pytest.approx(np.linalg.norm(W - 1 / 1200, 2), abs=1e-4)
    stopped = spectrum_from_norm(W, LanczosSettings(max_seconds=0))
    assert stopped.normal == is_normal
    monkeypatch.setattr("topokit.spectral.one_matrix.spectrum_from_norm", lambda *_: stopped)
    with pytest.raises(topokit.ConvergenceError, match=r"only bounds are known: (SLEM|beta) \S+ to "):
        topokit.beta(W)


@pytest.mark.parametrize(
    ("one", "other", "superlative", "is_known"),
    [
        (AtLeast(0.6), AtLeast(0.5), "largest", False),
        (0.6, About(0.59, 0.02), "largest", False),
        (0.6, About(0.59, 0.002), "largest", True),
        (AtMost(5), 6, "lowest", True),
        (5, AtMost(6), "lowest", False),
    ],
)
def test_the_order_of_inexact_numbers(one, other, superlative, is_known):
    assert describe_best({"a": one, "b": other}, "value", superlative).startswith("a has") == is_known
