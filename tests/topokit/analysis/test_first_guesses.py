"""Calls that a user would try without reading the manual either work or name the right call."""

from dataclasses import replace

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit import InputError, analyze, design
from topokit.pictures.figures import schedules_by_label

RING, STAR = design("ring", 8), design("star", 8)


@pytest.mark.parametrize(
    ("name", "nodes", "exact"),
    [("ring", 8, False), ("one-peer-exponential", 12, False), ("one-peer-exponential", 8, True), ("ceca-2p", 6, True)],
)
def test_a_proof_is_true_only_if_the_schedule_is_exact(name, nodes, exact):
    assert bool(analyze(name, nodes).exact_averaging) is exact
    assert bool(topokit.prove_exact_averaging(name, nodes)) is exact
    assert bool(topokit.prove_exact_averaging(design(name, nodes))) is exact


def test_other_proofs_convert_to_bool():
    assert [bool(analyze("one-peer-exponential", n).windows) for n in (8, 12)] == [True, False]
    report = analyze("tree-push-pull", 7)
    refuted = report.having(push_pull=replace(report.push_pull, status="false"))
    assert (bool(report.push_pull), bool(refuted.push_pull)) == (True, False)
    assert refuted.to_dict()["push_pull"]["status"] == "false"


@pytest.mark.parametrize("ring", [RING, "ring", nx.cycle_graph("abcdefgh"), RING.round(0).to_dense()])
def test_metrics_accept_every_form_of_a_schedule(ring):
    second = (1 + 2**0.5) / 3
    found = [topokit.slem(ring, 8), topokit.beta(ring, 8), 1 - topokit.spectral_gap(ring, 8)]
    assert found == pytest.approx([second] * 3)
    assert topokit.compare(ring, 8, columns=["gap"]).rows[0]["gap_per_round"] == pytest.approx(1 - second)
    assert topokit.fiedler_value(ring, 8) == pytest.approx(2 - 2**0.5)
    assert topokit.worst_case_rounds(ring, nodes=8) == np.ceil(np.log(1e-3) / np.log(second))
    assert not topokit.prove_exact_averaging(ring, 8)
    assert topokit.simulate_consensus(ring, 1, nodes=8, start=[1, -1] * 4) == pytest.approx([1, 1 / 3])


def test_metrics_of_a_graph_accept_the_weights_keyword():
    path = nx.path_graph(5)
    mu = nx.laplacian_spectrum(path)
    found = [analyze(path, weights="laplacian").spectral_gap, topokit.spectral_gap(path, weights="laplacian")]
    assert found == pytest.approx([2 * mu[1] / (mu[1] + mu[-1])] * 2)


def test_the_fiedler_value_ignores_edge_weights():
    graph = nx.karate_club_graph()
    assert topokit.fiedler_value(graph) == pytest.approx(nx.laplacian_spectrum(graph, weight=None)[1])


@pytest.mark.parametrize("plot", ["plot_spectra", "plot_consensus", "plot_graph", "plot_comparison"])
def test_every_plot_takes_a_list(plot):
    figure = getattr(topokit, plot)([RING, "star", nx.path_graph(3)], 8)
    texts = {text.get_text() for text in figure.findobj(lambda artist: hasattr(artist, "get_text"))}
    assert {"ring-8 (uniform)", "star-8 (metropolis)", "graph-3 (metropolis)"} <= {" ".join(t.split()) for t in texts}


def test_every_schedule_of_a_plot_gets_its_own_label():
    assert list(schedules_by_label("ring", 8, ["uniform", "laplacian"])) == ["ring-8 (uniform)", "ring-8 (laplacian)"]
    both = ["ring-8 (uniform)", "star-8 (metropolis)"]
    assert (
        list(schedules_by_label(iter([RING, STAR]))) == list(schedules_by_label(topokit.compare([RING, STAR]))) == both
    )
    assert list(schedules_by_label(topokit.compare("ring", [4, 8]))) == ["ring-4", "ring-8"]
    assert len(schedules_by_label([RING, RING])) == 2
    matrices = [RING.round(0), STAR.round(0)]
    assert [each.period for each in schedules_by_label(matrices).values()] == [1, 1]
    assert [each.period for each in schedules_by_label({"one period": matrices}).values()] == [2]


@pytest.mark.parametrize(
    ("call", "advice"),
    [
        (lambda: topokit.plot_spectra(RING, STAR), "as a list"),
        (lambda: topokit.plot_spectra([]), "nothing to plot"),
        (lambda: analyze([RING, STAR]), "topokit.compare"),
        (lambda: analyze(RING, STAR), "name must be a string"),
        (lambda: analyze("ring", 8, nodes=9), "given twice"),
        (lambda: topokit.slem("base-2", 8), "topokit.spectral_gap"),
        (lambda: topokit.prove_exact_averaging("random-matching", 8), "random rounds"),
    ],
)
def test_errors_for_misplaced_arguments_name_the_right_call(call, advice):
    with pytest.raises(InputError, match=advice):
        call()


def test_push_sum_on_a_regular_graph_is_plain_averaging():
    pushed, plain = (topokit.analyze("exponential", 6, weights=rule) for rule in ("push-sum", "uniform"))
    assert pushed.spectral_gap == pytest.approx(plain.spectral_gap)
    assert pushed.mixing_time.value == pytest.approx(plain.mixing_time.value)
    assert pushed.effective_neighbours.value == pytest.approx(plain.effective_neighbours.value)


def test_a_comparison_notes_the_edge_weights_that_it_ignores():
    (note,) = topokit.compare(nx.karate_club_graph(), weights=["laplacian"], columns=["gap_per_round"]).left_out
    assert "the values on the graph's edges were ignored" in note
