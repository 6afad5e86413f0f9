"""The commands and top-level functions that take a graph. The contract's tests find new ones by themselves."""

import inspect

import typer.main
from matplotlib.figure import Figure

import topokit
import topokit_trainer
from topokit_cli.main import app

COMMANDS = {f"topokit {name}": command for name, command in typer.main.get_command(app).commands.items()}
FUNCTIONS = {
    name: getattr(package, name)
    for package in (topokit, topokit_trainer)
    for name in package.__all__
    if name.islower() and inspect.isfunction(getattr(package, name))
}
TAKES_NO_GRAPH = {
    *("topokit plan", "plan", "topokit measure", "topokit lighthouse", "topokit sites"),  # machines
    *(
        "topokit compare-runs",
        "compare_runs",
        "topokit replay",
        "plot_sweep",
        "plot_runs",
        "with_predicted_seconds",
    ),  # results
    *("topokit active-nodes", "optimal_active_nodes", "topokit list", "design_matrix"),
    "read_graph",  # it returns the rates as attributes, which a test below passes on
}
ENTRIES = sorted({*COMMANDS, *FUNCTIONS} - TAKES_NO_GRAPH)
RUN = {"steps": 2, "batch_size": 2, "gradients": "loop"}
REQUIRED = {
    "add_edges": {"count": 1},
    "simulate_consensus": {"steps": 5},
    "plot_consensus": {"rounds": 3},
    "train": RUN,
    "sweep": RUN,
    "topokit train": RUN,
    "topokit plot": {"out": "a.svg", "what": "spectrum"},
    "topokit export": {"to": "csv"},
}


def takes(entry, option):
    if entry in COMMANDS:
        return any(parameter.name == option for parameter in COMMANDS[entry].params)
    return entry in ("train", "sweep") or option in inspect.signature(FUNCTIONS[entry]).parameters


def numbers_of(result):
    """Reduce a result to what it says about the schedule, without names, notes and times."""
    if isinstance(result, Figure):
        getters = ("get_xydata", "get_offsets", "get_segments", "get_array")
        parts = (part for axes in result.axes for part in (*axes.lines, *axes.collections, *axes.images))
        return str([getattr(part, get)() for part in parts for get in getters if hasattr(part, get)])
    if isinstance(result, topokit.Schedule):
        return result.content_hash
    if isinstance(result, topokit.AddedEdges):
        return result.schedule.content_hash
    if isinstance(result, topokit.Recommendation):
        return [(each.rounds, each.steady_distance) for each in result.candidates]
    if isinstance(result, topokit.Comparison | topokit.Report):
        return numbers_of(result.rows if isinstance(result, topokit.Comparison) else result.to_dict())
    if hasattr(result, "final") or hasattr(result, "records"):
        return numbers_of(result.final if hasattr(result, "final") else result.records[0].last())
    if isinstance(result, list):
        return list(map(numbers_of, result))
    if isinstance(result, dict):
        keys = ("hash", "gap_per_round", "steady_distance", "expected_rounds", "consensus_distance")
        return [result.get(key) for key in keys] + numbers_of(result.get("ranking", []))
    return repr(result)
