"""The recommended number of active nodes, against the covariance of dense matrices."""

import networkx as nx
import numpy as np
import pytest

from topokit import design, optimal_active_nodes
from topokit.errors import InputError
from topokit.pictures import plot_active_nodes
from topokit.topologies.teleportation.noise import NOISE_TOLERANCE, noise_decay

from support.cases import own_parts


def dense_noise(schedule, decay):
    rounds = [W.to_dense() for W in schedule.rounds]
    covariance = identity = np.eye(schedule.nodes)
    variances = []
    for W in rounds * int(20 / (1 - decay) / len(rounds)):
        covariance = W @ (decay * covariance + (1 - decay) * identity) @ W.T
        variances.append(covariance.diagonal().mean())
    return np.mean(variances[-len(rounds) :])


@pytest.mark.parametrize(
    ("inner", "weights", "nodes"),
    [
        ("ring", None, 40),
        ("torus", None, 13),
        ("base-2", None, 9),
        ("exponential", None, 7),
        ("complete", None, 5),
        ("star", "laplacian", 7),
        (own_parts.ladder, None, 7),
    ],
)
def test_the_recommendation_is_the_fewest_nodes_near_the_lowest_noise(inner, weights, nodes):
    result = optimal_active_nodes(nodes, inner, iterations=10, weights=weights)
    noise = {1: 1.0}
    for prediction in result.predictions[1:]:
        noise[prediction.active] = dense_noise(design(inner, prediction.active, weights=weights), noise_decay(10))
    assert [prediction.noise for prediction in result.predictions] == pytest.approx(list(noise.values()))
    assert result.recommended == min(k for k in noise if noise[k] <= min(noise.values()) + NOISE_TOLERANCE)
    assert max(noise) == result.counts[-1]


def test_a_longer_run_gets_more_nodes():
    short, long = (optimal_active_nodes(64, iterations=steps).recommended for steps in (30, 1000))
    assert 3 < short < long


def test_the_bound_can_only_raise_the_number_and_only_with_constants():
    assert optimal_active_nodes(64, iterations=30, noise=1).active == optimal_active_nodes(64, iterations=30).active
    # On the complete graph, the noise is one over the active nodes, and k nodes send k^2 messages.
    unknown = optimal_active_nodes(256, "complete", iterations=1000)
    noisy = optimal_active_nodes(256, "complete", iterations=1000, noise=10)
    assert (unknown.active, unknown.bound_active) == (96, 256)
    assert (noisy.active, noisy.recommended, noisy.rule_active) == (256, 256, 96)
    assert (noisy.gradients_saved, noisy.prediction.messages) == (0, 256**2)


@pytest.mark.integration
@pytest.mark.parametrize("inner", ["ring", "torus", "base-2"])
@pytest.mark.parametrize("requests", [((127, 400), (128, 400)), ((100, 900), (100, 1000))])
def test_similar_requests_get_similar_answers(inner, requests):
    answers = [optimal_active_nodes(nodes, inner, iterations=steps).recommended for nodes, steps in requests]
    assert max(answers) <= 2 * min(answers)


def test_the_savings_count_the_messages_of_the_schedules():
    def messages(active):
        rounds = design("base-2", active).rounds
        return active + np.mean([np.count_nonzero(W.to_dense() * (1 - np.eye(active))) for W in rounds])

    result = optimal_active_nodes(17, "base-2", iterations=20)
    assert (result.recommended, result.gradients_saved) == (16, pytest.approx(1 / 17))
    assert result.messages_saved == pytest.approx(1 - messages(16) / messages(17))


def test_a_graph_that_is_too_large_for_its_covariance_is_simulated(monkeypatch):
    schedule = design("base-2", 60)
    monkeypatch.setattr("topokit.convergence.neighbours.MAX_EXACT_NODES", 10)
    result = optimal_active_nodes(70, schedule, iterations=30)
    assert result.recommended == 60
    assert result.prediction.noise == pytest.approx(dense_noise(schedule, noise_decay(30)), rel=0.05)


def test_a_function_is_called_once_for_each_size():
    sizes = []

    def path(nodes):
        sizes.append(nodes)
        return nx.path_graph(nodes)

    optimal_active_nodes(7, path, iterations=10)
    assert sorted(sizes) == [2, 3, 4, 5, 6, 7]


@pytest.mark.integration
def test_the_plot_shows_the_noise_the_bound_and_the_measured_losses():
    result = optimal_active_nodes(6, "ring", iterations=10)
    noise, bound, measured = panels = plot_active_nodes(result, {4: 0.5, 1: 0.9, 6: 0.6}).axes
    assert noise.lines[0].get_xydata().tolist() == [[one.active, one.noise] for one in result.predictions]
    assert bound.lines[0].get_xydata().tolist() == [[k, result.bounds[k - 1]] for k in (1, 2, 3, 4, 6)]
    assert measured.lines[0].get_xydata().tolist() == [[1, 0.9], [4, 0.5], [6, 0.6]]
    assert [axes.collections[0].get_offsets()[0, 0] for axes in panels] == [result.active, result.bound_active, 4]
    with pytest.raises(InputError, match="one dictionary for each result"):
        plot_active_nodes([result, result], {1: 0.9})
