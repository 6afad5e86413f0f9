"""``topokit active-nodes``: choose the number of active nodes for TELEPORTATION."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import TYPE_CHECKING, Any

import topokit
from topokit.errors import join_with_and
from topokit.system.sizes import ACTIVE_NODE_CHOICE_LIMIT
from topokit.text.commands import command_line
from topokit_cli.commands.active_nodes.search import TrialsResult, run_trials
from topokit_cli.commands.train.sweep_values import parse_sweep_values
from topokit_cli.options.formats import ScheduleFormat
from topokit_cli.options.shared import WEIGHTS, argument, option, refuse
from topokit_cli.options.sources import check_schedule_path, is_topology_name, name_or_file, write_schedule
from topokit_cli.options.training import make_settings_dataclass
from topokit_cli.printing.output import out
from topokit_cli.printing.result import Result
from topokit_trainer.runner.catalog import DIGIT_SAMPLES
from topokit_trainer.runner.config import TrainConfig
from topokit_trainer.runner.config_groups import DataSettings, OptimizerSettings
from topokit_trainer.runner.settings import option_flag

if TYPE_CHECKING:
    from topokit.topologies.active_nodes import ActiveNodes

DEFAULT_BOUND_TOPOLOGIES = ["ring", "torus", "exponential", "one-peer-exponential", "base-2", "complete"]
DEFAULT_SEARCH_TOPOLOGIES = ["base-2"]  # TELEPORTATION's default, which exists for any number of active nodes
TASK_OPTION_NAMES = {f.name for group in (DataSettings, OptimizerSettings) for f in fields(group)} - {
    "for_data",
    "validate",
    "lr",
}
PROBLEM_OPTION_NAMES = {"problem", "data_path", "partition", "alpha"}  # the options that the bound accepts too
SearchTaskOptions: Any = make_settings_dataclass({*TASK_OPTION_NAMES, "local_steps", "handover", "device"})


@dataclass(frozen=True, kw_only=True)
class ActiveNodesOptions:
    """The options that apply to both the bound and the search."""

    names: list[str] | None = argument("Topologies among the active nodes; the same as --inner.", "NAME...", None)
    nodes: int = option(..., "--nodes -n", "Number of nodes.", "N", min=2)
    iterations: int = option(..., "--iterations -T", "Number of training steps.", "T", min=1)
    search: bool = option(False, "--search", "Measure the best number by training, instead of using the bound.")
    inner: list[str] = option(
        [],
        "--inner --topology -t",
        "Topology among the active nodes, such as learned:degree=3 or module:function; may be repeated. "
        "Default: six common ones, or base-2 with --search.",
        "NAME",
    )
    weights: str | None = WEIGHTS
    seed: str = option("0", "--seed", "Random seed; --search accepts several, such as 0,1,2.", "S")
    form: ScheduleFormat

    @property
    def inner_names(self) -> list[str]:
        """The inner topologies that the user named."""
        return [*(self.names or ()), *self.inner]

    @property
    def seeds(self) -> list[int]:
        """The seeds. The first is that of the saved schedule."""
        seeds = parse_sweep_values("seed", self.seed)
        if min(seeds) < 0:
            refuse("--seed", f"expected at least 0, got {min(seeds)}")
        return seeds

    @property
    def train_options(self) -> dict[str, Any]:
        """The steps and the seed, as options of `topokit train`."""
        options = {"steps": self.iterations}
        if self.seeds[0]:
            options["seed"] = self.seeds[0]
        return options


@dataclass(frozen=True)
class BoundConstants:
    """The task's constants in the convergence bound."""

    smoothness: float | None = option(None, "--smoothness", "Smoothness constant of the loss.", "L")
    initial_gap: float | None = option(None, "--initial-gap", "Initial loss minus the minimum loss.", "R")
    noise: float | None = option(
        None, "--noise --sigma", "Standard deviation of the gradient noise on a node.", "SIGMA"
    )
    heterogeneity: float | None = option(
        None, "--heterogeneity --zeta", "Standard deviation of the gradients across nodes.", "ZETA"
    )


def active_nodes(
    request: ActiveNodesOptions,
    constants: BoundConstants,
    lr: str | None = option(
        None,
        "--lr",
        "Learning rate, or several to choose from, such as 0.1,0.3.",
        "RATE",
        "Task of --search (with the defaults of `topokit train`)",
    ),
    task: SearchTaskOptions = ...,
) -> None:
    """Find the best number of active nodes for TELEPORTATION.

    \b
    Examples:
      topokit active-nodes -n 100 -T 300 --search -o t.json
      topokit active-nodes ring -n 24 -T 100 --search --seed 0,1,2
      topokit active-nodes -n 256 -T 100000 --sigma 5 --zeta 3

    TELEPORTATION trains on only some of the N nodes in each step. With --search, the command trains with 1, 2, 4, ...
    and N active nodes, and picks the number with the lowest validation loss. Otherwise, it minimizes a bound on the
    gradient after T steps. Unless you pass the bound's constants L, R, SIGMA and ZETA, they are 1, and the result is
    only a starting point. The bound's number can be far smaller than the measured one.

    The smaller numbers train at the same time on separate nodes, so a search takes at most three runs per topology,
    learning rate and seed. With several seeds, it compares the means, and says which numbers do not differ beyond their
    standard deviations. The default batch size is reduced if the nodes have fewer samples.

    With --problem, the bound gets the problem's constants, and the search picks the fewest steps to --target-distance,
    or else the lowest distance to the optimum.
    """
    known_constants = _passed_options(vars(constants))
    task_options = _passed_options({**vars(task), "lr": lr})
    if request.search and known_constants:
        refuse(option_flag(next(iter(known_constants))), "it is a constant of the bound, which --search does not use")
    search_only_options = [
        name for name in task_options if "problem" not in task_options or name not in PROBLEM_OPTION_NAMES
    ]
    if search_only_options and not request.search:
        refuse(option_flag(search_only_options[0]), "it only applies with --search")
    if len(request.seeds) > 1 and not request.search:
        refuse("--seed", "several seeds only apply with --search")
    if request.weights is not None and not request.inner_names:
        refuse("--weights", "it applies to a graph: name one, as in `topokit active-nodes grid`")
    for name in request.inner_names:
        name_or_file(name)  # reject a misspelt name before any work
    check_schedule_path(request.form.out)
    if request.search:
        _choose_by_search(request, task_options)
    else:
        if task_options:  # without --search, these can only describe a problem
            known_constants = _add_problem_constants(request, known_constants, task_options)
        _choose_by_bound(request, known_constants, task_options)


def _passed_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that the user passed, with paths as strings."""
    passed = {}
    for name, value in options.items():
        if isinstance(value, Path):
            passed[name] = str(value)
        elif value is not None:
            passed[name] = value
    return passed


def _choose_by_search(request: ActiveNodesOptions, options: Mapping[str, Any]) -> None:
    from topokit.building.find_topology import InnerTopology

    topologies = [InnerTopology(name, request.weights) for name in request.inner_names or DEFAULT_SEARCH_TOPOLOGIES]
    trials = run_trials(request.nodes, topologies, {**request.train_options, **options}, request.seeds)
    best = trials[0]
    request.form.show(TrialsResult(trials))
    if request.form.out is None:
        out.advise("Save it", _design_command(request, best.inner, best.best_active))
        return
    write_schedule(_build_schedule(request, best.inner, best.best_active), request.form.out)
    _advise_training(request.form.out, best.options)


def _add_problem_constants(
    request: ActiveNodesOptions, known_constants: Mapping[str, float], task: Mapping[str, Any]
) -> dict[str, float]:
    """Add the problem's constants to those that the user passed."""
    config = TrainConfig(seed=request.seeds[0], **task)
    ACTIVE_NODE_CHOICE_LIMIT.check(request.nodes)
    from topokit_trainer.runner.problems.loading import load_problem

    problem, _ = load_problem(config, topokit.design("teleportation", request.nodes, active=[1], seed=config.seed))
    constants = {**problem.constants(request.nodes), **known_constants}
    words = [f"{option_flag(name)} {value:.4g}" for name, value in constants.items()]
    out.note(f"The bound uses {' '.join(words)}. A problem's noise and heterogeneity are those at its optimum.")
    return constants


def _choose_by_bound(
    request: ActiveNodesOptions, known_constants: Mapping[str, float], task: Mapping[str, Any]
) -> None:
    from topokit.topologies.active_nodes import best_inner_result, optimal_active_nodes

    nodes = request.nodes
    seed = request.seeds[0]
    optima = []
    for name in request.inner_names or DEFAULT_BOUND_TOPOLOGIES:
        out.status(f"computing the bound on {name}")
        options: dict[str, Any] = {"weights": request.weights, "seed": seed, **known_constants}
        optima.append(optimal_active_nodes(nodes, name, iterations=request.iterations, **options))
    missing_flags = [option_flag(f.name) for f in fields(BoundConstants) if f.name not in known_constants]
    best = best_inner_result(optima)
    active = None if best.active == nodes else best.active  # if all nodes train, the models need not move
    command = _design_command(request, best.inner, active)
    request.form.show(BoundsResult(optima, command, is_guess=bool(missing_flags)))
    _note_bound_caveats(optima, missing_flags)
    if request.form.out is not None:
        write_schedule(_build_schedule(request, best.inner, active), request.form.out)
    elif request.form.is_brief:
        out.advise("Save it", command)
    if task:
        out.note("To measure the number, add --search, and learning rates to try (--lr).")
    else:
        _advise_after_bound(request, best.inner)


def _build_schedule(request: ActiveNodesOptions, inner: str, active: int | None) -> topokit.Schedule:
    nodes = request.nodes
    weights = request.weights
    seed = request.seeds[0]
    if active is None:
        return topokit.as_schedule(inner, nodes, weights=weights, seed=seed)
    return topokit.design("teleportation", nodes, active=[active], inner=inner, weights=weights, seed=seed)


def _design_command(request: ActiveNodesOptions, inner: str, active: int | None) -> str:
    if active is not None:
        topology = {"topology": "teleportation", "active": active, "p": f"inner={inner}"}
    elif is_topology_name(inner):
        topology = {"topology": inner}
    else:
        topology = {"graph": inner}
    seed = request.seeds[0] or None
    return command_line(
        "design", nodes=request.nodes, **topology, weights=request.weights, seed=seed, o="schedule.json"
    )


def _advise_after_bound(request: ActiveNodesOptions, inner: str) -> None:
    """Print the commands that train and search on the default dataset, if it has a sample for each node."""
    if request.nodes > DIGIT_SAMPLES:
        out.note("To measure the number, pass --search and a dataset (--data) that has samples for every node.")
        return
    if request.form.out is not None:
        _advise_training(request.form.out, request.train_options)
    options = {"n": request.nodes, "T": request.iterations, "weights": request.weights, "search": True}
    out.advise("Measure it", command_line("active-nodes", inner, **options))


def _advise_training(file: str, options: Mapping[str, Any]) -> None:
    if file != "-":
        out.advise("Train with it", command_line("train", file, **options))


def _bound_as_json(best: ActiveNodes) -> dict[str, Any]:
    values = asdict(best)
    plan = values.pop("plan")
    candidate = values.pop("candidate")
    return values | {"search": plan | {"candidate": candidate}}


def _format_search_plan(best: ActiveNodes) -> str:
    text = ",".join(map(str, best.plan.together))
    if best.plan.alone is not None:
        text += f" then {best.plan.alone}"
    return text


def _note_bound_caveats(optima: Sequence[ActiveNodes], missing_flags: Sequence[str]) -> None:
    """Say which numbers were skipped, and how far the bound can be trusted."""
    for best in optima:
        for note in best.notes:
            out.note(f"{best.inner}: {note}")
    if missing_flags:
        out.note(f"This starting point minimizes a bound with {join_with_and(missing_flags)} set to 1.")
    out.note("The bound can favour far fewer active nodes than training does.")


@dataclass(frozen=True)
class BoundsResult(Result):
    """The number of active nodes that minimizes the bound, for each inner topology."""

    optima: Sequence[ActiveNodes]
    command: str  # creates the best schedule
    is_guess: bool  # whether some constants of the bound are unknown

    def print_json(self) -> None:
        """Print the bounds of all compared numbers."""
        basis = "starting point" if self.is_guess else "bound"
        out.json([_bound_as_json(optimum) | {"basis": basis} for optimum in self.optima], indent=2)

    def print_report(self) -> None:
        """Print all columns, the conclusion, and the command."""
        from topokit.topologies.active_nodes import BOUND_TIE_FACTOR, conclusion

        optima = self.optima
        columns = ["inner", "best", "bound", "best grows", "bound falls", "search", "best of these"]
        if out.terminal:
            columns[3:] = ["best grows with T like", "bound falls like", "search tries", "best of those tried"]
        rows = [
            [
                optimum.inner,
                optimum.active,
                optimum.bound,
                optimum.growth,
                optimum.rate,
                _format_search_plan(optimum),
                optimum.candidate,
            ]
            for optimum in optima
        ]
        out.table(columns, rows)
        out.note(
            f"best: the number of active nodes with the lowest bound; all {optima[0].nodes} nodes are preferred if "
            f"their bound is at most {BOUND_TIE_FACTOR} times the lowest"
        )
        sentence = conclusion(optima)
        if self.is_guess:
            sentence += " (a starting point, for unit constants)"
        out.text(sentence)
        # A terminal wraps an indented command so that it still runs.
        out.text(f"  {self.command}" if out.terminal else self.command)

    def print_answer(self, everything: bool) -> None:
        """Print the best number, and the bound of each topology."""
        from topokit.topologies.active_nodes import BOUND_TIE_FACTOR, best_inner_result

        if everything:
            self.print_report()
            return
        optima = self.optima
        best = best_inner_result(optima)
        basis = "Starting point" if self.is_guess else "By the convergence bound"
        out.answer(f"{basis}: {best.active} of {best.nodes} nodes active on {best.inner}.")
        out.text()
        out.table(
            ["inner", "active", "bound on the squared gradient"],
            [[optimum.inner, optimum.active, optimum.bound] for optimum in optima],
        )
        out.text()
        if best.active == best.nodes and any(
            optimum.bounds.min() < best.bound for optimum in optima if optimum.inner != "complete"
        ):
            out.note(
                f"All {best.nodes} nodes are preferred: their bound is at most {BOUND_TIE_FACTOR} times that of fewer "
                "nodes, which counts as equal because the bound omits constant factors."
            )
        if any(optimum.inner == "complete" and optimum.bound < best.bound for optimum in optima):
            out.note("The complete graph is not chosen: an all-reduce gives the same mean with fewer bytes.")
