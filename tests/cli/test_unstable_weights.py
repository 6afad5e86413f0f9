"""Weights that diverge with momentum: `design` warns of them, and `train` repairs them."""

import inspect
import json
import re
import shlex

import networkx as nx
import numpy as np
import pytest

from topokit import Schedule

WARNING = "training with SGD's momentum can diverge"
STAR = ("star", "-n", 12, "--weights", "laplacian")
GRAPHS = {
    "star": nx.star_graph(11),
    "karate": nx.karate_club_graph(),
    "windmill": nx.windmill_graph(4, 5),
    "wheel": nx.wheel_graph(14),
    "lollipop": nx.lollipop_graph(7, 5),
    "hubs": nx.barabasi_albert_graph(20, 1, seed=1),
    "bipartite": nx.complete_bipartite_graph(2, 12),
    "families": nx.florentine_families_graph(),
    "tree": nx.balanced_tree(3, 2),
    "small-world": nx.connected_watts_strogatz_graph(20, 4, 0.3, seed=0),
    "grid": nx.grid_2d_graph(4, 4),
    "ring": nx.cycle_graph(12),
}
REPAIR = "shrinks the weights of the hubs' edges"
MAX_LOSS_OVER_METROPOLIS = 1.3


def write_graph(graph):
    named = nx.relabel_nodes(graph, {node: f"n{k}" for k, node in enumerate(graph)})
    nx.write_edgelist(named, "my net.txt", data=False)


def remedy(outcome):
    text = outcome.stderr.replace("\\\n", " ")
    return shlex.split(re.search(r"To avoid that, run:\s+topokit (.*)", text)[1])


@pytest.mark.parametrize(
    "line",
    [
        "'my net.txt' --weights laplacian",
        "--weights=sdp 'my net.txt' --json",
        pytest.param("'my net.txt' --add-edges 1 --weights laplacian", marks=pytest.mark.integration),
        pytest.param("'my net.txt' --weights laplacian --for training", marks=pytest.mark.integration),
        pytest.param("--learn -n 8 --edges 7 --weights laplacian", marks=pytest.mark.integration),
    ],
)
@pytest.mark.parametrize("is_piped", [False, True])
def test_design_names_the_node_and_prints_a_command_for_nonnegative_weights(run, screen, rough_bounds, line, is_piped):
    command = run if is_piped else screen
    write_graph(nx.Graph((leaf, "hub") for leaf in range(9)))
    outcome = command("design", *shlex.split(line), "-o", "s.json")
    schedule = Schedule.load("s.json")
    self_weights = np.asarray(schedule).diagonal()
    node = (schedule.labels or range(schedule.nodes))[self_weights.argmin()]
    assert f"node {node} has the self weight {self_weights.min():.2f}, so {WARNING}" in " ".join(outcome.stderr.split())
    again = command(*remedy(outcome))
    assert (again.status, "diverge" in again.stderr) == (0, False)
    assert np.asarray(Schedule.load("s.json")).min() >= 0


@pytest.mark.integration
@pytest.mark.parametrize(
    ("line", "weights"),
    [
        ("star -n 8 --add-edges 1", "fmmc+metropolis"),
        ("--learn -n 8 --edges 7", "fmmc"),
        ("learned:edges=7 -n 8", "fmmc"),
        ("ring -n 8 --add-edges 1", "laplacian+metropolis"),
        ("learned:degree=3 -n 8", "laplacian"),
    ],
)
def test_the_default_weights_of_a_search_do_not_diverge(run, rough_bounds, line, weights):
    outcome = run("design", *line.split(), "-o", "s.json")
    schedule = Schedule.load("s.json")
    assert (schedule.origin.weights, "diverge" in outcome.stderr) == (weights, False)
    assert np.asarray(schedule).diagonal().min() >= (-1e-9 if "fmmc" in weights else -0.4)


def star_matrix(nodes):
    return np.eye(nodes) - 2 / (nodes + 1) * nx.laplacian_matrix(nx.star_graph(nodes - 1)).toarray()


@pytest.mark.integration
@pytest.mark.parametrize(
    "line",
    [
        "design star_matrix.py:one -n 12",
        "design star_rounds.py:two -n 12",
        "active-nodes star -n 24 -T 10000 --weights laplacian",
    ],
)
def test_the_remedy_works_for_the_matrices_of_a_function_and_for_active_nodes(run, tmp_path, line):
    functions = "one = lambda n: star_matrix(n)\ntwo = lambda n: [star_matrix(n), star_matrix(n)[::-1, ::-1]]\n"
    imports = "import networkx as nx, numpy as np\n"
    for file in re.findall(r"\w+\.py", line):  # each case has its own, because a process imports a name only once
        (tmp_path / file).write_text(imports + inspect.getsource(star_matrix) + functions)
    outcome = run(*line.split(), "-o", "s.json")
    assert WARNING in outcome.stderr
    again = run(*remedy(outcome))
    assert (again.status, "diverge" in again.stderr) == (0, False)
    assert Schedule.load("s.json").round(0).weight.min() >= 0


def test_only_milder_negative_weights_keep_their_note(screen):
    grid, star = (screen("design", name, "-n", 12, "--weights", "laplacian").stderr for name in ("grid", "star"))
    assert (grid.count("are negative"), "diverge" in grid) == (1, False)
    assert (star.count("are negative"), "diverge" in star) == (0, True)


@pytest.mark.parametrize(
    ("options", "notes"),
    [
        ("--momentum 0.9", 1),
        ("--momentum 0.9 --order cta --local-steps 2", 1),
        ("--momentum 0.9 --algorithm push-sum", 1),
        ("--momentum 0.9 --order awc --scale-weights no", 1),
        ("--momentum 0.9 --order awc", 0),
        ("--momentum 0.9 --correct-drift", 0),
        ("--momentum 0.9 --momentum-mixing mixed", 0),
        ("--momentum 0.9 --rounds-per-step 2", 0),
        ("--momentum 0.9 --algorithm allreduce", 0),
        ("--optimizer adamw", 0),
        ("", 0),
    ],
)
def test_train_repairs_only_unscaled_weights_with_local_momentum(run, options, notes):
    outcome = run("train", *STAR, "--steps", 2, "--gradients", "vmap", *options.split())
    assert (outcome.status, outcome.stderr.count(WARNING)) == (0, notes)
    assert (REPAIR in outcome.stderr) == (notes and "--scale-weights no" not in options)


@pytest.mark.integration
def test_train_names_the_same_cause_before_the_first_step_and_after_the_divergence(run):
    lines = run("train", *STAR, "--momentum", 0.9, "--steps", 60, "--scale-weights", "no").stderr.splitlines()
    first, last = (k for k, line in enumerate(lines) if WARNING in line)
    steps = [k for k, line in enumerate(lines) if line.startswith("step ")]
    assert first < steps[0] < last
    assert lines[last].endswith(lines[first].removeprefix("note: "))
    assert lines[first].endswith("--scale-weights auto repairs that")


@pytest.mark.slow
@pytest.mark.parametrize("name", GRAPHS)
def test_each_design_trains_without_an_option(run, name):
    write_graph(GRAPHS[name])
    losses = {}
    for weights in ("metropolis", "laplacian", "sdp", "fmmc"):
        designed = run("design", "my net.txt", "--weights", weights, "-o", "s.json")
        trained = run("train", "s.json", "--momentum", 0.9, "--steps", 200, "--eval-every", 200, "--json")
        assert (REPAIR in trained.stderr) == (WARNING in designed.stderr)
        losses[weights] = json.loads(trained.stdout)["node_loss_mean"]
    assert max(losses.values()) <= MAX_LOSS_OVER_METROPOLIS * losses["metropolis"], losses
