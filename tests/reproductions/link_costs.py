"""Fit the cost of the steady distance in steps, with and without the drift correction, on two datasets.

results/link-costs.jsonl has the steps of each case's schedules. Delete it to repeat them; that needs MNIST=FOLDER.
"""

from functools import partial
from pathlib import Path
from statistics import geometric_mean

import networkx as nx
import numpy as np
from link_steps import FASHION, MNIST, Entry, generated, label_shares, least_steps, mean_steps
from results_file import ResultsFile
from scipy.optimize import least_squares
from training_runs import RESULTS_FOLDER, rounded

from topokit import Schedule, design
from topokit.network import Network
from topokit.network.cost import exchange_seconds
from topokit.request import Request
from topokit.request.on_network import SHORTEST_RING, SPANNING_TREE, DistanceCost
from topokit.request.recommender import rank_candidates
from topokit.request.training_settings import heterogeneity, settings_for
from topokit.skew import steady_distance

RESULTS = RESULTS_FOLDER / "link-costs.jsonl"
SEEDS = 2
# The nodes, regions, card and seed of a generated network, and the concentration of its Dirichlet labels.
CASES = {
    "10 sites, 0.03": ((10, 10, "1Gbit/s", 11), 0.03),
    "14 sites, 0.1": ((14, 14, "1Gbit/s", 12), 0.1),
    "20 sites, 0.3": ((20, 20, "1Gbit/s", 13), 0.3),
    "12 sites, 1": ((12, 3, "10Gbit/s", 14), 1),
    "18 sites, 100": ((18, 6, "1Gbit/s", 15), 100),
}
TASKS = FASHION, MNIST
DENSITY = 0.75  # the share of the links that a dense graph has
DISTANCES = 0.01, 0.04  # besides the ring and the tree, the candidates that come closest to these are trained


def dense(network: Network) -> Schedule:
    """Return Metropolis-Hastings weights on the fastest links, which have a small distance."""
    delays = exchange_seconds(network, 1e6, ~np.eye(network.nodes, dtype=bool))
    is_fast = delays <= np.quantile(delays[np.isfinite(delays)], DENSITY)
    return design(nx.from_numpy_array(is_fast, edge_attr=None), weights="metropolis")


def trained(schedule: Schedule, settings: dict, shares: np.ndarray, mnist: Path | None) -> list[dict]:
    return [run for task in TASKS for run in Entry(task, shares, schedule, settings, mnist).tuned(SEEDS)]


def measured(label: str, schedule: Schedule, shares: np.ndarray, mnist: Path | None) -> dict:
    """Return the distances of a schedule with and without label counts, and its plain and corrected steps."""
    distance, blind = (rounded(steady_distance(schedule.rule, counts)) for counts in (shares, None))
    corrected = settings_for(schedule.rule, None)
    runs = partial(trained, schedule, shares=shares, mnist=mnist)
    found = {"label": label, "distance": distance, "blind": blind}
    return found | {"plain": runs({}), "corrected": corrected and runs(corrected)}


def perform(name: str, mnist: Path | None) -> dict:
    """Train the exact mean, the planner's plan, and up to five schedules with plain and with corrected steps."""
    network, alpha = generated(*CASES[name][0]), CASES[name][1]
    shares = label_shares(network.nodes, alpha)
    counts = dict(zip((host.name for host in network.hosts), shares.tolist(), strict=True))
    request = Request.of(network=network, message_bytes="1MB", step_seconds="1s", label_counts=counts, time_limit=3600)
    gossip = [c for c in rank_candidates(request).candidates if c.steady_distance]
    chosen = [c for c in gossip if c.name in (SHORTEST_RING, SPANNING_TREE)]
    chosen += [min(gossip, key=lambda c, to=to: abs(np.log(c.steady_distance / to))) for to in DISTANCES]
    plan = rank_candidates(
        Request.of(network=network, message_bytes="5.6MB", step_seconds="25ms", label_counts=counts)
    ).plan
    schedules = {c.label: c.schedule for c in chosen} | {"dense": dense(network)}
    planned = trained(plan.schedule, {"algorithm": plan.algorithm, **plan.options}, shares, mnist)
    return {
        "case": name,
        "heterogeneity": rounded(heterogeneity(request.label_counts)),
        "exact": trained(design("complete", network.nodes), {}, shares, mnist),
        "schedules": [measured(label, schedule, shares, mnist) for label, schedule in schedules.items()],
        "plan": {"label": plan.label, "predicted": rounded(plan.steps), "runs": planned},
    }


def stored() -> list[dict]:
    return ResultsFile(RESULTS).records


def fitted(records: list[dict], kind: str) -> DistanceCost:
    """Fit the logarithm of the steps over those of the exact mean. A run that did not arrive gives a lower bound."""
    rows = [
        (record["heterogeneity"], one["distance"], one["blind"], least_steps(run) / mean_steps(exact), mean_steps(run))
        for record in records
        for one in record["schedules"]
        for run, exact in zip(one[kind], record["exact"], strict=False)
    ]
    skew, distance, blind, factor, steps = np.array(rows).T

    def errors(costs: np.ndarray) -> np.ndarray:
        error = np.log((1 + costs) / factor)
        return np.where(np.isinf(steps), np.minimum(error, 0), error)

    known = least_squares(lambda c: errors((c[0] + c[1] * skew) * distance), [3, 50], bounds=(0, np.inf)).x
    unknown = least_squares(lambda c: errors(c[0] * blind), [10], bounds=(0, np.inf)).x
    return DistanceCost(*(float(f"{value:.2g}") for value in (*known, *unknown)))


def plan_factor(records: list[dict]) -> float:
    """Return how many times its predicted steps the planner's plan needs in these short runs."""
    return geometric_mean(
        least_steps(run) / mean_steps(exact) / record["plan"]["predicted"]
        for record in records
        for run, exact in zip(record["plan"]["runs"], record["exact"], strict=True)
    )


def main(mnist: Path | None = None) -> None:
    """Train the cases that are missing, and print the constants."""
    file = ResultsFile(RESULTS)
    for name in CASES:
        file.find_or_compute("case", name, partial(perform, name, mnist))
    print(*(f"{kind}: {fitted(stored(), kind)}" for kind in ("plain", "corrected")), sep="\n")
    print(f"plans need {plan_factor(stored()):.2g} times their predicted steps")
