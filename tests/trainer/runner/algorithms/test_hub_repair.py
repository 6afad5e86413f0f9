"""A run repairs weights that diverge with momentum, and a resumed run keeps the weights that it began with."""

import networkx as nx
import numpy as np
import pytest

from topokit import design
from topokit_trainer import train
from topokit_trainer.runner.algorithms import algorithm

STAR = design("star", 8, weights="laplacian")
REPAIRED = np.eye(8) - nx.laplacian_matrix(nx.star_graph(7)).toarray() / 7
SETTINGS = {"problem": "quadratic:sigma=1,zeta=1", "momentum": 0.9, "lr": 0.01, "steps": 6, "eval_every": 3}


def distance(schedule, **options):
    return train(schedule, **SETTINGS | options).final["consensus_distance"]


@pytest.mark.parametrize("name", ["dsgd", "push-sum"])
def test_the_run_mixes_with_the_repaired_weights(name):
    assert distance(STAR, algorithm=name) == pytest.approx(distance(REPAIRED))
    assert distance(STAR, algorithm=name, scale_weights="no") != pytest.approx(distance(REPAIRED))


def test_teleportation_repairs_the_weights_among_its_active_nodes():
    moving = design("teleportation:active=8,inner=star", 12, weights="laplacian")
    assert distance(moving, steps=200) < 0.1
    assert train(moving, **SETTINGS | {"steps": 200, "scale_weights": "no"}).diverged


def test_a_resumed_run_keeps_its_weights(tmp_path, monkeypatch):
    distance(STAR, steps=3, out=tmp_path / "repaired")
    with monkeypatch.context() as patch:  # as in a run of topokit 0.16
        patch.setattr(algorithm, "describe_unstable_hub", lambda *_: "")
        distance(STAR, steps=3, out=tmp_path / "old")
    assert distance(STAR, out=tmp_path / "repaired") == pytest.approx(distance(REPAIRED))
    assert distance(STAR, out=tmp_path / "old") == pytest.approx(distance(STAR, scale_weights="no"))
