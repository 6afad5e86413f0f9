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
from topokit.graphs.edge_colouring import decompose
from topokit.learned.rounds.simple import colour_classes, random_pairs, with_common_weight
from topokit.learned.rounds.weights import mixing_matrix
from topokit_trainer import Data, TrainConfig, train

RESULTS = RESULTS_FOLDER / "links.jsonl"
STEPS, CLASSES, SAMPLES, TESTED = 1000, 10, 50_000, 2000
SIMPLE_RULES = tuple(f"{rule} {weight}" for rule in ("colouring", "random-pairs") for weight in (0.5, 0.7, 0.85))
ALL_LINKS = ("metropolis", "fmmc", "fdla", "learned")
ALL_REDUCE, ADVISED, REFUSED = "all-reduce", "advised", "refused"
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
    "Southern women": Setting(nx.davis_southern_women_graph, dirichlet, 0.16),
    "Les Misérables": Setting(nx.les_miserables_graph, dirichlet, 0.16),
    "Florentine families, BatchNorm": Setting(nx.florentine_families_graph, dirichlet, 0.04, model="batch-norm"),
    "cliques, CNN": Setting(partial(nx.connected_caveman_graph, 4, 5), dirichlet, 0.08, model="cnn"),
    "sensors by region, AdamW": Setting(partial(sensors, 40, 0.28, 101), by_region, 0.04, ADAMW),
    "sensors, 10 to 70 % lost": Setting(partial(sensors, 32, 0.32, 201), dirichlet, 0.16, lossy=True),
    "scale-free, overlapped": Setting(
        partial(nx.barabasi_albert_graph, 36, 2, seed=2), dirichlet, 0.16, {"momentum": 0.9, "order": "awc"}
    ),
    "triangular lattice, sorted labels": Setting(partial(nx.triangular_lattice_graph, 4, 8), in_order, 0.16),
    "small world, equal data": Setting(partial(nx.connected_watts_strogatz_graph, 30, 4, 0.1, seed=2), equal, 0.16),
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


def soft_dsgd(edges: np.ndarray, losses: np.ndarray) -> Schedule:
    """Return the nonnegative weights with the best expected contraction (Soft-DSGD, arXiv 2108.02397)."""
    import cvxpy as cp

    nodes, works = len(losses), 1 - losses[edges[:, 0], edges[:, 1]]
    incidence = np.eye(nodes)[:, edges[:, 0]] - np.eye(nodes)[:, edges[:, 1]]
    weights, squares, contraction = cp.Variable(len(edges), nonneg=True), cp.Variable(len(edges)), cp.Variable()
    mean = np.eye(nodes) - 1 / nodes - incidence @ cp.diag(cp.multiply(works, weights)) @ incidence.T
    variance = incidence @ cp.diag(cp.multiply(2 * works * (1 - works), squares)) @ incidence.T
    block = cp.bmat([[contraction * np.eye(nodes) - variance, mean], [mean, np.eye(nodes)]])
    limits = [block >> 0, squares >= weights**2, np.abs(incidence) @ weights <= 1]
    cp.Problem(cp.Minimize(contraction), limits).solve("SCS", eps=1e-5)
    found = np.maximum(weights.value, 0)
    return Schedule.cyclic([mixing_matrix(nodes, edges, found / max((np.abs(incidence) @ found).max(), 1))])


@cache
def recommended(name: str, peers: int, seed: int, blind: bool = False):
    known = {} if blind else {"label_counts": counts_of(name), "link_failures": losses_of(name)}
    return recommend(graph_of(name), goal="training", max_degree=peers, seed=seed, **known)


def matcha(name: str, seed: int) -> Schedule:
    """MATCHA gets one matching per round on average, or more if it would then send fewer bytes than our one peer."""
    graph = graph_of(name)
    same_bytes = recommended(name, 1, 0).best.messages_per_round * len(graph) / (2 * graph.number_of_edges())
    return design("matcha", len(graph), graph=graph, budget=max(1 / len(decompose(graph)), same_bytes), seed=seed)


def candidate(name: str, method: str, seed: int):
    """Return topokit's recommendation for "peers K", or for "blind K" without the labels and the loss rates."""
    rule, peers = method.split()
    return (recommended(name, int(peers), seed) if rule == "peers" else recommended(name, int(peers), seed, True)).best


@cache
def schedule_of(name: str, method: str, seed: int) -> Schedule:
    graph = graph_of(name)
    nodes, edges = len(graph), np.array(sorted(map(sorted, graph.edges)))
    rule, _, number = method.partition(" ")
    if rule in ("peers", "blind"):
        return candidate(name, method, seed).schedule
    if rule == ALL_REDUCE:
        return design("ring", nodes)  # which only gives the number of nodes
    if rule == "matcha":
        return matcha(name, seed)
    if rule == "colouring":
        return with_common_weight(rule, nodes, colour_classes(nodes, edges, 1), float(number))
    if rule == "random-pairs":
        return with_common_weight(rule, nodes, random_pairs(nodes, edges, 1, seed), float(number))
    if seed:  # the others are not random
        return schedule_of(name, method, 0)
    if rule == "soft-dsgd":
        return soft_dsgd(edges, losses_of(name))
    if rule == "learned":
        candidates = recommended(name, 1, 0).candidates
        return next(c.schedule for c in candidates if c.label == "all-links weights=learned")
    return design(graph, weights=rule)


def first_run(name: str, method: str, remedy: str) -> Run:
    """Return the run at which tuning starts. `remedy` is one of `REMEDIES`, or `ADVISED` for the design's settings."""
    setting, nodes = SETTINGS[name], len(graph_of(name))
    common = {
        "steps": STEPS,
        "every": STEPS,
        "batch_size": 8,
        "partition": "counts",
        "seed": 0,
        "data": "fashion-mnist",
    }
    hidden = 32 if setting.model == "mlp" else 8
    return Run(
        experiment=name, method=setting.model, topology=method, algorithm=remedy, nodes=nodes, lr=setting.lr,
        hidden=hidden, **common,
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
    """Train one run, with a rate that decays to zero. Its "loss" is the mean test loss of the nodes' own models."""
    name, schedule = run.experiment, schedule_of(run.experiment, run.topology, run.seed)
    settings = {"lr": run.lr, "lr_schedule": "cosine", "seed": run.seed, "steps": run.steps, "eval_every": run.every}
    settings |= {"batch_size": run.batch_size, "partition": counts_of(name), "checkpoint_every": 0}
    settings |= {"gradients": "loop" if run.method == "batch-norm" else "vmap", **SETTINGS[name].options}
    if run.topology == ALL_REDUCE:
        settings |= {"algorithm": "allreduce", "order": "atc"}
    else:
        is_advised = run.algorithm == ADVISED
        settings |= candidate(name, run.topology, run.seed).settings if is_advised else REMEDIES[run.algorithm]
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
