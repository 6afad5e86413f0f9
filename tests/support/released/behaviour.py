"""A corpus of users' graphs, tables, commands and training runs, which runs with the code of any recent commit.

Each case has a name, and gives a JSON value or an error. Import only what the releases have too.
"""

import io
import json
import os
import shlex
import shutil
import sys
import warnings
from contextlib import nullcontext, redirect_stdout, suppress
from copy import deepcopy
from pathlib import Path
from unittest import mock

import networkx as nx
import numpy as np
import torch
import torch.distributed as dist
from torch.utils.data import TensorDataset

import topokit
from topokit_cli.main import main
from topokit_trainer import Data, TrainConfig, sweep, train
from topokit_trainer.common.transport import shared_memory
from topokit_trainer.gossip import GossipMixer, OuterStep, init_process_group

from support.gossip.given_links import PATH, linear, loss_of, overlapped
from support.processes.ranks import run_ranks

CITIES = ["oslo", "bonn", "rome", "lima"]
EDGES = ["oslo,bonn", "bonn,rome", "rome,lima", "lima,oslo", "oslo,rome"]
REVERSED = [",".join(edge.split(",")[::-1]) for edge in EDGES]
SPEEDS = [f"{rate}Mbit/s,2ms" for rate in (900, 700, 500, 300, 9)]
COUNTS = ["40,0,5", "0,30,5", "10,10,10", "0,5,35"]
IDS = ["101", "17", "9", "30"]


def table(header, keys, values):
    return "\n".join([header, *(f"{key},{value}" for key, value in zip(keys, values, strict=True))])


def ring_with(attribute, values, kind=nx.Graph, more=()):
    graph = nx.cycle_graph(4, kind)
    graph.add_edges_from(more)
    nx.set_edge_attributes(graph, dict(zip(graph.edges, values, strict=False)), attribute)
    return graph


SHARES = [0.1, 0.2, 0.05, 0.3, 0.4]
TABLES = {
    "named.csv": "\n".join(EDGES),
    "numbered.txt": "# from 1\n1 2\n2 3\n3 4\n4 2",
    "matrix.csv": "0,1,0,1\n1,0,1,0\n0,1,0,1\n1,0,1,0",
    "neighbours.json": json.dumps({"a": ["b", "c"], "b": ["a"], "c": ["a"]}),
    "weights.csv": table("source,target,weight", EDGES, [1, 2, 3, 1, 0]),
    "contacts.csv": table("time,source,target", [0, 1, 0, 1, 2], EDGES),
    "loss.csv": table("source,target,loss", EDGES, SHARES),
    "pdr.csv": table("source,target,pdr", EDGES, [0.9, 0.8, 1, 0.7, 0]),
    "decibels.csv": table("source,target,loss (dB)", EDGES, [80, 71, 66, 90, 75]),
    "milliseconds.csv": table("source,target,delivery_ms", EDGES, SHARES),
    "twice.csv": table("source,target,loss", [*EDGES, "bonn,oslo"], [*SHARES, 0.1]),
    "floats.csv": table("source,target,delivery", ["0,1.0", "1,0.0", "1,2.0", "2,1.0", "0,2.0"], [0.9] * 5),
}
FILES = TABLES | {
    "counts.csv": table("node,cat,dog,eel", sorted(CITIES), COUNTS),
    "rows.csv": "\n".join(COUNTS),
    "network.csv": table("from,to,bandwidth,latency", EDGES + REVERSED, SPEEDS * 2),
    "indices.json": json.dumps({name: list(range(k, 80, 4)) for k, name in enumerate(IDS)}),
    "counts.json": json.dumps({name: {str(k): 20} for k, name in enumerate(IDS)}),
}
GRAPHS = {
    "names": nx.path_graph(CITIES),
    "unsorted ids": nx.path_graph(map(int, IDS)),
    "tuples": nx.grid_2d_graph(2, 3),
    "parallel edges": nx.MultiGraph([(0, 1), (0, 1), (1, 2)]),
    "array": nx.to_numpy_array(PATH),
    "weights": ring_with("weight", [1, 2, 3, 4]),
    "loss": ring_with("loss", SHARES),
    "loss in dB": ring_with("loss", [80, 71, 66, 90]),
    "loss on one edge": ring_with("loss", [0.1]),
    "directed loss": ring_with("loss", SHARES, nx.DiGraph, [(1, 0)]),
}
COMMANDS = [
    "analyze base-2 -n 6",
    "analyze named.csv",
    "analyze contacts.csv",
    "analyze loss.csv",
    "analyze loss.csv --link-failures 0",
    "analyze named.csv --link-failures loss.csv",
    "analyze named.csv --without lima",
    "analyze named.csv --label-counts counts.csv",
    "analyze ring -n 4 --label-counts counts.json",
    "analyze named.csv --links network.csv --model-size 10MB",
    "compare ring base-2 random-matching -n 6 --for agreement",
    "compare ring star -n 4 --for training --label-counts rows.csv",
    "compare named.csv --weights metropolis,laplacian --link-failures 0,0.2",
    "compare loss.csv --weights metropolis,laplacian",
    "design -n 6 --max-degree 2",
    "design named.csv --weights laplacian",
    "design named.csv --without bonn",
    "design loss.csv",
    "design named.csv --for training --max-degree 1 --label-counts counts.csv",
    "design loss.csv --for agreement --max-degree 1",
    "design --links network.csv --model-size 10MB --max-degree 2",
    "design ring --links network.csv --model-size 10MB --place",
    "design tree-packing --links network.csv --model-size 10MB",
]
DILOCO = {"algorithm": "diloco", "local_steps": 3}
RUNS = {
    "dsgd": {"momentum": 0.9, "partition": "dirichlet"},
    "label counts": {"partition": "rows.csv", "batch_size": 8},
    "failures": {"link_failures": 0.3},
    "correction": {"correct_drift": True, "optimizer": "adam", "lr": 0.01},
    "all-reduce": {"algorithm": "allreduce"},
    "tracking": {"algorithm": "gradient-tracking"},
    "choco": {"algorithm": "choco-sgd", "compressor": "top-k:0.3", "consensus_step": 0.3},
    "overlapped diloco": DILOCO | {"outer_overlap": 2},
    "compressed diloco": DILOCO | {"outer_compressor": "top-k:0.1"},
    "sparseloco": DILOCO | {"algorithm": "sparseloco"},
}
MIXERS = {
    "plain": {},
    "int8": {"message_dtype": "int8"},
    "correction": {"correct_drift": True},
    "shared momentum": {"momentum_mixing": "mixed"},
    "outer gossip": {"outer": "gossip-diloco", "every": 3},
    "overlapped diloco": {"outer": OuterStep("diloco", overlap=2), "every": 3},
    "compressed diloco": {"outer": "diloco", "every": 3, "compressor": "top-k:0.1"},
}


def outcome(function, *arguments):
    try:
        return function(*arguments)
    except Exception as error:
        return {"error": f"{type(error).__name__}: {str(error)[-300:]}"}


def described(schedule):
    rounds = [schedule.round(t).to_dense().tolist() for t in range(3)]
    return {"kind": schedule.kind, "labels": schedule.labels, "rounds": rounds}


def read(graph):
    return described(topokit.with_failures(graph))


def command(line):
    """Return what a command prints, and the schedule that it saves."""
    saves = line.startswith("design")
    with redirect_stdout(io.TextIOWrapper(io.BytesIO())) as printed:
        if status := main([*shlex.split(line), "--json", *["-o", "saved.json"] * saves]):
            return {"error": f"exit status {status}"}
    found = {"printed": json.loads(printed.buffer.getvalue())}
    return found | ({"saved": described(topokit.Schedule.load("saved.json"))} if saves else {})


def partitioned(file):
    """Return a loss that depends on which node gets which client."""
    samples = TensorDataset(torch.randn(80, 20, generator=torch.Generator().manual_seed(0)), torch.arange(80) % 4)
    task = {"data": Data(samples, samples), "model": linear, "batch_size": 4, "steps": 4, "gradients": "loop"}
    return train(topokit.design("star", 4), partition=file, **task).final["node_loss_worst"]


class Script:
    """A user's training loop."""

    def __init__(self, scripted=False, **options):
        torch.manual_seed(dist.get_rank())
        self.model = linear().double()
        if scripted:
            self.model = torch.jit.script(self.model)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.5)
        self.mixer = GossipMixer(self.model, PATH, optimizer=self.optimizer, **options)

    def run(self, steps=7):
        for x in torch.randn(steps, 4, 20, generator=torch.Generator().manual_seed(dist.get_rank())):
            self.optimizer.zero_grad()
            self.model(x.double()).square().mean().backward()
            self.optimizer.step()
            self.mixer.mix()
        return self

    def result(self):
        return {"own": self.model.weight[0].tolist(), "mean": self.mixer.average_state_dict()["weight"][0].tolist()}

    def save(self, file):
        torch.save([part.state_dict() for part in vars(self).values()], file)
        return self

    def load(self, file):
        for part, state in zip(vars(self).values(), torch.load(file), strict=True):
            part.load_state_dict(state)
        return self


def on_ranks(function, *arguments, timeout=60):
    """Return rank 0's result of a call on four ranks, which pretend to be distant hosts."""
    return run_ranks(_on_distant_host, 4, timeout, function, *arguments, timeout=120)[0]


def _on_distant_host(timeout, function, *arguments):
    shared_memory._host = lambda: os.environ["RANK"]
    with suppress(ImportError, AttributeError):  # topokit 0.9 has no early receives
        mock.patch.multiple("topokit_trainer.common.transport.mailbox", EARLY_TRIPS=(1e12, 1e12), LONG_LINK=0).start()
    init_process_group("gloo", timeout=timeout)
    result = function(*arguments)
    dist.barrier()
    return result


def trained():
    runs = {f"ranks {name}": outcome(loss_of, PATH, options) for name, options in RUNS.items()}
    return runs | {f"mixer {name}": Script(**options).run().result() for name, options in MIXERS.items()}


def rolled_back():
    script = Script(correct_drift=True).run()
    saved = {part: deepcopy(part.state_dict()) for part in (script.model, script.optimizer)}
    script.run()
    for part, state in saved.items():
        part.load_state_dict(state)
    return script.run().result()


def profiled():
    script = Script().run()
    for _ in range(8):
        with torch.profiler.profile() if dist.get_rank() == 0 else nullcontext():
            script.run()
        script.run()
    return script.result()


def corpus():
    for name, text in FILES.items():
        Path(name).write_text(text + "\n")
    calls = {f"graph {name}": (read, graph) for name, graph in GRAPHS.items()}
    calls |= {f"table {name}": (read, name) for name in TABLES}
    calls |= {line: (command, line) for line in COMMANDS}
    calls |= {f"partition {name}": (partitioned, name) for name in ("indices.json", "counts.json")}
    calls |= {f"simulated {name}": (loss_of, PATH, options) for name, options in RUNS.items()}
    calls["rollback"] = on_ranks, rolled_back
    calls["profiler"] = on_ranks, profiled
    calls["overlap with a late rank"] = (lambda: on_ranks(overlapped, False, timeout=20),)
    return {name: outcome(*call) for name, call in calls.items()} | on_ranks(trained) | regressions()


# Programs that worked with topokit 0.10.0, but not with 0.11.0


def with_periodic_average():
    script = Script(correct_drift=True)
    for _ in range(3):
        script.run(5).model.load_state_dict(script.mixer.average_state_dict())
    return script.run(4).result()


def with_other_weights_after_clamping():
    script = Script(correct_drift=True)
    other = deepcopy(script.model.state_dict())
    script.run().model.weight.data.clamp_(-0.01, 0.01)
    own = {parameter: parameter.detach().clone() for parameter in script.model.parameters()}
    script.model.load_state_dict(other)
    for parameter, values in own.items():
        parameter.data.copy_(values)
    return script.run().result()


def with_torchscript():
    return Script(scripted=True, correct_drift=True).run().result()


def arrays_in_the_order_of_a_graph():
    graph = nx.Graph()
    graph.add_weighted_edges_from([("gpu0", "gpu2", 0.1), ("gpu2", "gpu1", 0.4), ("gpu1", "gpu3", 0.2)], weight="p")
    failing = topokit.with_failures(graph, link_failures=nx.to_numpy_array(graph, weight="p"))
    distance = topokit.steady_distance(graph, label_counts=[[40, 0], [20, 20], [10, 30], [0, 40]])
    return {"failing": described(failing), "distance": distance}


def names_of_curves():
    Path("survey.csv").write_text(TABLES["loss.csv"])
    runs = sweep(["survey.csv", "ring"], nodes=4, problem="quadratic", lr=0.001, steps=2)
    return list(runs.curves("distance_to_optimum"))


def without_warnings(function, given):
    with warnings.catch_warnings(action="error"):
        result = function(given)
    return described(result) if isinstance(result, topokit.Schedule) else result


def saved_batch_size():
    torch.save(TrainConfig().batch_size, "batch.pt")
    return torch.load("batch.pt", weights_only=True)


def regressions():
    designed = topokit.recommend(nx.path_graph(4), goal="training", max_degree=1).best.schedule
    calls = {
        "periodic average": (on_ranks, with_periodic_average),
        "other weights after clamping": (on_ranks, with_other_weights_after_clamping),
        "torchscript": (on_ranks, with_torchscript),
        "arrays in the order of a graph": (arrays_in_the_order_of_a_graph,),
        "names of curves": (names_of_curves,),
        "quiet Fiedler value": (without_warnings, topokit.fiedler_value, GRAPHS["loss"]),
        "quiet design": (without_warnings, topokit.design, GRAPHS["loss"]),
        "quiet steady distance": (without_warnings, topokit.steady_distance, designed),
        "saved batch size": (saved_batch_size,),
    }
    return {name: outcome(*call) for name, call in calls.items()}


# A stored sweep on weights for which the drift correction's rule has changed between releases


def _distances_of_seeds(seeds, out):
    partners = [1, 0, 3, 2, 5, 4], [0, 2, 1, 4, 3, 5]
    topokit.as_schedule([0.15 * np.eye(6) + 0.85 * np.eye(6)[peers] for peers in partners]).save("pairs.json")
    task = {"problem": "quadratic:sigma=0,zeta=3", "lr": 0.002, "steps": 30, "correct_drift": True}
    return [run.rows[-1]["distance_to_optimum"] for run in sweep("pairs.json", seed=seeds, out=out, **task).records]


def store_sweep():
    """Save two seeds, and return the results of three."""
    _distances_of_seeds([0, 1], "sweep")
    return _distances_of_seeds([0, 1, 2], None)


def extend_sweep():
    return _distances_of_seeds([0, 1, 2], "sweep")


# Stored states of compressed DiLoCo, whose trees have changed between releases

STORED = {"simulated": 4, "ranks": 4, "two nodes per rank": 8}


def _run_of(name, steps, out=None):
    return loss_of(nx.path_graph(STORED[name]), RUNS["compressed diloco"] | {"steps": steps, "out": out})


def _store_on_ranks():
    script = Script(**MIXERS["compressed diloco"]).run().save(f"{dist.get_rank()}.pt")
    return {"mixer": script.run().run().result()} | {name: _store_run(name) for name in list(STORED)[1:]}


def _store_run(name):
    _run_of(name, 6, Path(name))
    return [_run_of(name, 18)] * 2


def store():
    """Save states in the middle of runs, and return the results of the whole runs."""
    return {"simulated": _store_run("simulated")} | on_ranks(_store_on_ranks)


def _resume_mixer():
    file, options = f"{dist.get_rank()}.pt", MIXERS["compressed diloco"]
    Script(**options).load(file).run().save(file)
    return Script(**options).load(file).run().result()


def _resume_run(name, out):
    return [_run_of(name, steps, Path(out)) for steps in (6, 12, 18)][-1]


def resume():
    """Finish the stored runs in stages, both in one process and in four."""
    found = {"mixer": on_ranks(_resume_mixer)}
    for name in STORED:
        copy = shutil.copytree(name, f"{name} again")
        found[name] = [_resume_run(name, copy), on_ranks(_resume_run, name, name)]
    return found


if __name__ == "__main__":
    code, *tasks = sys.argv[1:]
    assert all(Path(sys.modules[name].__file__).is_relative_to(code) for name in sys.modules if name[:7] == "topokit")
    warnings.simplefilter("ignore")
    for task, folder in zip(tasks[::2], tasks[1::2], strict=True):
        os.chdir(folder)
        Path(f"{task}.json").write_text(json.dumps(globals()[task]()))
