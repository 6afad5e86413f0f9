"""What algorithms read off their schedules before they train: trees, shares, weights, eigenvalues."""

from types import SimpleNamespace

import networkx as nx
import numpy as np
import pytest

from topokit import design, design_graph, design_matrix
from topokit.convergence.proofs.push_pull import prove_push_pull
from topokit.errors import InputError
from topokit.matrix import MixingMatrix
from topokit_trainer import Trainer
from topokit_trainer.runner.algorithms.ceca import find_sent_copy
from topokit_trainer.runner.algorithms.push_pull import PushPull
from topokit_trainer.runner.algorithms.relay import parents_and_subtree_sizes

from support.cases.algorithms import case_of
from support.cases.problems import blobs, linear, settings
from support.runner.workers import final_parameters


def trainer_for(schedule, report=None, **changes):
    return Trainer(schedule, settings(**changes), model=linear, data=blobs(), report=report)


# RelaySGD


@pytest.mark.parametrize("seed", [0, 1, 7, 19])
def test_nodes_of_a_tree_know_their_parents_and_subtrees(seed):
    tree = nx.random_labeled_tree(2 + 3 * seed, seed=seed)
    parent, size = parents_and_subtree_sizes(design_graph(tree).round(0), "")
    rooted = nx.bfs_tree(tree, 0)
    assert all(parent[j] == i for i, j in rooted.edges)
    assert all(size[i] == 1 + len(nx.descendants(rooted, i)) for i in tree)


# DSGD-CECA


def test_the_matrix_tells_which_copy_is_sent():
    for name in ("ceca-1p", "ceca-2p"):
        for n in (*range(2, 22, 2), 40):
            found = [find_sent_copy(matrix) for matrix in design(name, n).rounds]
            assert found == [1 - int(digit) for digit in f"{n - 1:b}"]
    # A round that sends both copies, or none, takes copy 0.
    swap, stay = np.array([[0, 1], [1, 0]]), np.eye(2)
    for first, second, sent in ((1 / 3, 1 / 3, 0), (0.0, 0.5, 1), (0.5, 0.0, 0), (0.0, 0.0, 0)):
        rows = np.hstack([(1 - first - second) * stay + first * swap, second * swap])
        assert find_sent_copy(MixingMatrix.from_matrix(np.vstack([rows, rows]))) == sent


# Exact diffusion


@pytest.mark.parametrize("nodes", [4, 24])
def test_even_rings_are_at_the_stability_limit_and_are_damped(nodes):
    (note,) = trainer_for(design("ring", nodes), algorithm="exact-diffusion").algorithm.notes()
    assert note.startswith(f"ring-{nodes} has the smallest eigenvalue -0.3333, which can make exact diffusion (D2)")
    assert "mixes with 0.5 I + 0.5 W" in note
    assert trainer_for(design("ring", nodes + 1), algorithm="exact-diffusion").nodes.scale == 1
    assert trainer_for(design("ring", nodes), algorithm="exact-diffusion", scale_weights="no").nodes.scale == 1


# Push-pull


def perron(matrices):
    """The left eigenvector of 1 of a product, the first matrix rightmost; it sums to one."""
    period = np.linalg.multi_dot([np.eye(len(matrices[0])), *matrices[::-1]])
    values, vectors = np.linalg.eig(period.T)
    vector = np.real(vectors[:, np.argmin(np.abs(values - 1))])
    return vector / vector.sum()


@pytest.mark.parametrize("name", ["push-pull", "push-pull, several rounds"])
def test_shares_are_left_perron_vectors_of_the_period_from_each_round_on(name):
    trainer, gains = case_of(name), []
    n, period = trainer.schedule.nodes, trainer.schedule.period
    for step in range(period):
        shares = trainer.algorithm.averages(trainer.nodes)[""].numpy()
        rounds = [trainer.schedule.round(step + t).to_dense() for t in range(period)]
        assert np.abs(shares - perron([W[:n, :n] for W in rounds])).max() < 1e-12
        gains.append(shares @ perron([W[n:, n:].T for W in rounds[::-1]]))
        trainer.algorithm.step(trainer.nodes, step)
    if period == 1:
        assert shares.tolist() == [1.0] + [0.0] * (n - 1)
        assert prove_push_pull(trainer.schedule.rounds).pull_weights == {0: 1}
        assert trainer.algorithm.notes() == []
    else:
        assert f"with {np.mean(gains):.3g} times the learning rate" in trainer.algorithm.notes()[0]


def test_too_many_nodes_for_push_pull_are_refused():
    with pytest.raises(InputError, match="for at most 2,000 nodes; tree-push-pull-2001 has 2,001"):
        PushPull().check(design("tree-push-pull", 2001), SimpleNamespace(needs_closure=False))


# Push-sum


def test_small_push_sum_weights_get_a_note():
    # Each node sends one half on, and the rest to the first node: weights fall by half from node to node.
    chain = nx.DiGraph([(i, i + 1) for i in range(7)] + [(i, 0) for i in range(1, 8)])
    schedule = design_graph(chain, "push-sum")
    weights = [np.ones(8)]
    for _ in range(100):
        weights.append(schedule.round(0).to_dense() @ weights[-1])
    lowest = np.min(weights, axis=0)
    (note,) = trainer_for(schedule).algorithm.notes()
    assert f"the weight of node {lowest.argmin()} falls to {lowest.min():.2g}" in note
    assert f"steps up to {1 / lowest.min():.0f} times as long" in note
    assert case_of("push-sum").algorithm.notes() == []


def test_doubly_stochastic_rounds_make_push_sum_dsgd():
    finals = []
    for algorithm in ("dsgd", "push-sum"):
        trainer = trainer_for(design_matrix([[0.5, 0.3, 0.2], [0.2, 0.5, 0.3], [0.3, 0.2, 0.5]]), algorithm=algorithm)
        trainer.run()
        finals.append(final_parameters(trainer).tobytes())
    assert finals[0] == finals[1]
