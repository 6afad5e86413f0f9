"""Each kind of exact mean equals the all-reduce, also with the rounds per step or the stored runs of the tree."""

from contextlib import nullcontext
from functools import cache

import networkx as nx
import numpy as np
import pytest
from torch import nn

from topokit import Schedule, recommend, with_failures
from topokit.errors import InputError, InputWarning
from topokit.kinds import Cyclic
from topokit.schedule.shortened import as_replacement_of, padded_to_step, replaces
from topokit_trainer import sweep, train
from topokit_trainer.gossip import GossipMixer
from topokit_trainer.runner.stored_run import StoredRun

from support.cases.other_results import group_on
from support.gossip import whole_steps
from support.gossip.workers import run_all
from support.released.older import as_older_release, older_state

pytestmark = pytest.mark.integration

GRAPHS = {
    "factor-means": nx.ladder_graph(3),
    "merged-groups": nx.octahedral_graph(),
    "euclid": nx.complete_graph(6),
}
TREE_ROUNDS = 5  # on each of these graphs
PROBLEM = {"problem": "quadratic:zeta=3", "lr": 0.02, "checkpoint_every": 2}


@cache
def mean_and_tree(name):
    """Return the best schedule, and the tree without a recipe, as topokit 0.12 stored it."""
    best, tree = recommend(GRAPHS[name], goal="exact-mean", max_degree=1).candidates
    assert (best.name, tree.rounds) == (name, TREE_ROUNDS)
    provenance = {key: value for key, value in tree.schedule.provenance.items() if key != "recipe"}
    return best.schedule, Schedule.of(tree.schedule.rule, provenance=provenance)


@pytest.mark.dist
@pytest.mark.timeout(600)
def test_on_real_ranks_momentum_sgd_equals_ddp():
    one_way = recommend(nx.cycle_graph(6, nx.DiGraph), goal="exact-mean").best.schedule
    calls = {"one-way": (whole_steps.with_mixer, one_way, one_way.period, {})}
    for name in GRAPHS:
        mean, tree = mean_and_tree(name)
        calls[f"{name}, hook"] = (whole_steps.with_ddp, mean)
        calls[f"{name}, corrected"] = (whole_steps.with_mixer, mean, TREE_ROUNDS, {"correct_drift": True})
        for rounds in (mean.period, TREE_ROUNDS):
            calls[f"{name}, {rounds}"] = (whole_steps.with_mixer, mean, rounds, {})
            calls[f"{name}, {rounds}, resumed"] = (whole_steps.with_changed_design, (tree, TREE_ROUNDS), (mean, rounds))
    calls["ddp"] = (whole_steps.with_ddp,)  # after a mixer, which creates the process group
    results = run_all(6, calls, timeout=500)
    for name in calls:
        np.testing.assert_allclose(results[name], results["ddp"], rtol=0, atol=1e-12, err_msg=name)


def test_a_single_rank_accepts_the_rounds_of_the_tree():
    mixer = GossipMixer(nn.Linear(2, 2), mean_and_tree("factor-means")[0], rounds_per_step=TREE_ROUNDS)
    mixer.mix()
    assert mixer.rounds == TREE_ROUNDS


@pytest.mark.parametrize("is_fixed", [True, False])
@pytest.mark.parametrize("name", GRAPHS)
def test_new_and_stored_runs_equal_the_all_reduce(name, is_fixed, tmp_path):
    mean, tree = mean_and_tree(name)
    rounds = TREE_ROUNDS if is_fixed else mean.period
    expected = train(mean, algorithm="allreduce", steps=6, out=tmp_path / "all", **PROBLEM).final["gradient_norm"]
    for first, first_rounds in ((mean, rounds), (tree, TREE_ROUNDS)):
        options = PROBLEM | {"out": tmp_path / first.name}
        train(first, rounds_per_step=first_rounds, steps=2, **options)
        as_older_release(options["out"])
        with pytest.warns(InputWarning, match="longer exact mean") if first is tree else nullcontext():
            final = train(mean, rounds_per_step=rounds, steps=6, **options).final
        assert (final["gradient_norm"], final["round"]) == (pytest.approx(expected, rel=1e-6), 6 * first_rounds)


def test_a_stored_sweep_continues_in_its_folders(tmp_path):
    mean, tree = mean_and_tree("factor-means")
    sweep([tree], rounds_per_step=tree.period, seed=[0, 1], steps=2, out=tmp_path, **PROBLEM)
    as_older_release(tmp_path)
    with pytest.warns(InputWarning, match="older release"):
        sweep([mean], rounds_per_step=mean.period, seed=[0, 1, 2], steps=4, out=tmp_path, **PROBLEM)
    assert [Schedule.load(file) for file in tmp_path.glob("*/schedule.json")] == [tree] * 3


def rounds_by_row(folder):
    rounds = {}
    for file in folder.glob("*/config.json"):
        row = file.parent.name.partition("-seed")[0]
        rounds.setdefault(row, set()).add(StoredRun(file.parent).settings_or_empty()["rounds_per_step"])
    return rounds


def test_stored_and_new_rivals_have_the_rounds_of_the_stored_mean(tmp_path):
    mean, tree = mean_and_tree("factor-means")
    options = PROBLEM | {"nodes": 6, "out": tmp_path, "steps": 2}
    sweep([tree, "ring"], rounds_per_step=tree.period, **options)
    as_older_release(tmp_path)
    with pytest.warns(InputWarning, match="older release"):
        result = sweep([mean, "ring", "star"], rounds_per_step=mean.period, seed=[0, 1], **options)
    assert list(rounds_by_row(tmp_path).values()) == [{TREE_ROUNDS}] * 3
    assert any(f"rounds per step are {TREE_ROUNDS} for" in note for note in result.notes)


def test_a_rival_keeps_rounds_that_are_its_own_or_that_it_has_stored(tmp_path):
    mean, tree = mean_and_tree("factor-means")
    options = PROBLEM | {"nodes": 6, "out": tmp_path, "steps": 2}
    stored = {"schedule": "ring", "rounds_per_step": mean.period}
    sweep(methods={"mean": {"schedule": tree}, "stored": stored}, rounds_per_step=tree.period, **options)
    as_older_release(tmp_path)
    methods = {"mean": {"schedule": mean}, "stored": {"schedule": "ring"}, "own": stored}
    with pytest.warns(InputWarning, match="older release"):
        result = sweep(methods=methods, rounds_per_step=mean.period, **options)
    assert rounds_by_row(tmp_path) == {"mean": {TREE_ROUNDS}, "stored": {mean.period}, "own": {mean.period}}
    assert any(f"{TREE_ROUNDS} for mean, but {mean.period} for stored and own" in note for note in result.notes)


def test_a_mean_replaces_only_a_longer_shortening_of_the_same_tree():
    mean, tree = mean_and_tree("factor-means")
    longer = as_replacement_of(tree, Schedule.of(Cyclic([*mean.rounds, mean.round(0)], mixing=mean.mixing)))
    assert replaces(mean, longer)
    assert not replaces(longer, mean)
    assert not replaces(mean, padded_to_step(mean, TREE_ROUNDS))  # idle rounds do not count


def test_a_new_sweep_on_the_tree_gets_another_row_for_the_shorter_mean(tmp_path):
    mean, tree = mean_and_tree("factor-means")
    for schedule in (tree, mean):
        sweep([schedule], rounds_per_step=TREE_ROUNDS, steps=2, out=tmp_path, **PROBLEM)
    assert {Schedule.load(file) for file in tmp_path.glob("*/schedule.json")} == {tree, mean}


def test_a_state_of_0_12_with_the_tree_of_another_graph_is_refused():
    mean, _ = mean_and_tree("factor-means")
    _, other_tree = mean_and_tree("euclid")
    state = older_state(group_on(other_tree).state_dict())
    del state["schedule file"]
    with pytest.raises(InputError, match="was saved with the schedule"):
        group_on(mean).load_state_dict(state)


def test_idle_rounds_keep_the_draws_of_the_failures():
    mean, _ = mean_and_tree("factor-means")
    padded = padded_to_step(with_failures(mean, link_failures=0.3, node_failures=0.1, seed=5), TREE_ROUNDS)
    assert padded.rule.base.period == TREE_ROUNDS > mean.period
    assert padded == with_failures(padded_to_step(mean, TREE_ROUNDS), link_failures=0.3, node_failures=0.1, seed=5)
