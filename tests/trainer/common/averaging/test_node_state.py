"""The two copies of one node, whose time is measured by its averagings."""

import math

import numpy as np
import pytest
import torch

from topokit import design
from topokit_trainer.common.averaging.acid import AcidDynamics, acid_dynamics_of
from topokit_trainer.common.averaging.node_state import NodeState

ACID = AcidDynamics(eta=0.4, alpha=0.5, alpha_tilde=1.5)


def node(x, tilde, interval):
    state = NodeState([torch.zeros(1, dtype=torch.float64)], ACID, interval)
    state.overwrite_copies([torch.tensor([x], dtype=torch.float64)], [torch.tensor([tilde], dtype=torch.float64)])
    return state


def average(a, b):
    shown, seen = a.snapshot(), b.snapshot()
    a.average(shown, seen)
    b.average(seen, shown)


def test_the_copies_mix_for_one_interval_after_each_averaging():
    state = node(1.0, 5.0, interval=1.5)
    assert state.snapshot()[0].item() == 1
    average(state, node(1.0, 1.0, interval=1.0))
    x, tilde = state.clone_both_copies()
    share = (1 - math.exp(-2 * 0.4 * 1.5)) / 2
    assert x[0].item() == pytest.approx(1 + 4 * share, abs=1e-14)
    assert tilde[0].item() == pytest.approx(5 - 4 * share, abs=1e-14)


def test_a_large_ring_agrees_sooner_with_acceleration():
    """No clock enters, so this holds however rarely the nodes average."""
    schedule = design("pairwise", 32, graph="ring")
    start = torch.cos(torch.arange(32) * math.pi / 16).double()  # the direction that averages most slowly
    distances = []
    for accelerated in (False, True):
        states = [NodeState([x[None]], acid_dynamics_of(schedule, accelerated), 1.0) for x in start]
        for i in np.random.default_rng(0).integers(32, size=16 * 100):
            average(states[i - 1], states[i])
        distances.append(torch.cat([state.snapshot()[0] for state in states]).std() / start.std())
    plain, accelerated = distances
    assert plain == pytest.approx(math.exp(-100 * (1 - math.cos(math.pi / 16)) / 2), rel=0.2)
    assert accelerated < plain / 2


def total_of(*states):
    return sum(values.item() for state in states for copy in state.clone_both_copies() for values in copy)


def test_an_averaging_preserves_concurrent_gradient_steps():
    a, b = node(3.0, -1.0, interval=0.0), node(1.0, 5.0, interval=0.0)
    shown, seen = a.snapshot(), b.snapshot()
    a.step(lambda x: x[0].sub_(0.25))
    total = total_of(a, b)
    a.average(shown, seen)
    b.average(seen, shown)
    (x,), (tilde,) = a.clone_both_copies()
    assert (x.item(), tilde.item()) == (3 - 0.25 - 0.5 * (3 - 1), -1 - 0.25 - 1.5 * (3 - 1))
    assert b.snapshot()[0].item() == 1 + 0.5 * (3 - 1)
    assert total_of(a, b) == total


def test_half_precision_is_sent_in_its_dtype_and_accumulated_in_float32():
    a, b = (NodeState([torch.tensor([x], dtype=torch.bfloat16)], ACID, 1.0) for x in (1.0, 1 + 2**-7))
    for _ in range(20):
        average(a, b)
    assert a.snapshot()[0].dtype == torch.bfloat16
    assert total_of(a, b) == pytest.approx(4 + 2**-6, abs=1e-5)


def test_without_acceleration_there_is_no_second_copy():
    state = NodeState([torch.ones(3)], AcidDynamics(), 1.0)
    state.overwrite_copies([torch.zeros(3)], [])
    assert state.clone_both_copies()[1] == []
    assert state.snapshot()[0].tolist() == [0.0] * 3
