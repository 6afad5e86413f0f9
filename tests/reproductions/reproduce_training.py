"""Twelve methods on data sorted by label, 24 nodes: is the published order found again?

The published figures are those of the result files of the B-ary tree push-pull experiments (You and Pu): MNIST, 60,000
training images, a small convolutional network with dropout, 13,000 iterations after 6,000 central ones, a learning rate
of 0.01 that falls to a tenth after 8,000 and after 11,000. Their `log_softmax` over the batch is left out here: in a
batch of one class it takes away what tells classes apart.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from matplotlib.figure import Figure
from results_page import Reproduction, command, parser, run, seeds_of
from scipy.stats import spearmanr
from training_runs import RESULTS_FOLDER, Result, Results, Run, Spread, Table

from topokit.pictures.style import COLOURS, MUTED_COLOUR

EXPERIMENT = "heterogeneity"


@dataclass(frozen=True)
class Method:
    name: str
    algorithm: str
    topology: str
    published: float | None
    weights: str | None = None
    decays: bool = True


METHODS = (
    Method("OD-EquiDyn, gradient tracking", "gradient-tracking", "od-equidyn", 92.12),
    Method("centralised", "allreduce", "complete", 91.94),
    Method("binary tree, push-pull", "push-pull", "tree-push-pull", 91.92),
    Method("static exponential, D-SGD", "dsgd", "exponential", 90.35),
    Method("ring, gradient tracking", "gradient-tracking", "ring", 89.44),
    Method("one-peer exponential, D-SGD", "dsgd", "one-peer-exponential", 87.82),
    Method("Base-3, D-SGD", "dsgd", "base-3", 87.23),
    Method("CECA-2P", "ceca", "ceca-2p", 86.90),
    Method("binary tree, RelaySGD", "relay-sgd", "tree", 80.80),
    Method("ring, D2, lr not decayed", "exact-diffusion", "ring-at-limit", 76.71, decays=False),
    Method("grid 4 x 6, D-SGD", "dsgd", "grid", 76.37, weights="metropolis-hastings"),
    Method("ring, D-SGD", "dsgd", "ring", 61.29),
    # Not published: D2 as it is run where nothing else is asked for, the ring mixed as (I + W)/2.
    Method("ring, D2 with (I + W)/2", "exact-diffusion", "ring", None),
)
# A small perceptron is hardly hurt at the published learning rate; one seed shows what becomes of the order there.
RATE, PUBLISHED_RATE = 0.05, 0.01
STEPS = {RATE: 2600, PUBLISHED_RATE: 6500}
TABLES = {RATE: "heterogeneity", PUBLISHED_RATE: "heterogeneity-published-rate"}
SETTING = {"experiment": EXPERIMENT, "nodes": 24, "start": 2000, "hidden": 32, "batch_size": 8, "partition": "sorted"}
Lines = dict[Method, list[Result]]


def plan(seeds: Sequence[int]) -> list[Run]:
    return [
        Run(
            method=method.name,
            algorithm=method.algorithm,
            topology=method.topology,
            weights=method.weights,
            lr=lr,
            steps=steps,
            every=steps // 13,
            decay=(steps * 8 // 13, steps * 11 // 13) if method.decays else (),
            seed=seed,
            **SETTING,
        )
        for lr, steps in STEPS.items()
        for seed in (seeds if lr == RATE else seeds[:1])
        for method in METHODS
    ]


def lines(results: Results, seeds: Sequence[int], lr: float = RATE) -> Lines:
    """What has been run at a learning rate, method by method."""
    found = results.by([one for one in plan(seeds) if one.lr == lr], "method")
    return {method: found[method.name] for method in METHODS if method.name in found}


def accuracies(found: Lines) -> dict[Method, float]:
    """The mean accuracies of the published methods, in per cent."""
    return {m: Spread.of(done, "accuracy", 100).mean for m, done in found.items() if m.published is not None}


def correlation(found: Lines) -> float:
    """Spearman's rank correlation of the accuracies with the published ones."""
    ours = accuracies(found)
    return float(spearmanr(list(ours.values()), [method.published for method in ours]).statistic)


def correlation_table(found: Mapping[float, Lines]) -> Table:
    """The rank correlations by learning rate, and what they are with D2 as it runs by default."""
    rows = []
    for lr, some in found.items():
        damped = {m: some[METHODS[-1]] if m.algorithm == "exact-diffusion" else done for m, done in some.items()}
        rows.append([f"{lr:g}", str(len(some[METHODS[0]])), f"{correlation(some):.2f}", f"{correlation(damped):.2f}"])
    return Table(["learning rate", "seeds", "D² at its limit, as published", "D² as it runs by default"], rows)


def table(found: Lines) -> Table:
    ours = accuracies(found)
    published, ranked = list(ours), sorted(ours, key=lambda method: -ours[method])
    rows = []
    for method, done in found.items():
        ranks = [str(order.index(method) + 1) if method in ours else "" for order in (published, ranked)]
        there = "" if method.published is None else f"{method.published:.2f}"
        here, consensus = Spread.of(done, "accuracy", 100).text(2), Spread.of(done, "consensus_distance").mean
        rows.append([method.name, there, here, *ranks, str(len(done)), f"{consensus:.2g}"])
    head = ["method", "published, %", "here, %", "rank published", "rank here", "seeds", "consensus error"]
    return Table(head, rows)


def tables(results: Results, seeds: Sequence[int]) -> dict[str, Table]:
    found = {lr: some for lr in STEPS if (some := lines(results, seeds, lr))}
    made = {TABLES[lr]: table(some) for lr, some in found.items()}
    return made | {"heterogeneity-correlation": correlation_table(found)}


def figures(results: Results, seeds: Sequence[int]) -> dict[str, Figure]:
    drawn = Figure(figsize=(7, 4))
    axes, found = drawn.subplots(), lines(results, seeds)
    found = {method: done for method, done in found.items() if method.published is not None}
    here = {method.name: Spread.of(done, "accuracy", 100) for method, done in found.items()}
    published = {method.name: method.published for method in found}
    axes.plot(list(published.values()), list(published), "o", color=MUTED_COLOUR, label="published")
    for name, spread in here.items():
        axes.plot(spread.values, [name] * len(spread.values), "|", color=COLOURS[0], markersize=9)
    means = [spread.mean for spread in here.values()]
    axes.plot(means, list(here), "s", color=COLOURS[0], label="here: mean, and each seed")
    axes.invert_yaxis()
    axes.set(xlabel="test accuracy of the averaged model, %", title="Sorted by label, 24 nodes")
    drawn.legend(loc="outside lower right", ncols=2)
    return {"training-heterogeneity.png": drawn}


def stages(results: Results, seeds: Sequence[int]) -> list[list[Run]]:
    return [plan(seeds)]


REPRODUCTION = Reproduction(
    "reproduce NAME=training", RESULTS_FOLDER / "training-results.jsonl", stages, seeds_of, tables, figures
)


def main(arguments: Sequence[str] | None = None) -> int:
    options = parser(REPRODUCTION, __doc__)
    options.add_argument("--only", default="a", help="'a' is this experiment; 'b' and 'd' were on TELEPORTATION")
    parsed = options.parse_args(arguments)
    if parsed.only != "a":
        options.error("experiments b and d were replaced by: make reproduce NAME=papers OPTIONS='--only teleportation'")
    return run(REPRODUCTION, parsed)


if __name__ == "__main__":
    command(main)
