"""Pickle results of each public class, with whichever version of topokit is imported.

`python pickled_results.py FOLDER` writes NAME.new.pickle before a result is used, and NAME.used.pickle after all its
properties were read. NAME.json has their values. Results that the version cannot create or pickle are left out.

`tests/data/released/pickled-results.tar.xz` has one such folder for each release, named after its commit.
"""

import json
import pickle
import sys
from contextlib import suppress
from pathlib import Path

import networkx as nx

import topokit
import topokit_trainer
from topokit.network import Network

RUN = {"steps": 2, "gradients": "loop", "device": "cpu"}
TIMED = {"algorithm": "async-gossip", "step_time": "100ms"}


def ring():
    return topokit.design("ring", 4)


def slow_links():
    return {"network": Network.uniform(4, "100Mbit/s", "1ms"), "message_bytes": "100MB"}


def tiny_task():
    import torch

    inputs = torch.linspace(-1, 1, 400).view(200, 2)
    samples = torch.utils.data.TensorDataset(inputs, torch.arange(200) % 2)
    return {"model": lambda: torch.nn.Linear(2, 2), "data": topokit_trainer.Data(samples, samples)}


RESULTS = {
    "static": ring,
    "cyclic": lambda: topokit.design("base-2", 6),
    "random": lambda: topokit.design("random-matching", 4),
    "matchings": lambda: topokit.design("matcha", 4),
    "pairwise": lambda: topokit.design("pairwise", 4),
    "teleportation": lambda: topokit.design("teleportation", 6, active=3),
    "failing": lambda: topokit.with_failures(ring(), link_failures=0.25),
    "solved": lambda: topokit.design_graph(nx.path_graph(4), "fdla"),
    "added-links": lambda: topokit.add_edges(nx.path_graph("abcde"), 1),
    "added-links-schedule": lambda: topokit.add_edges("path", 1, nodes=6).schedule,
    "matrix": lambda: ring().round(0),
    "proof": lambda: topokit.analyze(topokit.design("base-2", 6)).exact_averaging,
    "report": lambda: topokit.analyze(ring()),
    "bottleneck-report": lambda: topokit.analyze(nx.barbell_graph(3, 0)),
    "bottleneck": lambda: topokit.analyze(nx.path_graph("abcd")).bottleneck,
    "pairwise-report": lambda: topokit.analyze(topokit.design("pairwise", 4)),
    "failing-report": lambda: topokit.analyze(topokit.with_failures(ring(), link_failures=0.25)),
    "comparison": lambda: topokit.compare(["ring", "base-2"], 4),
    "pairwise-comparison": lambda: topokit.compare(["ring", "pairwise"], 4, goal="agreement", acid=True),
    "failing-comparison": lambda: topokit.compare(["ring", "base-2"], 4, link_failures=[0, 0.25], **slow_links()),
    "ranking": lambda: topokit.recommend(4, max_degree=2),
    "network-ranking": lambda: topokit.recommend(4, **slow_links()),
    "training-ranking": lambda: topokit.recommend(4, goal="training", max_degree=1),
    "exact-mean": lambda: topokit.recommend("path", 3, goal="exact-mean", max_degree=1),
    "free-exact-mean": lambda: topokit.recommend(4, goal="exact-mean"),
    "plans": lambda: topokit.plan(4, step_seconds="200ms", **slow_links()),
    "active-nodes": lambda: topokit.optimal_active_nodes(20, "ring", iterations=1000),
    "config": lambda: topokit_trainer.TrainConfig(**RUN),
    "outer-step": lambda: topokit_trainer.OuterStep(),
    "run": lambda: topokit_trainer.train(ring(), topokit_trainer.TrainConfig(**RUN), **tiny_task()),
    "timed-run": lambda: topokit_trainer.train("pairwise", nodes=4, **TIMED, **RUN, **tiny_task()),
    "sweep": lambda: topokit_trainer.sweep(["ring", "star"], nodes=4, **RUN, **tiny_task()),
}


def plain_values(result):
    """Read all public attributes, and return those that are numbers."""
    values = {}
    for name in dir(result):
        if not name.startswith("_"):
            with suppress(topokit.TopokitError):  # the attribute does not apply to this result
                values[name] = getattr(result, name)
    return {name: value for name, value in values.items() if isinstance(value, int | float)}


def store(name, folder):
    result = RESULTS[name]()
    (folder / f"{name}.new.pickle").write_bytes(pickle.dumps(result, protocol=4))
    (folder / f"{name}.json").write_text(json.dumps(plain_values(result)))
    (folder / f"{name}.used.pickle").write_bytes(pickle.dumps(result, protocol=4))


if __name__ == "__main__":
    for name in sys.argv[2:] or RESULTS:
        try:
            store(name, Path(sys.argv[1]))
        except Exception as error:
            print(f"{name} is left out: {error!r}")
