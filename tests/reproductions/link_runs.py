"""Train on given graphs with the recommended rounds and with their rivals."""

import json
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import date
from functools import cache, partial

import networkx as nx
import numpy as np
from topology_runs import small_images, small_model
from torch import nn
from torch.utils.data import TensorDataset
from training_runs import RESULTS_FOLDER, Result, Run, rounded

from topokit import Schedule, design, recommend, with_failures
from topokit.convergence.drift import UncorrectableError
from topokit.convergence.messages import expected_messages
from topokit.graphs.edge_colouring import decompose
from topokit.learned.rounds.simple import colour_classes, random_pairs, with_common_weight
from topokit_trainer import Data, TrainConfig, train

RESULTS = RESULTS_FOLDER / "links.jsonl"
STEPS, CLASSES, SAMPLES, TESTED = 1000, 10, 50_000, 2000
MESSAGES = 4  # per step, for the busiest node of the design and of each rival
ALL_REDUCE, ADVISED, REFUSED = "all-reduce", "advised", "refused"
DESIGN, HALVES, FOUR_PEERS, MATCHA = "design", "halves", "four peers", "matcha"
REMEDIES = {"plain": {}, "corrected": {"correct_drift": True}, "quasi-global": {"momentum_mixing": "quasi-global"}}


def sensors(nodes: int, radius: float, seed: int) -> nx.Graph:
    """Return the first connected random geometric graph from this seed on."""
    while not nx.is_connected(graph := nx.random_geometric_graph(nodes, radius, seed=seed)):
        seed += 1
    return graph


def balanced(shares: np.ndarray) -> np.ndarray:
    """Scale label shares so that all nodes, and all classes, have equally many samples."""
    for _ in range(500):
        shares = shares / shares.sum(axis=0)
        shares = shares / shares.sum(axis=1, keepdims=True)
    return shares


def dirichlet(graph: nx.Graph) -> np.ndarray:
    return balanced(np.random.default_rng(17).dirichlet([0.1] * CLASSES, len(graph)) + 1e-6)


def by_region(graph: nx.Graph) -> np.ndarray:
    """Each class lives around one place."""
    positions = np.array([graph.nodes[node]["pos"] for node in graph])
    centres = np.random.default_rng(18).random((CLASSES, 2))
    return balanced(np.exp(-((positions[:, None] - centres) ** 2).sum(axis=2) / 0.04) + 1e-9)


def equal(graph: nx.Graph) -> np.ndarray:
    return np.full((len(graph), CLASSES), 1 / CLASSES)


def in_order(graph: nx.Graph) -> np.ndarray:
    return np.eye(CLASSES).repeat(len(graph), axis=0).reshape(len(graph), CLASSES, CLASSES).mean(axis=1)


@dataclass(frozen=True)
class Setting:
    """A graph, its nodes' labels, and how they train. Tuning starts at `lr`."""

    make_graph: Callable[[], nx.Graph]
    shares: Callable[[nx.Graph], np.ndarray]
    lr: float
    options: dict = field(default_factory=lambda: {"momentum": 0.9})
    model: str = "mlp"
    lossy: bool = False


ADAMW = {"optimizer": "adamw"}
# The search's constants and the rule for the settings were chosen on other graphs.
SETTINGS = {
    "Southern women": Setting(nx.davis_southern_women_graph, dirichlet, 0.32),
    "Les Misérables": Setting(nx.les_miserables_graph, dirichlet, 0.32),
    "Florentine families, BatchNorm": Setting(nx.florentine_families_graph, dirichlet, 0.02, model="batch-norm"),
    "cliques, CNN": Setting(partial(nx.connected_caveman_graph, 4, 5), dirichlet, 0.16, model="cnn"),
    "sensors by region, AdamW": Setting(partial(sensors, 40, 0.28, 101), by_region, 0.08, ADAMW),
    "sensors, 10 to 70 % lost": Setting(partial(sensors, 32, 0.32, 201), dirichlet, 0.32, lossy=True),
    "scale-free": Setting(partial(nx.barabasi_albert_graph, 36, 2, seed=2), dirichlet, 0.32),
    "triangular lattice, sorted labels": Setting(partial(nx.triangular_lattice_graph, 4, 8), in_order, 0.32),
    # Unlike some of those above, these four did not serve to try out several rounds per step either.
    "hexagonal lattice": Setting(partial(nx.hexagonal_lattice_graph, 3, 3), dirichlet, 0.32),
    "Tutte graph, sorted labels": Setting(nx.tutte_graph, in_order, 0.32),
    "communities, AdamW": Setting(partial(nx.planted_partition_graph, 3, 8, 0.6, 0.05, seed=1), dirichlet, 0.08, ADAMW),
    "many sensors": Setting(partial(sensors, 104, 0.18, 301), dirichlet, 0.32),
    "small world, equal data": Setting(partial(nx.connected_watts_strogatz_graph, 30, 4, 0.1, seed=2), equal, 0.32),
}


@cache
def graph_of(name: str) -> nx.Graph:
    """Return the graph of a setting, with numbered nodes and without values on its edges."""
    graph = nx.convert_node_labels_to_integers(SETTINGS[name].make_graph())
    for _, _, values in graph.edges(data=True):
        values.clear()
    return graph


@cache
def counts_of(name: str) -> np.ndarray:
    graph = graph_of(name)
    return (SETTINGS[name].shares(graph) * SAMPLES / len(graph)).astype(int)


@cache
def losses_of(name: str) -> np.ndarray | float:
    """The loss rate grows with the square of a link's length."""
    if not SETTINGS[name].lossy:
        return 0.0
    graph = graph_of(name)
    positions = np.array([graph.nodes[node]["pos"] for node in graph])
    squares = ((positions[:, None] - positions) ** 2).sum(axis=2) * nx.to_numpy_array(graph)
    return 0.1 + 0.6 * squares / squares.max()


@cache
def recommended(name: str, peers: int, rounds: int):
    known = {"label_counts": counts_of(name), "link_failures": losses_of(name), "time_limit": 3600}
    return recommend(graph_of(name), goal="training", max_degree=peers, rounds_per_step=rounds, **known).best


@cache
def matcha_budget(name: str) -> float:
    """Return a budget at which MATCHA's busiest node sends at least about one message per round, on average."""
    graph = graph_of(name)
    budget = 1 / len(decompose(graph))
    while (most := expected_messages(design(MATCHA, len(graph), graph=graph, budget=budget).rule).max()) < 0.98:
        budget /= most
    return float(budget)


@cache
def schedule_of(name: str, method: str, rounds: int, seed: int) -> Schedule:
    """The designs have topokit's default seed. MATCHA and random pairs are drawn with that of the run."""
    graph = graph_of(name)
    nodes, edges = len(graph), np.array(sorted(map(sorted, graph.edges)))
    if method in (DESIGN, FOUR_PEERS):
        return recommended(name, 1 if method == DESIGN else MESSAGES, rounds).schedule
    if method == HALVES:
        pairs = [np.argwhere(np.triu(W.to_dense(), 1)) for W in recommended(name, 1, rounds).schedule.rounds]
        return with_common_weight(HALVES, nodes, pairs, 0.5)
    if method == ALL_REDUCE:
        return design("ring", nodes)  # which only gives the number of nodes
    if method == MATCHA:
        return design(MATCHA, nodes, graph=graph, budget=matcha_budget(name), seed=seed)
    rule, weight = method.split()
    pairs = colour_classes(nodes, edges, 1) if rule == "colouring" else random_pairs(nodes, edges, 1, seed)
    return with_common_weight(rule, nodes, pairs, float(weight))


def run_of(name: str, method: str, remedy: str, rounds: int, lr: float, steps: int = STEPS) -> Run:
    """Return a run of the first seed. `remedy` is one of `REMEDIES`, or `ADVISED` for the design's settings."""
    model = SETTINGS[name].model
    return Run(
        experiment=name, method=model, topology=method, algorithm=remedy, nodes=len(graph_of(name)), lr=lr, seed=0,
        hidden=32 if model == "mlp" else 8, steps=steps, every=steps, batch_size=8, partition="counts",
        data="fashion-mnist", options={"rounds_per_step": rounds},
    )  # fmt: skip


@cache
def images() -> Data:
    data = small_images("fashion-mnist")
    return Data(data.train, TensorDataset(*(tensor[:TESTED] for tensor in data.test.tensors)))


def new_model(kind: str, width: int) -> nn.Module:
    if kind != "batch-norm":
        return small_model(kind, images(), width)
    features = nn.Conv2d(1, width, 3), nn.BatchNorm2d(width), nn.ReLU(), nn.Flatten()
    return nn.Sequential(*features, nn.Linear(25 * width, CLASSES))


def perform(run: Run) -> Result:
    """Train one run, with a warm-up and a cosine. Its "loss" is the mean test loss of the nodes' own models."""
    name, rounds = run.experiment, run.options["rounds_per_step"]
    schedule = schedule_of(name, run.topology, rounds, run.seed)
    settings = {"lr": run.lr, "lr_schedule": "cosine", "seed": run.seed, "steps": run.steps, "eval_every": run.every}
    settings |= {"batch_size": run.batch_size, "partition": counts_of(name), "warmup": run.steps // 10}
    settings |= {"gradients": "loop" if run.method == "batch-norm" else "vmap", **SETTINGS[name].options}
    if run.topology == ALL_REDUCE:
        settings |= {"algorithm": "allreduce"}
    else:
        own = REMEDIES.get(run.algorithm, {}) | run.options | {"message_dtype": "int8"}
        settings |= recommended(name, 1, rounds).settings if run.algorithm == ADVISED else own
        schedule = with_failures(schedule, link_failures=losses_of(name), seed=run.seed)
    columns = {"loss": "node_loss_mean", "averaged": "loss", "bytes": "bytes_sent_per_node"}
    given = {"data": images(), "model": partial(new_model, run.method, run.hidden), "report": lambda note: None}
    started, notes = time.process_time(), []
    try:
        final = train(schedule, TrainConfig(**settings), **given).final
    except UncorrectableError:
        final, notes = dict.fromkeys(columns.values()), [REFUSED]
    seconds = round(time.process_time() - started, 2)
    values = {column: [rounded(final[metric])] for column, metric in columns.items()}
    return Result(json.loads(run.key), values, teams={}, notes=notes, seconds=seconds, day=date.today().isoformat())
