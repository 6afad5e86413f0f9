"""Training with rounds that were designed on given links."""

import networkx as nx
import numpy as np
import pytest
import torch
import torch.distributed as dist

from topokit import InputError, Schedule, recommend
from topokit_trainer import train
from topokit_trainer.gossip import GossipMixer

from support.processes.ranks import run_ranks

pytestmark = pytest.mark.integration

STEPS, RATE = 14, 0.1
SETTINGS = {"problem": "quadratic:sigma=1,zeta=3", "steps": STEPS}


@pytest.fixture(scope="module")
def schedule():
    candidates = recommend(nx.lollipop_graph(3, 1), goal="training", max_degree=1).candidates
    return next(each.schedule for each in candidates if each.name == "learned-rounds")


def in_both_loops(text):
    """Rank k descends on |x - e_k|^2 / 2."""
    rows = []
    for overlap in (False, True):
        model = torch.nn.Linear(4, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
        mixer = GossipMixer(model, Schedule.loads(text))
        for _ in range(STEPS):
            if overlap:
                mixer.start()
            optimizer.zero_grad()
            ((model.weight - torch.eye(4)[dist.get_rank()]).square().sum() / 2).backward()
            if overlap:
                mixer.finish()
            optimizer.step()
            if not overlap:
                mixer.mix()
        rows.append(model.weight[0].tolist())
    return rows


def test_the_blocking_and_the_overlapped_loop_follow_their_equations(schedule):
    blocking = overlapped = np.zeros((4, 4))
    for t in range(STEPS):
        W = schedule.round(t).to_dense()
        blocking = W @ (blocking - RATE * (blocking - np.eye(4)))
        overlapped = W @ overlapped - RATE * (overlapped - np.eye(4))
    found = np.array(run_ranks(in_both_loops, 4, schedule.dumps()))
    assert found[:, 0] == pytest.approx(blocking, abs=1e-5)
    assert found[:, 1] == pytest.approx(overlapped, abs=1e-5)


def distance_after_training(text):
    return train(Schedule.loads(text), **SETTINGS).final["distance_to_optimum"]


def test_two_processes_train_like_one(schedule):
    on_two = run_ranks(distance_after_training, 2, schedule.dumps())[0]
    assert on_two == pytest.approx(distance_after_training(schedule.dumps()), rel=1e-4)


@pytest.mark.parametrize("algorithm", ["exact-diffusion", "relay-sgd"])
def test_algorithms_that_need_a_fixed_matrix_suggest_dsgd(schedule, algorithm):
    with pytest.raises(InputError, match=r"needs the same matrix in every round.*; use --algorithm dsgd"):
        train(schedule, algorithm=algorithm, **SETTINGS)
