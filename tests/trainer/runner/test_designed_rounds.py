"""On the rounds that `design` makes for given links, each method trains, or says at the start which one does.

All nodes have a loss with the curvature 1, so the learning rate is also the rate times the curvature. The options of
the mixer appear under their names in `train`, which runs the same rounds.
"""

import re
from functools import cache, partial
from itertools import takewhile
from math import inf
from pathlib import Path

import networkx as nx
import numpy as np
import pytest
from torch import nn

from topokit import Schedule, design, recommend
from topokit.errors import InputError
from topokit_trainer import Problem, train
from topokit_trainer.runner.config.catalog import ALGORITHMS
from topokit_trainer.runner.config.problem_specs import MATRIX_ONLY_METHODS

from support.cases.problems import CLASSES, FEATURES, blobs

EXAMPLES = Path(__file__).parents[3] / "docs" / "examples"
GRAPHS = {"path": nx.path_graph(8), "star": nx.star_graph(7), "ring": nx.cycle_graph(9)}

MOMENTUM = {"momentum": 0.9}
OF_DSGD = {
    "local momentum": MOMENTUM,
    "mixed momentum": MOMENTUM | {"momentum_mixing": "mixed"},
    "quasi-global": MOMENTUM | {"momentum_mixing": "quasi-global"},
    "corrected": {"correct_drift": True},
    "corrected momentum": MOMENTUM | {"correct_drift": True},
    "int8": {"message_dtype": "int8"},
    "every 4": {"local_steps": 4},
    "plain": {},
}
OF_OUTER_STEPS = {
    "fragments": {"local_steps": 2, "fragments": 2},
    "overlap": {"local_steps": 2, "outer_overlap": 1},
    "bf16": {"outer_compressor": "bf16"},
    "int:4": {"outer_compressor": "int:4"},
}
METHODS = {name: {"algorithm": name} for name in ALGORITHMS}
METHODS |= {f"{order}, {name}": {"order": order} | own for order in ("atc", "awc") for name, own in OF_DSGD.items()}
METHODS |= {
    f"{algorithm}, {name}": {"algorithm": algorithm} | own
    for algorithm in ("gossip-diloco", "noloco", "gasloc")
    for name, own in OF_OUTER_STEPS.items()
}
METHODS |= {
    "cta": {"order": "cta"},
    "slowmo": {"outer_every": 10},
    "gradient-tracking, momentum": MOMENTUM | {"algorithm": "gradient-tracking"},
    "gossip-diloco, mixed": {"algorithm": "gossip-diloco", "momentum_mixing": "mixed"},
    "noloco, momentum 0.9": {"algorithm": "noloco", "outer_momentum": 0.9},
    "squarm-sgd": MOMENTUM | {"algorithm": "squarm-sgd", "compressor": "sign", "trigger": "constant:0.01"},
    "sparq-sgd": {"algorithm": "sparq-sgd", "compressor": "top-k:0.5", "local_steps": 2},
    "choco-sgd": {"algorithm": "choco-sgd", "compressor": "qsgd:16"},
}
ADVICE = re.compile(r"use --algorithm ([\w-]+)( --correct-drift)?")
# Other refusals name the kind of schedule that the algorithm is for, or the option to drop.
WAY_OUT = re.compile(r"topolog|runs teleport schedules|hyper-cuboid|train without it|; use ")


def pairs(nodes, weight, *matchings):
    """Return the schedule in which each round mixes the pairs of one matching."""
    graphs = [nx.compose(nx.empty_graph(nodes), nx.Graph(matching)) for matching in matchings]
    return Schedule.cyclic([np.eye(nodes) - weight * nx.laplacian_matrix(graph).toarray() for graph in graphs])


STAR = pairs(4, 0.8, [(0, 1)], [(0, 2)], [(0, 3)])
PATH = pairs(6, 0.85, [(0, 1), (2, 3), (4, 5)], [(1, 2), (3, 4)])


def parabolas(nodes):
    shifts = 0.1 * np.random.default_rng(0).standard_normal((nodes, 4))
    return Problem(lambda x, index: x - 1 + (shifts - shifts.mean(axis=0))[index], 4, optimum=np.ones(4))


def is_long(options):
    """Only a long run at a low rate shows a slow instability. Exact means have none, and compression takes long."""
    is_compressed = "compressor" in options or options.get("outer_compressor") == "int:4"
    return ALGORITHMS[options.get("algorithm", "dsgd")].averaging == "round" and not is_compressed


def run(schedule, rate, options):
    """Return whether a run has trained, the notes before its first step, and all its lines."""
    lines = []
    algorithm = options.get("algorithm", "dsgd")
    steps = 400 if is_long(options) else 60
    if algorithm in MATRIX_ONLY_METHODS["algorithm"]:
        task = {"model": partial(nn.Linear, FEATURES, CLASSES), "data": blobs(600), "dtype": "float64"}
        task, steps, metric = task | {"batch_size": 8, "gradients": "vmap"}, 60, "node_loss_mean"
    else:
        task, metric = {"problem": parabolas}, "distance_to_optimum"
    lr = rate * (1 - options.get("momentum", 0)) / options.get("local_steps", 1)
    first, *_, last = train(
        schedule, lr=lr, steps=steps, eval_every=steps, perturb=0.3, report=lines.append, **task, **options
    ).metrics
    end = inf if last[metric] is None else last[metric]
    notes = list(takewhile(lambda line: line.startswith("note: "), lines))
    return end < first[metric] * (0.8 if rate > 0.1 else 1), notes, lines


def fault_of(schedule, rate, options):
    """Return what is wrong with one cell of the table, or None."""
    try:
        has_trained, notes, _ = run(schedule, rate, options)
        said = next((note for note in notes if "can diverge" in note), "")
    except InputError as error:
        has_trained, said = bool(WAY_OUT.search(str(error))), str(error)
    if advice := ADVICE.search(said):
        advised = {"algorithm": advice[1], "correct_drift": bool(advice[2]), "momentum": options.get("momentum", 0.0)}
        return None if run(schedule, rate, advised)[0] else f"the advice fails: {said}"
    return None if has_trained else said or "it fails without a word"


@cache
def designed(graph, peers):
    if graph == "sensors":
        labels = EXAMPLES / "sensor-labels.csv"
        return recommend(EXAMPLES / "sensors.gml", goal="training", max_degree=peers, label_counts=labels).best.schedule
    return recommend(GRAPHS[graph], goal="training", max_degree=peers).best.schedule


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("peers", [1, 2])
@pytest.mark.parametrize("graph", [*GRAPHS, "sensors"])
def test_every_method_trains_or_suggests_an_alternative(graph, peers, method):
    options = METHODS[method]
    high = 0.2 if options.get("order") == "awc" else 0.5  # overlapped steps scale only weights that allow under 0.25
    for rate in (high, 0.001) if is_long(options) else (high,):
        assert fault_of(designed(graph, peers), rate, options) is None, rate


@pytest.mark.integration
@pytest.mark.parametrize(("method", "rate"), [("gradient-tracking", 0.5), ("gasloc", 0.001), ("exact-diffusion", 0.5)])
def test_unstable_methods_suggest_one_that_trains(method, rate):
    assert fault_of(STAR, rate, METHODS[method]) is None


@pytest.mark.integration
@pytest.mark.parametrize(
    ("schedule", "method", "rate"),
    [(PATH, "gradient-tracking", 0.5), (PATH, "gradient-tracking, momentum", 0.5), (STAR, "gasloc", 0.001)],
)
def test_a_diverging_run_names_the_unstable_method_at_its_start_and_end(schedule, method, rate):
    has_trained, notes, lines = run(schedule, rate, METHODS[method])
    assert not has_trained
    cause = next(note for note in notes if "can diverge" in note).removeprefix("note: ")
    assert lines[-1].endswith(f"; {cause}")


@pytest.mark.parametrize("topology", ["ring", "one-peer-exponential"])
@pytest.mark.parametrize("algorithm", ["gradient-tracking", "gasloc", "noloco"])
def test_stable_pairs_get_no_note(algorithm, topology):
    lines = []
    train(design(topology, 16), problem=parabolas, algorithm=algorithm, steps=1, report=lines.append)
    assert "diverge" not in " ".join(lines)


def test_the_advice_omits_the_drift_correction_where_that_is_refused():
    star = pairs(20, 0.5, *([(0, leaf)] for leaf in range(1, 20)))
    with pytest.raises(InputError, match="drift correction is unstable"):
        train(star, problem=parabolas, correct_drift=True)
    with pytest.raises(InputError, match=r"use --algorithm dsgd$"):
        train(star, problem=parabolas, algorithm="exact-diffusion")


def test_the_advice_omits_the_drift_correction_for_other_optimizers():
    with pytest.raises(InputError, match=r"use --algorithm dsgd$"):
        train("base-2", nodes=4, optimizer="muon", algorithm="exact-diffusion")
