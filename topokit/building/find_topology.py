"""Find a topology by its name, which may be a user's function, or its ``package.module:function``."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from inspect import Parameter, Signature, signature
from numbers import Integral, Real
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias, TypeGuard

import networkx as nx

import topokit
from topokit import readers
from topokit.building.round_function import ROUND_PARAMETER_NAMES, RoundFunction
from topokit.errors import GraphError, InputError
from topokit.graphs.links import Links, relabel_with_attributes
from topokit.kinds import Kind
from topokit.registry import PARAMETER_SEPARATOR, TOPOLOGIES, Topology, WeightsLike
from topokit.schedule import Schedule
from topokit.system.own_code import PYTHON_FILE_PATTERN, diverting_prints, import_object, is_function, with_module_name
from topokit.system.sizes import TRACE_ROUNDS_LIMIT

if TYPE_CHECKING:
    import topokit.schedule.given

Named: TypeAlias = str | Callable[..., Any]  # a name with its parameters, or a function

IMPORT_PATH_PATTERN = re.compile(rf"([^\W\d][\w.]*|{PYTHON_FILE_PATTERN}):([^\W\d]\w*)(?=$|[:,])")
LAST_GRAPH_PARAMETER_PATTERN = re.compile(r"(?P<start>.*?)[:,]graph=(?P<graph>.+)", re.DOTALL)


@dataclass(frozen=True, eq=False)
class InnerTopology:
    """A topology within another one, together with the weights that the user chose for it.

    The `topology` is a name or a function, or a graph, a file or matrices of one size.
    """

    topology: Any
    weights: WeightsLike | None = None
    weight_options: Mapping[str, Any] | None = None

    @classmethod
    def of(cls, what: Any) -> InnerTopology:
        """Wrap a topology, which then has its default weights. Return an `InnerTopology` unchanged."""
        return what if isinstance(what, InnerTopology) else cls(what)

    @property
    def name(self) -> str:
        """The name of the topology, for messages and tables."""
        if is_name(self.topology):
            return name_of(self.topology)
        if isinstance(self.topology, str | os.PathLike):
            return os.fspath(self.topology)
        return str(getattr(self.topology, "name", "") or "the given topology")


def user_function_path(text: str) -> str | None:
    """Return the ``package.module:function`` that a text begins with, or None. Nothing is imported.

    Examples
    --------
    >>> user_function_path("mine:ladder:rungs=2"), user_function_path("ring:degree"), user_function_path("mine:rungs=2")
    ('mine:ladder', None, None)
    """
    match = IMPORT_PATH_PATTERN.match(text)
    if match is None or TOPOLOGIES.knows(match[1]):
        return None
    return match[0]


def is_name(what: object) -> TypeGuard[Named]:
    """Return whether `what` is the name or the function of a topology, and not a file, a graph or matrices.

    Examples
    --------
    >>> is_name("erdos-renyi:probability=0.5"), is_name("my.module:ladder"), is_name("ring.json")
    (True, True, False)
    """
    if not isinstance(what, str):
        return is_function(what)
    head = what.partition(":")[0]
    if TOPOLOGIES.knows(head) or user_function_path(what):
        return True
    looks_like_path = any(character in head for character in "./\\")
    return not (looks_like_path or os.path.exists(what))


def name_of(what: Named) -> str:
    """Return a name as it is, or the ``__name__`` of a function with the arguments that `functools.partial` binds.

    Examples
    --------
    >>> name_of("ring"), name_of(lambda nodes: None), name_of(partial(nx.gnp_random_graph, p=0.5))
    ('ring', 'lambda', 'gnp_random_graph:p=0.5')
    """
    if isinstance(what, str):
        return what
    if isinstance(what, partial) and not hasattr(what, "__name__"):
        pairs = [f"{key}={value}" for key, value in what.keywords.items() if isinstance(value, str | Real)]
        name = name_of(what.func)
        if pairs:
            name += f":{','.join(pairs)}"
        return name
    return str(getattr(what, "__name__", type(what).__name__)).strip("<>")


def is_built_in(text: str) -> bool:
    """Return whether a name, and any name within it, is registered. Designing it then imports and reads nothing.

    Examples
    --------
    >>> is_built_in("teleportation:inner=base:peers=2"), is_built_in("teleportation:inner=mine:ladder")
    (True, False)
    """
    return all(nested_topology_families(text))


def lacks_graph(text: str) -> bool:
    """Return whether a name is that of a topology that is built on a graph, but does not say on which.

    Examples
    --------
    >>> lacks_graph("matcha:budget=0.3"), lacks_graph("matcha:graph=torus"), lacks_graph("ring")
    (True, False, False)
    """
    family = PARAMETER_SEPARATOR.split(text)[0]
    if not (TOPOLOGIES.knows(family) and TOPOLOGIES.resolve(family)[0].takes_graph):
        return False
    return LAST_GRAPH_PARAMETER_PATTERN.fullmatch(text) is None


def nested_topology_families(text: str) -> Iterator[Topology | None]:
    """Yield the family of a name, and those of the names within it.

    None stands for a name that is not registered, and for the file of a network.
    """
    if not TOPOLOGIES.knows(PARAMETER_SEPARATOR.split(text)[0]):
        yield None
        return
    name, parameters = TOPOLOGIES.read(text)
    entry, _ = TOPOLOGIES.resolve(name)
    yield entry
    if "network" in parameters:
        yield None
    if entry.nested in parameters:
        yield from nested_topology_families(parameters[entry.nested])


def parse_topology_name(text: str) -> tuple[str, dict[str, Any]]:
    """Split a name into its family and its parameters. Unknown ones raise `InputError`."""
    if (path := user_function_path(text)) is not None:
        pairs = PARAMETER_SEPARATOR.split(text.removeprefix(path))[1:]
        if text != path and not pairs:
            raise InputError(f"the parameters of {path} must have the form name=value; got {text}")
        return path, find_topology(path)[0].read_parameters(pairs, path)
    return _parse_built_in_name(text)


def _parse_built_in_name(text: str) -> tuple[str, dict[str, Any]]:
    """Parse a registered name. If its parameter ``graph`` is no name but a file, it becomes a `Path`."""
    if not TOPOLOGIES.resolve(PARAMETER_SEPARATOR.split(text)[0])[0].takes_graph:
        return TOPOLOGIES.read(text)
    last = LAST_GRAPH_PARAMETER_PATTERN.fullmatch(text)
    if last and os.path.exists(last["graph"]):  # a path may have commas and colons, which do not end it
        topology, parameters = TOPOLOGIES.read(last["start"])
        parameters["graph"] = last["graph"]
    else:
        topology, parameters = TOPOLOGIES.read(text)
    if "graph" in parameters and not is_name(parameters["graph"]):
        parameters["graph"] = Path(parameters["graph"])
    return topology, parameters


def find_topology(name: Named) -> tuple[Topology, dict[str, Any]]:
    """Return the family that a name refers to, and the parameters that the name fixes. This may import a module."""
    if isinstance(name, str) and user_function_path(name) != name:
        head, given = parse_topology_name(name)
        if user_function_path(head):
            entry, preset = find_topology(head)
        else:
            entry, preset = TOPOLOGIES.resolve(head)
        if duplicates := sorted(preset.keys() & given.keys()):
            raise InputError(f"the name {head} already sets {duplicates[0]}; omit the parameter")
        return entry, preset | given
    if isinstance(name, str):
        with diverting_prints():
            function = import_object(name, "the topology")
        path = name
    else:
        function = name
        path = name_of(name).partition(":")[0]
    registered = next((entry for entry in TOPOLOGIES.values() if entry.build is function), None)
    return registered or _topology_from_function(path, function), {}


def _topology_from_function(path: str, function: Callable[..., Any]) -> Topology:
    """Describe a plain function, whose first argument is the number of nodes, as a family of topologies."""
    parameters = _parameters_after_nodes(path, function)
    round_name = _find_round_parameter(parameters)
    takes_period = "period" in parameters
    can_draw_rounds = round_name in ROUND_PARAMETER_NAMES and "seed" in signature(function).parameters

    def call_function(nodes: int, arguments: dict[str, Any]) -> Any:
        if round_name is None:
            return function(nodes, **arguments)
        period = arguments["period"] if takes_period else arguments.pop("period")
        given = arguments.pop(round_name)
        if given is None and period is None and can_draw_rounds:
            # Without the argument, `functools.partial` has fixed the seed.
            seed = arguments.get("seed", signature(function).parameters["seed"].default)
            return RoundFunction(path, function, nodes, arguments, seed)
        if given is None:
            return [function(nodes, number, **arguments) for number in _rounds_of_period(path, round_name, period)]
        if period is not None and not takes_period:
            raise InputError(
                f"with a period, {round_name!r} is the round of {path}; omit its value, or omit the period"
            )
        return function(nodes, given, **arguments)  # it is an ordinary parameter, such as a degree

    def build(nodes: int, **arguments: Any) -> Any:
        with diverting_prints():
            built = _convert_user_topology(path, call_function(nodes, arguments))
        built_nodes = len(built) if isinstance(built, nx.Graph) else built.nodes
        if built_nodes != nodes:
            raise GraphError(f"{path} returned {built_nodes} nodes, but {nodes} were asked for")
        return built

    if round_name is not None:
        parameters[round_name] = parameters[round_name].replace(default=None)
        if not takes_period or parameters["period"].default is Parameter.empty:
            parameters["period"] = Parameter("period", Parameter.KEYWORD_ONLY, default=None)
    keywords = [each.replace(kind=Parameter.KEYWORD_ONLY) for each in parameters.values()]
    build.__signature__ = Signature(keywords)  # type: ignore[attr-defined]
    # Schedule names become file names, which cannot have a colon on every system.
    name = with_module_name(path, "the topology").replace(":", ".")
    return Topology(name, "static", summary="", source=path, build=build, ranked=False)


def _parameters_after_nodes(path: str, function: Callable[..., Any]) -> dict[str, Parameter]:
    """Return the parameters of a function that follow the number of nodes."""
    parameters = []
    with suppress(TypeError, ValueError):  # it is no function, or a built-in one without a signature
        parameters = list(signature(function).parameters.values())
    if not parameters or parameters[0].kind in (Parameter.KEYWORD_ONLY, Parameter.VAR_KEYWORD):
        raise InputError(f"the topology {path} must be a function that takes the number of nodes as its first argument")
    by_name = {each.name: each for each in parameters[1:] if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)}
    if isinstance(function, partial) and "seed" in function.keywords:  # the user has fixed the draw
        by_name.pop("seed", None)
    elif "seed" in by_name and by_name["seed"].default in (None, Parameter.empty):  # all ranks must draw the same graph
        by_name["seed"] = by_name["seed"].replace(default=0)
    return by_name


def _find_round_parameter(parameters: Mapping[str, Parameter]) -> str | None:
    """Return the name of a function's second parameter, if it can stand for the round."""
    second = next(iter(parameters.values()), None)
    if second is None or second.kind is Parameter.KEYWORD_ONLY or second.name in ("seed", "period"):
        return None
    is_round = second.name in ROUND_PARAMETER_NAMES and "period" in parameters
    if is_round or second.default is Parameter.empty:
        return second.name
    return None


def _rounds_of_period(path: str, round_name: str, period: Any) -> range:
    """Return the rounds for which to call a function of the nodes and the round."""
    if period is None:
        function = path.rpartition(":")[2]
        option = f"{path}:period=4" if ":" in path else f"topokit.design({path}, nodes, period=4)"
        raise InputError(
            f"{path} needs a value for {round_name!r}; if that is the round, state after how many rounds they "
            f"repeat, as in `def {function}(nodes, {round_name}, period=4)` or {option}; for random rounds, "
            f"define it as `def {function}(nodes, t, seed)`"
        )
    if not isinstance(period, Integral) or int(period) < 1:
        raise InputError(
            f"the period of {path} must be an integer of at least 1, got {period!r}; if it depends on the number of "
            "nodes, write a function of the nodes that returns a list of rounds"
        )
    TRACE_ROUNDS_LIMIT.check(int(period))
    return range(period)


def _convert_user_topology(path: str, built: Any) -> Any:
    """Convert what a user's function returned to a graph with numbered nodes, to links, or to a `Kind` of rounds."""
    if isinstance(built, nx.Graph) and topokit.schedule.given.is_clean_graph(built):
        return relabel_with_attributes(built)
    if isinstance(built, Schedule):
        return built.rule
    if isinstance(built, Kind | RoundFunction):
        return built
    if built is None or (isinstance(built, list) and any(each is None for each in built)):
        raise InputError(f"{path} returned None; expected a networkx graph, a mixing matrix, or a list of matrices")
    if isinstance(built, list) and built and readers.objects.is_table_or_edge_data(built[0]):
        raise InputError(f"{path} returned edges for a round; return networkx.Graph(edges) or networkx.DiGraph(edges)")
    schedule = topokit.schedule.given.read_input(built)
    if isinstance(schedule, Links):
        return schedule
    schedule.rule.remarks = {"notes": list(schedule.notes)} if schedule.notes else {}
    return schedule.rule
