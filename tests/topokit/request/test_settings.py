"""The settings that a ranking for training gives each candidate."""

import pickle

import networkx as nx
import numpy as np
import pytest

from topokit import InputError, design, recommend, with_failures
from topokit.convergence.drift import MIN_GAIN_LIMIT, drift_rule
from topokit.request.training_settings import settings_for
from topokit_trainer import train

pytestmark = pytest.mark.usefixtures("always_short_searches")

CORRECTED = {"correct_drift": True}
SKEWED = 40 * np.eye(6, 10) + 2


def on_a_ring(**known):
    return recommend(nx.cycle_graph(6), goal="training", max_degree=1, **known)


@pytest.mark.integration
def test_the_drift_is_corrected_unless_the_labels_are_equal():
    alike = np.random.default_rng(0).multinomial(500, [0.1] * 10, 6)
    assert [on_a_ring(label_counts=counts).best.settings for counts in (SKEWED, None, alike)] == [
        CORRECTED,
        CORRECTED,
        {},
    ]


def test_an_exact_mean_and_a_ranking_for_agreement_have_no_settings():
    exact = recommend(3, goal="training", max_degree=2).best
    assert (exact.steady_distance, exact.settings) == (0, {})
    assert "settings" not in recommend(4).best.to_dict()


@pytest.mark.integration
def test_settings_that_were_not_read_yet_can_be_pickled():
    assert pickle.loads(pickle.dumps(on_a_ring().best)).to_dict()["settings"] == CORRECTED


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "link_failures", "expected"),
    [
        ("ring", 0.3, CORRECTED),
        ("ring", 0.97, {}),
        ("one-peer-exponential", 0, CORRECTED),
        ("one-peer-exponential", 0.1, {}),  # lost messages move the mean
        ("directed-ring", 0, {}),
    ],
)
def test_the_correction_is_advised_where_the_trainer_accepts_it(name, link_failures, expected):
    schedule = with_failures(design(name, 12), link_failures=link_failures)
    assert settings_for(schedule.rule, None) == expected
    options = {"problem": "quadratic", "steps": 1, "report": lambda note: None, **CORRECTED}
    if expected:
        assert train(schedule, **options).final["step"] == 1
    else:
        with pytest.raises(InputError, match=r"correct.drift|drift correction"):
            train(schedule, **options)


@pytest.mark.integration
def test_the_settings_bring_the_nodes_closer_to_the_optimum():
    best = on_a_ring().best
    task = {"problem": "quadratic:sigma=0,zeta=3", "lr": 0.02, "steps": 600}
    plain, advised = (train(best.schedule, **task, **settings).final for settings in ({}, best.settings))
    assert advised["distance_to_optimum"] < 0.3 * plain["distance_to_optimum"]


@pytest.mark.integration
@pytest.mark.parametrize("failures", [0, pytest.param(0.4, marks=pytest.mark.slow)])
@pytest.mark.parametrize("what", [6, nx.star_graph(5)])
def test_every_candidate_trains_with_its_settings(what, failures):
    ranking = recommend(what, label_counts=SKEWED, link_failures=failures, time_limit=2)
    measured = [c for c in ranking.candidates if c.steady_distance is not None]
    assert any(c.settings for c in measured)
    for c in measured:
        options = {"problem": "quadratic", "optimizer": "adamw", "steps": 1, "link_failures": failures}
        assert train(c.schedule, **options, **c.settings).final["step"] == 1


@pytest.mark.integration
@pytest.mark.parametrize("nodes", [3, 40])
@pytest.mark.parametrize("name", ["epidemic", "random-matching", "random-groups", "od-equidyn", "ou-equidyn"])
def test_random_peers_that_are_advised_without_a_simulation_have_a_wide_margin(name, nodes):
    rule = design(name, nodes).rule
    assert settings_for(rule, None) == CORRECTED
    assert drift_rule(rule, name).limit > 3 * MIN_GAIN_LIMIT
