"""Compressed gossip where any two nodes can meet. `test_algorithms.py` compares it with its equations."""

from functools import partial

import numpy as np
import pytest
import torch
import torch.distributed as dist

from topokit import InputError, design
from topokit_trainer import GossipMixer, train
from topokit_trainer.common.averaging import replicas
from topokit_trainer.common.averaging.consensus_step import tuned_step
from topokit_trainer.common.averaging.estimate_rows import EstimateRows
from topokit_trainer.common.compression import Codec, make_compressor
from topokit_trainer.common.compression.codec import Piece
from topokit_trainer.runner.loops import engine_check

from support.dependent_rounds import outages
from support.processes.ranks import run_ranks
from support.random_functions import epidemic, pairs, sparse_graph

pytestmark = pytest.mark.integration

CHOCO = {"algorithm": "choco-sgd", "consensus_step": "0.3", "problem": "quadratic", "lr": 0.001, "steps": 80}
START = np.random.default_rng(0).standard_normal((4, 20))


def top_k_gossip(schedule, X, kept, gamma, rounds):
    """CHOCO's rounds in NumPy. hats[j, i] is what node i knows of node j."""
    hats = np.zeros((len(X), *X.shape))
    for t in range(rounds):
        W = schedule.round(t).to_dense()
        np.fill_diagonal(W, 0)
        for i, j in np.argwhere(W):
            largest = np.argsort(-abs(X[j] - hats[j, i]))[:kept]
            hats[j, i, largest] = X[j, largest]
        X = X + gamma * np.einsum("ij,ijk->ik", W, hats.transpose(1, 0, 2) - hats)
    return X


def mix_and_resume(*_):
    def create():
        model = torch.nn.Linear(20, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        return model, GossipMixer(model, sparse_graph, compressor="top-k:0.25", consensus_step=0.4)

    model, mixer = create()
    with torch.no_grad():
        model.weight.copy_(torch.from_numpy(START[dist.get_rank()]))
    for _ in range(10):
        mixer.mix()
    resumed_model, resumed = create()
    resumed_model.load_state_dict(model.state_dict())
    resumed.load_state_dict(mixer.state_dict())
    for _ in range(10):
        resumed.mix()
    return resumed_model.weight[0].tolist()


@pytest.mark.dist
def test_a_resumed_mixer_on_real_ranks_follows_the_equations():
    expected = top_k_gossip(design(sparse_graph, 4), START, 5, 0.4, 20)
    np.testing.assert_allclose(run_ranks(mix_and_resume, 4), expected, atol=1e-5)


def test_the_tuned_step_allows_for_outages():
    schedule = design(partial(outages, every=100, length=70), 4)
    make = make_compressor("top-k:0.25")
    gamma = tuned_step(schedule, Codec([Piece(0, slice(0, 20), torch.Size([20]), torch.float32)], make, 0), make, 0)
    assert top_k_gossip(schedule, START, 5, gamma, 400).std(axis=0).max() < 1e-3


def test_the_tuned_step_allows_for_pairs_that_rarely_meet():
    schedule = design("random-matching", 16)
    make = make_compressor("top-k:0.05")
    gamma = tuned_step(schedule, Codec([Piece(0, slice(0, 200), torch.Size([200]), torch.float32)], make, 0), make, 0)
    X = np.random.default_rng(1).standard_normal((16, 40))
    assert top_k_gossip(schedule, X, 2, gamma, 3000).std(axis=0).max() < 0.01


def directed_in_round_70(nodes, t, seed):
    eye = np.eye(nodes)
    return (eye + np.roll(eye, 1, axis=0)) / 2 if t == 70 else np.full((nodes, nodes), 1 / nodes)


@pytest.mark.parametrize(
    ("what", "message"),
    [(epidemic, "has asymmetric ones"), ("epidemic", "has asymmetric ones"), (directed_in_round_70, "round 70 of")],
)
def test_asymmetric_rounds_are_refused(what, message):
    with pytest.raises(InputError, match=message):
        train(what, nodes=4, **CHOCO)


def test_estimates_that_do_not_fit_into_memory_are_refused(monkeypatch):
    monkeypatch.setattr(replicas, "free_memory", lambda: 100)
    with pytest.raises(InputError, match="keeps 12 estimates of the model"):
        train(pairs, nodes=4, **CHOCO)
    assert train("base-2", nodes=4, **CHOCO).final["step"] == 80


def test_only_the_estimates_of_pairs_that_meet_are_written(monkeypatch):
    created = []

    def record(*arguments, **keywords):
        created.append(EstimateRows(*arguments, **keywords))
        return created[-1]

    monkeypatch.setattr(replicas, "EstimateRows", record)
    train("random-matching", nodes=12, **CHOCO | {"steps": 3})
    rounds = sum(design("random-matching", 12).round(t).to_dense() for t in range(3))
    own, _ = created
    assert np.count_nonzero(~own.is_unwritten) == np.count_nonzero(rounds) - 12


def test_a_checkpoint_has_the_estimates_of_pairs_that_have_not_met(tmp_path):
    options = {"nodes": 6, "algorithm": "choco-sgd", "consensus_step": "0.3"}
    train("random-matching", steps=2, out=tmp_path, **options)
    resumed = train("random-matching", steps=12, out=tmp_path, **options)
    whole = train("random-matching", steps=12, **options)
    assert resumed.final["consensus_distance"] == whole.final["consensus_distance"]


def test_the_check_of_vmap_does_not_copy_large_estimates(monkeypatch):
    copied = []
    monkeypatch.setattr(engine_check, "copy_state_of_rank", copied.append)
    monkeypatch.setattr(engine_check.EngineCheck, "is_affordable", True)
    options = {"algorithm": "choco-sgd", "consensus_step": "0.3", "gradients": "vmap", "steps": 2, "eval_every": 1}
    weights = 8 * train("random-matching", nodes=8, **options).final["model_bytes"]
    assert copied
    copied.clear()
    monkeypatch.setattr(engine_check, "MAX_KEPT_BYTES", 3 * weights)  # the estimates take seven times the weights
    train("random-matching", nodes=8, **options)
    assert not copied
