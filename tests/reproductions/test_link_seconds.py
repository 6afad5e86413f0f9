"""The manual shows the stored races on networks, and the ranking's constants follow from the stored steps."""

from math import inf

import link_costs
import pytest
from link_seconds import CASES, PAGE, results, stored, tables
from link_steps import crossing
from results_page import documented

from topokit.request.on_network import CORRECTED_DISTANCE_COST, MIN_PLAN_SPEEDUP, PLAIN_DISTANCE_COST

pytestmark = pytest.mark.integration


def test_the_page_shows_the_stored_results():
    assert [record["case"] for record in stored()] == list(CASES)
    for path, text in documented(tables(), PAGE).items():
        assert path.read_text() == text


def test_the_constants_are_those_of_the_fit():
    records = link_costs.stored()
    assert link_costs.fitted(records, "plain") == pytest.approx(PLAIN_DISTANCE_COST, rel=0.1)
    assert link_costs.fitted(records, "corrected") == pytest.approx(CORRECTED_DISTANCE_COST, rel=0.1)
    assert round(link_costs.plan_factor(records)) == MIN_PLAN_SPEEDUP


def test_a_row_with_a_seed_that_does_not_arrive_cannot_win():
    def row(step, *steps):
        return {"step": step, "runs": [{"steps": steps}] * 2}

    rows = {"all-reduce": row(2, 10, 20, 30), "sparse": row(0.1, 5, None, 5), "skipped": {"step": 0.1, "runs": []}}
    (*_, winner, seconds), _ = results({"advice": "sparse", "races": {"MNIST, AdamW": rows}})
    assert (winner, seconds) == ("all-reduce", [inf, 40, 40])


def test_the_steps_to_a_target_are_interpolated():
    curve = [(0, 2.0), (10, 1.0), (20, 0.5)]
    assert [crossing(curve, target) for target in (0.75, 0.4)] == [15, None]
