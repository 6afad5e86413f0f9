"""A schedule leads to its matrix, and is never mistaken for one."""

import networkx as nx
import numpy as np
import pandas as pd
import pytest

import topokit
from topokit import spectral
from topokit.errors import InputError, ScheduleError
from topokit.matrix import MixingMatrix
from topokit.system.sizes import DENSE_ARRAY_NODES_LIMIT

RING = topokit.design("ring", 4)
SEQUENCE = topokit.design("one-peer-exponential", 8)


def test_the_array_of_a_fixed_graph_is_its_matrix():
    assert np.asarray(RING) == pytest.approx((np.eye(4) + nx.to_numpy_array(nx.cycle_graph(4))) / 3)
    assert np.linalg.eigvalsh(RING) == pytest.approx([-1 / 3, 1 / 3, 1 / 3, 1])
    assert np.asarray(RING, dtype=np.float32).dtype == np.float32


def test_the_array_has_the_receivers_in_its_rows_and_is_a_copy():
    W = (np.eye(3) + np.roll(np.eye(3), 1, axis=0)) / 2
    schedule = topokit.design_matrix(W)
    np.asarray(schedule)[:] = 0
    assert np.array_equal(np.asarray(schedule), W)


@pytest.mark.parametrize(
    "schedule", [SEQUENCE, topokit.design("random-matching", 6), topokit.with_failures(RING, link_failures=0.1)]
)
def test_the_array_of_a_time_varying_schedule_is_refused_with_advice(schedule):
    with pytest.raises(ScheduleError, match=r"np.asarray\(schedule.round\(t\)\)"):
        np.asarray(schedule)
    assert np.asarray(schedule.round(1)).sum(axis=1) == pytest.approx(np.ones(schedule.nodes))


def test_a_huge_schedule_is_refused_before_its_matrix_is_built(monkeypatch):
    huge = topokit.design("ring", DENSE_ARRAY_NODES_LIMIT.most + 1)
    monkeypatch.setattr(MixingMatrix, "to_dense", lambda _: 1 / 0)
    with pytest.raises(InputError, match=r"limited to 20,000 nodes.*to_csr\(\)"):
        np.asarray(huge)


def test_the_repr_is_one_line():
    assert (
        repr(topokit.design("grid", 12, weights="fdla")) == "<Schedule 'grid-12': 12 nodes, period 1, weights 'fdla'>"
    )
    assert repr(SEQUENCE) == "<Schedule 'one-peer-exponential-8': 8 nodes, period 3>"
    assert "6 nodes, random rounds (sampled)" in repr(topokit.design("random-matching", 6))
    assert "\n" not in repr(RING.recording(topology="two\nlines"))


@pytest.mark.parametrize("schedule", [RING, SEQUENCE])
@pytest.mark.parametrize(
    "call",
    [
        topokit.design_matrix,
        MixingMatrix.from_matrix,
        spectral.slem,
        spectral.fiedler_value,
        lambda schedule: topokit.Schedule.cyclic([schedule, schedule]),
        lambda schedule: topokit.prove_exact_averaging([schedule]),
        lambda schedule: topokit.steady_distance(schedule, label_counts=schedule),
        lambda schedule: topokit.simulate_consensus(schedule, 1, start=schedule),
    ],
)
def test_functions_that_expect_an_array_refuse_a_schedule(call, schedule):
    with pytest.raises(InputError, match="got a schedule"):
        call(schedule)


def test_a_schedule_is_refused_as_loss_rates():
    with pytest.raises(InputError, match="probability of link failures"):
        topokit.with_failures(RING, link_failures=RING)


def test_a_frame_can_hold_schedules():
    schedules = [RING, SEQUENCE]
    assert pd.DataFrame({"schedule": schedules})["schedule"].tolist() == schedules
    assert pd.DataFrame([{"schedule": each, "n": 4} for each in schedules])["schedule"].tolist() == schedules
    assert "ring-4" in repr(pd.Series(schedules))
