"""Training with the random rounds of a user's function."""

import json
import sys

import networkx as nx
import numpy as np
import pytest
import torch
import torch.distributed as dist

import topokit
from topokit import InputError
from topokit.network import Network
from topokit_trainer import GossipMixer, TrainConfig, compare_runs, sweep, train
from topokit_trainer.experiments.tables.predicted import with_predicted_seconds
from topokit_trainer.runner.folder.function_record import (
    has_recorded_rounds,
    options_of_function,
    record_of_function,
    save_first_rounds,
    schedule_of_record,
)
from topokit_trainer.runner.folder.stored_run import StoredRun

from support.processes.ranks import run_ranks
from support.random_functions import pairs

ROUNDS = 80  # more than are drawn when the schedule is designed
MODULE = """
import networkx as nx
import numpy as np

def sparse(nodes, t, seed, chance=0.2):
    return nx.gnp_random_graph(nodes, chance, seed=np.random.default_rng([seed, t]))

def lazy(graph):
    return np.eye(len(graph)) - nx.laplacian_matrix(graph) / 4
"""


def config(**settings):
    return TrainConfig(**{"problem": "quadratic:zeta=3", "lr": 0.01, "steps": ROUNDS, **settings})


def end_of(result):
    return result.metrics[-1]["consensus_distance"]


def changed_in(rounds):
    return lambda nodes, t, seed: pairs(nodes, t, seed + 1000 * (t in rounds))


@pytest.mark.parametrize(
    "link_failures", [0, 0.1, np.array([[0, 1, 2, 3], [1, 0, 4, 5], [2, 4, 0, 6], [3, 5, 6, 0]]) / 10]
)
def test_a_record_has_the_hash_of_its_schedule_and_its_first_rounds(link_failures, tmp_path):
    schedule = topokit.design(pairs, 4, seed=2, link_failures=link_failures)
    save_first_rounds(schedule, tmp_path / "rounds.npz")
    recorded = schedule_of_record(json.loads(json.dumps(record_of_function(schedule, 5))), tmp_path / "rounds.npz")
    assert (recorded, recorded.name, recorded.claims) == (schedule, schedule.name, schedule.claims)
    assert options_of_function(schedule, 2) is None  # no command can name the function
    for t in (0, 7, 99):
        assert recorded.round(t).to_dense() == pytest.approx(schedule.round(t).to_dense())
    with pytest.raises(InputError, match="holds no code"):
        recorded.round(500)


@pytest.mark.integration
def test_stored_runs_get_the_predicted_seconds_of_the_sweep_and_a_plot(tmp_path, monkeypatch):
    from topokit_cli.main import main

    out = tmp_path / "runs"
    runs = sweep([pairs, "ring"], config(steps=120), nodes=4, link_failures=[0, 0.3], out=out)
    network = Network.uniform(4, "1Mbit/s")
    seconds = [
        {run.name: run.last()["predicted_seconds"] for run in with_predicted_seconds(each, network, "1ms").records}
        for each in (runs, compare_runs(out))
    ]
    assert len(seconds[0]) == 4
    assert seconds[1] == pytest.approx(seconds[0])
    options = ["--bandwidth", "1Mbit/s", "--step-time", "1ms", "--plot", str(tmp_path / "runs.png")]
    monkeypatch.setattr(sys, "argv", ["topokit", "compare-runs", str(out), *options])
    assert not main()
    assert (tmp_path / "runs.png").exists()


@pytest.mark.parametrize(
    ("parameters", "has_options"),
    [({}, True), ({"tag": "b"}, True), ({"keys": [3]}, False), ({"tag": "a:b"}, False), ({"tag": "5"}, False)],
)
def test_a_run_gets_a_settings_file_only_if_that_gives_the_same_rounds(parameters, has_options, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "keyed", raising=False)
    (tmp_path / "keyed.py").write_text(
        MODULE + "def keyed(nodes, t, seed, keys=(1, 2), tag='a'):\n    return sparse(nodes, t, seed + sum(keys))"
    )
    schedule = topokit.design("keyed:keyed", 3, **parameters)
    options = options_of_function(schedule, 0)
    assert (options is not None) == has_options
    if options:
        assert topokit.as_schedule(options["schedule"], 3) == schedule


def test_a_record_notices_changes_anywhere_in_a_long_run(monkeypatch):
    monkeypatch.setattr("topokit_trainer.runner.folder.function_record.MAX_HASHED_ROUNDS", 50)
    record = record_of_function(topokit.design(pairs, 8), 10**6)
    assert has_recorded_rounds(topokit.design(changed_in(range(10**6, 10**7)), 8), record)
    for rounds in (range(999_000, 10**7), range(20_000, 10**6, 10)):
        assert not has_recorded_rounds(topokit.design(changed_in(rounds), 8), record)


@pytest.mark.integration
def test_a_run_uses_the_functions_rounds_and_resumes_only_with_them(tmp_path):
    listed = topokit.as_schedule([pairs(8, t, 3) for t in range(ROUNDS + 10)])
    train(pairs, config(seed=3, out=tmp_path), nodes=8)
    assert not {"schedule.json", "run.toml"} & {file.name for file in tmp_path.iterdir()}
    longer = config(seed=3, steps=ROUNDS + 10, out=tmp_path)
    changed_early = changed_in([3])
    changed_early.__name__ = "pairs"
    with pytest.raises(InputError, match=r"their functions return other rounds.*holds no code"):
        train(changed_early, longer, nodes=8)
    with pytest.raises(InputError, match=r"returns other rounds than for the run in .* restore that function"):
        train(changed_in([70]), longer, nodes=8)
    resumed = train(lambda nodes, t, seed: pairs(nodes, t, seed), longer, nodes=8)
    assert end_of(resumed) == pytest.approx(end_of(train(listed, config(seed=3, steps=ROUNDS + 10))))

    train("ring", config(out=tmp_path, overwrite=True), nodes=8)
    assert StoredRun(tmp_path).schedule().name == "ring-8"


@pytest.mark.slow
def test_the_seeds_of_a_sweep_draw_their_own_rounds_also_on_workers(tmp_path):
    def anonymous():
        return {"mine": lambda nodes, t, seed: pairs(nodes, t, seed)}

    settings = {"nodes": 4, "seed": [0, 1], "link_failures": [0, 0.2], "out": tmp_path}
    runs = sweep(anonymous(), config(steps=5), jobs=2, **settings)
    assert [len(seeds) for seeds in runs.methods.values()] == [2, 2]
    stored = [run.schedule() for run in StoredRun(tmp_path).runs_in_subfolders()]
    assert sorted(schedule.rule.without_failures.seed for schedule in stored) == [0, 0, 1, 1]
    written = {file: file.stat().st_mtime_ns for file in tmp_path.glob("*/summary.json")}
    assert sweep(anonymous(), config(steps=5), **settings).methods.keys() == runs.methods.keys()
    assert len(written) == 4
    assert written == {file: file.stat().st_mtime_ns for file in written}


@pytest.mark.slow
def test_the_command_trains_on_four_ranks_and_resumes_from_its_settings(tmp_path, monkeypatch):
    from topokit_cli.main import main

    (tmp_path / "my_random.py").write_text(MODULE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.delitem(sys.modules, "my_random", raising=False)

    def run(words):
        monkeypatch.setattr(sys, "argv", ["topokit", "train", *words.split()])
        assert not main()

    common = "my_random:sparse:chance=0.5 -n 4 --weights my_random:lazy --link-failures 0.1 --seed 2"
    run(f"{common} --problem quadratic:zeta=3 --lr 0.01 --steps 20 --processes 4 --out ranks")
    run("ranks/run.toml --steps 30 --processes 1")
    run(f"{common} --problem quadratic:zeta=3 --lr 0.01 --steps 30 --out alone")
    ends = [StoredRun(tmp_path / name).metrics()[-1]["consensus_distance"] for name in ("ranks", "alone")]
    assert ends[0] == pytest.approx(ends[1], rel=1e-4)


def mix_on_rank(*_):
    model = torch.nn.Linear(4, 1, bias=False)
    mixer = GossipMixer(model, lambda nodes, t, seed: pairs(nodes, t, seed))
    rows = []
    for _ in range(ROUNDS):
        with torch.no_grad():
            model.weight.copy_(torch.eye(4)[dist.get_rank()])
        mixer.mix()
        rows.append(model.weight[0].tolist())
    state = mixer.state_dict()
    GossipMixer(torch.nn.Linear(4, 1, bias=False), pairs).load_state_dict(state)
    with pytest.raises(InputError, match="the state was saved with the schedule"):
        GossipMixer(torch.nn.Linear(4, 1, bias=False), changed_in([3, 4, 5])).load_state_dict(state)
    with pytest.raises(InputError, match="schedule"):
        GossipMixer(model, lambda nodes, t, seed: pairs(nodes, t, dist.get_rank()))
    return rows


@pytest.mark.integration
def test_the_mixer_applies_the_functions_rounds_on_real_ranks():
    applied = np.array(run_ranks(mix_on_rank, 4)).transpose(1, 0, 2)
    schedule = topokit.design(pairs, 4)
    assert applied == pytest.approx(np.array([schedule.round(t).to_dense() for t in range(ROUNDS)]))


def own_rounds(nodes, t, seed=7):
    return pairs(nodes, t, seed)


def own_graph(nodes, seed=7):
    return nx.random_labeled_tree(nodes, seed=seed)


@pytest.mark.integration
@pytest.mark.parametrize("function", [own_rounds, own_graph])
@pytest.mark.parametrize("is_sweep", [False, True])
def test_a_run_in_which_0_replaced_the_own_seed_keeps_its_graph(function, is_sweep, tmp_path, monkeypatch):
    def stored_seed(out, steps):
        if is_sweep:
            sweep([function], nodes=6, seed=[0, 1], problem="quadratic", lr=0.01, steps=steps, out=out)
            (out,) = out.glob("*-seed0")
        else:
            train(function, config(steps=steps, out=out), nodes=6)
        return StoredRun(out).schedule().origin.seed

    monkeypatch.setattr(StoredRun, "first_version", lambda run: "0.19.0")
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("topokit.building.named.Name.own_seed", 0)
        assert stored_seed(tmp_path / "old", 2) == 0
    assert stored_seed(tmp_path / "old", 4) == 0
    assert stored_seed(tmp_path / "new", 2) == stored_seed(tmp_path / "new", 4) == 7


def own_weights(graph, seed=7):
    laplacian = nx.laplacian_matrix(graph).toarray()
    return np.eye(len(graph)) - laplacian / (4 + seed)


@pytest.mark.integration
@pytest.mark.parametrize(("what", "weights"), [(own_rounds, None), (own_graph, None), ("ring", own_weights)])
def test_a_sweep_does_not_draw_the_own_seed_twice(what, weights, tmp_path):
    for seeds in ([0, 1], [0, 1, 7]):  # the second sweep adds the function's own seed
        table = sweep([what], nodes=6, weights=weights, seed=seeds, problem="quadratic", lr=0.01, steps=2, out=tmp_path)
        assert len({StoredRun(run).schedule().content_hash for run in tmp_path.glob("*-seed*")}) == len(seeds)
        for each in (table, compare_runs(tmp_path)):
            assert [len(runs) for runs in each.methods.values()] == [len(seeds)]
