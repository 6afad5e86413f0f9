"""The registry: one entry for each topology and weighting, read by the command line, the docs and the tests.

To add a family, write one function with one decorator. Everything that lists, designs, documents or tests families
finds it here.
"""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from difflib import get_close_matches
from functools import wraps
from importlib import import_module
from typing import Any, Literal, ParamSpec, Protocol, TypeAlias, TypeVar, cast

import numpy as np
from scipy import sparse

from topokit.errors import GraphError, InputError, describe_choices, did_you_mean, prefixing_errors
from topokit.graphs.adjacency import adjacency_of_edges, graph_of_edges
from topokit.kinds.draws import check_seed
from topokit.matrix import FloatArray, Graph, IntArray, MixingMatrix
from topokit.system.integers import converts_numpy_arguments
from topokit.system.sizes import PERIOD_NONZEROS_LIMIT, SCHEDULE_NODES_LIMIT

__all__ = [
    "Numbered",
    "Promise",
    "Topology",
    "Weighting",
    "TOPOLOGIES",
    "WEIGHTS",
    "graph_topology",
    "topology",
    "weighting",
]

# The most node counts that are tried in search of a valid one. Trying all takes about a second.
MAX_NODE_COUNTS_TRIED = 500_000
PARAMETER_SEPARATOR = re.compile(r":|,(?=[^,:=]+=)")  # a comma may also separate the numbers within one value
# Up to this many nodes, a period is built without first checking its number of nonzero weights.
MAX_NODES_WITHOUT_SIZE_CHECK = 1000
MAX_SUGGESTED_NAMES = 4
MIN_NAME_SIMILARITY = 0.4  # from 0 to 1, as difflib measures it
# What papers and other libraries call our topologies and weightings. An error suggests our name.
SYNONYMS = {
    "all-to-all": "complete",
    "barabasi-albert": "scale-free",
    "best-constant": "laplacian",
    "chain": "path",
    "clique": "complete",
    "cycle": "ring",
    "disconnected": "no-communication",
    "expander": "random-regular",
    "full": "complete",
    "fully-connected": "complete",
    "identity": "no-communication",
    "isolated": "no-communication",
    "line": "path",
    "mesh": "grid",
    "mh": "metropolis-hastings",
    "none": "no-communication",
    "optimal": "fdla",
    "watts-strogatz": "small-world",
}


class Optimised(Protocol):
    """Optimised weights, together with a proof of how close to optimal they are."""

    @property
    def matrix(self) -> MixingMatrix:
        """The mixing matrix."""

    def provenance(self) -> dict[str, Any]:
        """Return the entry for the provenance of a schedule file."""


EntryT = TypeVar("EntryT", "Topology", "Weighting")
BuilderT = TypeVar("BuilderT", bound=Callable[..., Any])
P = ParamSpec("P")


class Registry(dict[str, EntryT]):
    """Entries by name, in insertion order. `what` is the noun for an entry in error messages.

    `short_names` are accepted in place of the full names, but `list_command` does not print them.
    """

    def __init__(
        self, what: str, short_names: Mapping[str, str] | None = None, list_command: str = "topokit list"
    ) -> None:
        super().__init__()
        self.what = what
        self.list_command = list_command
        self.short_names = short_names or {}

    def add(self, entry: EntryT) -> None:
        """Add an entry. Its name must be unique."""
        if entry.name in self:
            raise InputError(f"a {self.what} named {entry.name!r} is already registered")
        self[entry.name] = entry

    def knows(self, name: str) -> bool:
        """Return whether a name refers to an entry."""
        return name in self or name in self.short_names

    def __missing__(self, name: str) -> EntryT:
        if name in self.short_names:
            return self[self.short_names[name]]
        raise InputError(f"unknown {self.what} {name!r}; {self._suggest_name(name)}")

    def _suggest_name(self, name: str) -> str:
        typed = re.sub("[_ ]", "-", str(name).lower())
        if suggestion := did_you_mean(SYNONYMS.get(typed, typed), [*self, *self.short_names]):
            return suggestion
        advice = f"see `{self.list_command}`, or pass package.module:function"
        if closest := get_close_matches(typed, self, n=MAX_SUGGESTED_NAMES, cutoff=MIN_NAME_SIMILARITY):
            return f"the closest names are {', '.join(closest)}; {advice}"
        return advice


def _default_size_obstacle(nodes: int, **_: Any) -> str | None:
    return None if nodes >= 2 else "needs at least 2 nodes"


@dataclass(frozen=True)
class Promise:
    """The properties that a family guarantees for one number of nodes. The tests verify them for every family.

    Attributes
    ----------
    degree : int
        Maximum number of peers that a node receives from, or sends to, in a round.
    period : int or None
        Number of rounds after which the schedule repeats; None for random schedules.
    exact : bool or None
        Whether a period averages exactly; None if there is no guarantee either way.
    mean_degree : float or None
        Approximate mean degree over nodes and rounds. Set only if it is far below `degree`, as on a star.
    """

    degree: int
    period: int | None = 1
    exact: bool | None = None
    mean_degree: float | None = field(default=None, compare=False, repr=False)

    def nonzeros(self, nodes: int) -> int:
        """Estimate the number of nonzero weights in a period, or in one random round."""
        degree = self.degree if self.mean_degree is None else self.mean_degree
        return round(nodes * (degree + 1)) * (self.period or 1)


@dataclass(frozen=True)
class Numbered:
    """The rule for topology names that end in a number: the number equals the value of `parameter` plus `offset`.

    For example, ``base-3`` is ``base`` with ``peers=2``.
    """

    parameter: str
    offset: int


@dataclass(frozen=True)
class Topology:
    """One named family of communication topologies.

    Attributes
    ----------
    name, summary, source : str
        The name on the command line, a one-line description, and the source of the construction.
    kind : {"static", "sequence", "random"}
        A static family is one round; a sequence is a period of rounds; a random family draws its rounds from a seed.
    build : callable
        ``build(nodes, **parameters)``, which returns a networkx graph (static families that leave the weights to a
        weighting), a `MixingMatrix` (static families with their own weights), a tuple of them (sequences), or a
        `topokit.kinds.Kind`.
    obstacle : callable
        ``obstacle(nodes, **parameters)`` returns None if the family exists for these arguments, otherwise the reason
        why not ("needs a power of two").
    edges : callable or None
        ``edges(nodes, **parameters)`` returns the edges of the graph as an array of shape (m, 2), each edge once. In a
        directed graph, (u, v) is the edge u -> v. `build` converts the edges to a networkx graph, and `adjacency` to a
        sparse matrix. None for families that are not graphs, and for small families.
    weights : str or None
        The default weighting, or None if the family defines its own weights.
    directed : bool
        Whether messages go one way.
    sizes, degree, period, exact : str
        Short texts for listings, in terms of n and the parameters: the supported numbers of nodes, the maximum number
        of peers per round, the length of the period, and the condition for exact averaging.
    promise : callable or None
        ``promise(nodes, **parameters)`` returns a `Promise` with the same information as numbers.
    instead : tuple of str
        Families to suggest if this one does not exist for a number of nodes.
    numbered : Numbered or None
        How to interpret names with a number, such as ``base-3``; None if the family has no such names.
    takes_graph : bool
        Whether its parameter ``graph`` accepts a user's graph.
    period_is_step : bool
        Whether a training step must run a whole period, because single rounds amplify errors. Its schedules record
        the period as their rounds per step.
    ranked : bool
        Whether `topokit.recommend` considers it; False for curiosities and for special cases of another family.
    least : mapping from str to int
        The minimum values of integer parameters.
    searches : bool
        Whether the graph comes from a search, which takes seconds. Its seed then does not draw a random graph.
    build_for_fmmc : callable or None
        Replaces `build` if the weights are ``fmmc``, for a search that judges its graphs by their weights.
    nested : str or None
        The parameter that holds another topology, such as TELEPORTATION's ``inner``; ``graph`` if it `takes_graph`.
    passes_weights : bool
        Whether a weighting applies to the `nested` topology.
    fixes_weights : bool
        Whether even optimal weights cannot replace the family's own, as for trees or two copies per node.
    positions : callable or None
        ``positions(nodes, **parameters)`` returns the points from which the graph is built, shape (n, 2).
    """

    name: str
    kind: Literal["static", "sequence", "random"]
    summary: str
    source: str
    build: Callable[..., Any]
    obstacle: Callable[..., str | None] = _default_size_obstacle
    edges: Callable[..., IntArray] | None = None
    weights: str | None = "metropolis-hastings"
    directed: bool = False
    sizes: str = "any"
    degree: str = ""
    period: str = "1"
    exact: str = "no"
    promise: Callable[..., Promise] | None = None
    instead: tuple[str, ...] = ("base-2",)
    numbered: Numbered | None = None
    takes_graph: bool = False
    period_is_step: bool = False
    ranked: bool = True
    least: Mapping[str, int] = field(default_factory=dict)
    searches: bool = False
    build_for_fmmc: Callable[..., Graph] | None = None
    nested: str | None = None
    passes_weights: bool = False
    fixes_weights: bool = False
    positions: Callable[..., FloatArray] | None = None

    @property
    def parameters(self) -> dict[str, Any]:
        """Parameters besides the number of nodes, with their defaults (`inspect.Parameter.empty` if required)."""
        signature = inspect.signature(self.build)
        return {name: p.default for name, p in signature.parameters.items() if name != "nodes"}

    @property
    def leaves_weights(self) -> bool:
        """Whether the family builds only a graph, to which a weighting is applied."""
        return self.kind == "static" and self.weights is not None

    @property
    def has_optimisable_period(self) -> bool:
        """Whether the family has weights of its own, which a rule that `Weighting.optimises_periods` can replace."""
        if self.kind == "static":  # of directed rounds, only permutations are optimised
            return not (self.leaves_weights or self.directed or self.fixes_weights)
        return self.kind == "sequence" and not self.fixes_weights

    def adjacency(self, nodes: int, **parameters: Any) -> sparse.csr_array:
        """Build the sparse adjacency matrix, with A[u, v] = 1 if u sends to v. Avoids networkx if `edges` is set.

        Examples
        --------
        >>> import topokit.topologies
        >>> TOPOLOGIES["path"].adjacency(3).toarray().tolist()
        [[0, 1, 0], [1, 0, 1], [0, 1, 0]]
        """
        if not self.leaves_weights:
            raise InputError(
                f"{self.name} defines its own weights, so it has no adjacency matrix: call build() to get its rounds"
            )
        if self.edges is None:
            edges = np.array(self.build(nodes, **parameters).edges, dtype=np.int64).reshape(-1, 2)
        else:
            self.require(nodes, **parameters)
            edges = self.edges(nodes, **parameters)
        return adjacency_of_edges(nodes, edges, directed=self._is_directed(parameters))

    def _is_directed(self, parameters: Mapping[str, Any]) -> bool:
        return self.directed or bool(parameters.get("directed"))

    def label(self, parameters: Mapping[str, Any]) -> str:
        """Return the name, including its number if the family has numbered names: ``base-3`` for ``peers=2``."""
        if self.numbered is None or self.numbered.parameter not in parameters:
            return self.name
        return f"{self.name}-{parameters[self.numbered.parameter] + self.numbered.offset}"

    def arguments(self, parameters: Mapping[str, Any], seed: Any = None) -> dict[str, Any]:
        """Fill in the builder's defaults, and the seed if the builder accepts one and `parameters` has none."""
        arguments = {**self.parameters, **parameters}
        if seed is not None and "seed" in self.parameters:
            arguments["seed"] = parameters.get("seed", seed)
        if missing := [name for name, value in arguments.items() if value is inspect.Parameter.empty]:
            raise InputError(f"{self.name} needs a value for {missing[0]!r}")
        return arguments

    def changed_parameters(self, recorded: Mapping[str, Any], fixed: Collection[str] = ()) -> list[str]:
        """Return ``key=value`` for each parameter that differs from its default, unless the name has `fixed` it."""
        pairs = []
        for key, value in recorded.items():
            if key not in fixed and _format_parameter_value(value) != _format_parameter_value(self.parameters.get(key)):
                pairs.append(f"{key}={_format_parameter_value(value)}")
        return pairs

    def read_parameters(self, pairs: Sequence[str], name: str = "") -> dict[str, Any]:
        """Parse ``key=value`` pairs, and convert the values to the types in the builder's signature.

        Advice in an error uses `name`, which is the topology as the user wrote it.
        """
        signature = inspect.signature(self.build).parameters
        values: dict[str, Any] = {}
        pairs = self._join_nested_name_pieces(pairs)
        for pair in pairs:
            key, equals, text = (part.strip() for part in pair.partition("="))
            key = key.replace("-", "_")
            if not equals or not key:
                raise InputError(f"a parameter must have the form name=value, for instance degree=4; got {pair!r}")
            if key == "seed" and key not in self.parameters:
                raise InputError(f"{self.name} has no parameter 'seed', because it is not random; omit it")
            if key not in self.parameters:
                known = [each for each in self.parameters if each != "seed"]
                raise InputError(
                    f"{self.name} has no parameter {key!r}; {describe_choices(key, known, 'its parameters')}"
                )
            if key in values:
                raise InputError(f"the parameter {key!r} is given twice")
            if _is_list_of_plain_values(text) and not _takes_commas(signature[key]):
                raise InputError(_describe_several_values(name or self.name, signature[key], pair, pairs))
            annotation = signature[key].annotation
            if key == "seed":  # its annotation may also allow a generator
                values[key] = check_seed(_parse_untyped_value(text))
            elif annotation is inspect.Parameter.empty:
                values[key] = _parse_untyped_value(text)
            else:
                values[key] = _parse_typed_value(key, text, str(annotation))
        return values

    def _join_nested_name_pieces(self, pairs: Sequence[str]) -> list[str]:
        """Join the pieces of the nested topology's name, as in ``inner=learned:degree=3,active=8``."""
        joined: list[str] = []
        for pair in pairs:
            previous = joined[-1] if joined else ""
            key, _, nested_name = previous.partition("=")
            if key.strip() == self.nested and self._belongs_to_nested_name(nested_name, pair):
                joined[-1] += f":{pair}"
            else:
                joined.append(pair)
        return joined

    def _belongs_to_nested_name(self, nested_name: str, pair: str) -> bool:
        """Return whether a piece of a name belongs to the nested topology before it, and not to this family."""
        key, equals, _ = pair.partition("=")
        key = key.strip().replace("-", "_")
        if equals and key in self.parameters:
            return False
        family = nested_name.partition(":")[0].strip()
        if not TOPOLOGIES.knows(family):  # a user's module, whose function and parameters follow
            return True
        entry, _ = TOPOLOGIES.resolve(family)
        return key in entry.parameters or entry.nested is not None

    def describe_unknown_parameter(self, key: str) -> str:
        """Say that the family has no such parameter, and which ones it has."""
        return f"{self.name} has no parameter {key!r}; {describe_choices(key, self.parameters, 'its parameters')}"

    def require(self, nodes: int, **parameters: Any) -> None:
        """Validate the size and the parameters. For an unsupported size, the error names the nearest valid ones."""
        SCHEDULE_NODES_LIMIT.check(nodes)
        if unknown := sorted(set(parameters) - set(self.parameters)):
            raise InputError(self.describe_unknown_parameter(unknown[0]))
        for name, least in self.least.items():
            value = parameters.get(name)
            if value is not None and value < least:
                raise InputError(f"{name} must be at least {least}, got {value}")
        if not self.leaves_weights:  # topologies that build only a graph also accept a NumPy Generator as the seed
            check_seed(parameters.get("seed", 0))
        reason = self.obstacle(nodes, **parameters)
        if reason is not None:
            raise GraphError(f"{self.name} {reason}, got {nodes}{self._suggest_alternatives(nodes, parameters)}")
        if nodes > MAX_NODES_WITHOUT_SIZE_CHECK and self.promise is not None:
            with prefixing_errors(f"{self.name} with {nodes:,} nodes", GraphError):
                PERIOD_NONZEROS_LIMIT.check(self.promise(nodes, **parameters).nonzeros(nodes))

    def _suggest_alternatives(self, nodes: int, parameters: Mapping[str, Any]) -> str:
        """Name the nearest sizes at which the family exists, and other families that exist for this size."""
        hints = []
        if sizes := self.nearest(nodes, **parameters):
            hints.append(f"use {' or '.join(map(str, sizes))} nodes")
        families = [name for name in self.instead if nodes >= 2 and TOPOLOGIES.exists(name, nodes)]
        if families:
            verb = "exists" if len(families) == 1 else "exist"
            hints.append(f"{' and '.join(families)} {verb} for {nodes}")
        if not hints:
            return ""
        return ": " + "; ".join(hints)

    def nearest(self, nodes: int, **parameters: Any) -> list[int]:
        """Return the nearest smaller and the nearest larger number of nodes for which the family exists.

        The search stops at about twice `nodes`, and at a distance of 500,000, so the list may have fewer than two
        entries.
        """
        least = max(2, nodes - MAX_NODE_COUNTS_TRIED)
        most = min(2 * max(nodes, 4), nodes + MAX_NODE_COUNTS_TRIED)
        below = next((m for m in range(nodes - 1, least - 1, -1) if self.obstacle(m, **parameters) is None), None)
        above = next((m for m in range(nodes + 1, most) if self.obstacle(m, **parameters) is None), None)
        return [m for m in (below, above) if m is not None]


@dataclass(frozen=True)
class Weighting:
    """A rule that assigns mixing weights to a graph.

    Attributes
    ----------
    name, summary, source : str
        As in `Topology`.
    build : callable
        ``build(graph, **parameters)``, which returns a `MixingMatrix`.
    exact : bool
        Whether the weights are exact fractions.
    mixing : {"doubly-stochastic", "column-stochastic", "row-stochastic"}
        Whether both rows and columns sum to one, only columns (push-sum), or only rows.
    optimise : callable or None
        ``optimise(graph, **options)`` returns the same matrix as `build` together with a proof, and accepts options
        such as a time limit. None for rules that do not optimise.
    sparse : bool
        Whether `build` accepts sparse adjacency matrices as well as networkx graphs, which large graphs need.
    is_own : bool
        Whether it is a user's plain function. The sums of its matrix then decide the kind of mixing.
    scope : {"edge", "round", "graph"} or None
        What determines the weight of an edge: its two ends and their degrees, all links of its round, or one fixed,
        connected graph. The first two work on links that change by round, for which `build` gets `Messages`.
    takes_seed : bool
        Whether it is a user's function that has not been given a value for its parameter ``seed`` yet.
    seed : int, numpy.random.Generator or None
        The seed that `build` passes to a user's function.
    spelling : str
        What the user called it, if that is not its `name`. It is also what `str` returns.
    """

    name: str
    summary: str
    source: str
    build: Callable[..., MixingMatrix]
    exact: bool = True
    mixing: Literal["doubly-stochastic", "column-stochastic", "row-stochastic"] = "doubly-stochastic"
    optimise: Callable[..., Optimised] | None = None
    sparse: bool = False
    is_own: bool = False
    scope: Literal["edge", "round", "graph"] | None = None
    takes_seed: bool = False
    seed: int | np.random.Generator | None = None
    spelling: str = field(default="", compare=False)

    def __str__(self) -> str:
        return self.spelling or self.name

    @property
    def optimises_periods(self) -> bool:
        """Whether it also optimises the weights of a sequence of rounds, which is no semidefinite program."""
        return self.optimise is not None and self.name != "sdp"


# A name, ``package.module:function``, a function of the graph, or what `find_weighting` made of it.
WeightsLike: TypeAlias = str | Callable[..., Any] | Weighting


class TopologyRegistry(Registry[Topology]):
    """The registry of topologies, which also knows names with a number: ``base-3`` is ``base`` with ``peers=2``."""

    def resolve(self, name: str) -> tuple[Topology, dict[str, Any]]:
        """Return the family that a name refers to, and the parameters that the name fixes."""
        import_module("topokit.topologies")  # registers the built-in families, whichever module looks up the first name
        match = re.fullmatch(r"(.+?)[-_ ]?([0-9]+)", name.lower())
        if name in self or match is None or match[1] not in self:
            return self[name], {}
        family, number = match.groups()
        rule = self[family].numbered
        if rule is None:
            return self[name], {}
        correct_name = f"{family}-{number}"
        if name != correct_name:
            raise InputError(f"unknown topology {name!r}; did you mean {correct_name!r}?")
        return self[family], {rule.parameter: int(number) - rule.offset}

    def knows(self, name: str) -> bool:
        """Return whether a name refers to a registered family."""
        try:
            self.resolve(name)
        except InputError:
            return False
        return True

    def read(self, text: str) -> tuple[str, dict[str, Any]]:
        """Parse a topology with its parameters: ``name:key=value,key=value``, or with a colon before each key."""
        name, *pairs = PARAMETER_SEPARATOR.split(text)
        return name, self.resolve(name)[0].read_parameters(pairs, name)

    def exists(self, name: str, nodes: int) -> bool:
        """Return whether a family exists for a number of nodes."""
        entry, parameters = self.resolve(name)
        return entry.obstacle(nodes, **parameters) is None


def _format_parameter_value(value: Any) -> str:
    """Write the value of a parameter as a user would type it."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, list | tuple):
        return ",".join(map(str, value))
    return str(value)


def _parse_untyped_value(text: str) -> Any:
    """Read the value of a parameter without a type hint: a number, a boolean, or else the text itself."""
    with suppress(ValueError, RecursionError):
        return json.loads(text.lower())
    with suppress(ValueError):
        return float(text)
    return text


def _is_list_of_plain_values(text: str) -> bool:
    """Return whether a text consists of several numbers or booleans, with commas between them."""
    parts = text.split(",")
    return len(parts) > 1 and all(isinstance(_parse_untyped_value(part), int | float) for part in parts)


def _takes_commas(parameter: inspect.Parameter) -> bool:
    """Return whether a parameter is a text or a sequence. Without a type hint, its default decides."""
    if parameter.annotation is parameter.empty:
        return isinstance(parameter.default, str)
    kinds = set(re.findall(r"\w+", str(parameter.annotation)))
    return "Sequence" in kinds or not kinds & {"bool", "int", "float"}


def _describe_several_values(name: str, parameter: inspect.Parameter, pair: str, pairs: Sequence[str]) -> str:
    """Say that `pair`, which is one of a name's `pairs`, has several values, and show the name for each."""
    text = pair.partition("=")[2].strip()
    names = []
    for value in text.split(","):
        own_pairs = [f"{parameter.name}={value.strip()}" if each == pair else each for each in pairs]
        names.append(f"{name}:{','.join(own_pairs)}")
    message = (
        f"the parameter {parameter.name} takes one value, got {text!r}; to compare several, name the topology "
        f"once for each: {' '.join(names)}"
    )
    if parameter.annotation is parameter.empty and not isinstance(parameter.default, int | float):
        message += f" (to pass one list, write '{parameter.name}=[{text}]')"
    return message


def _parse_typed_value(name: str, text: str, annotation: str) -> Any:
    # The annotation is matched as text, because evaluating it would need names that only type checkers import.
    kinds = re.findall(r"\w+", annotation)
    if "Sequence" in kinds:
        return tuple(_parse_typed_value(name, part.strip(), "int") for part in text.split(","))
    if "bool" in kinds:
        if text.lower() not in ("true", "false"):
            raise InputError(f"the parameter {name} must be true or false, got {text!r}")
        return text.lower() == "true"
    for kind, noun in ((int, "an integer"), (float, "a number")):
        if kind.__name__ in kinds:
            try:
                return kind(text)
            except ValueError:
                raise InputError(f"the parameter {name} must be {noun}, got {text!r}") from None
    return text


TOPOLOGIES = TopologyRegistry("topology")
WEIGHTS: Registry[Weighting] = Registry(
    "weighting", {"metropolis": "metropolis-hastings", "neighbor-mean": "neighbour-mean"}, "topokit list weights"
)


def topology(
    name: str, kind: Literal["static", "sequence", "random"], **attributes: Any
) -> Callable[[BuilderT], BuilderT]:
    """Register the decorated builder as a topology. Its arguments are validated by `Topology.require`.

    The attributes are those of `Topology`.
    """
    if kind != "static":
        attributes.setdefault("weights", None)
    if attributes.get("takes_graph"):
        attributes.setdefault("nested", "graph")

    def register(build: BuilderT) -> BuilderT:
        signature = inspect.signature(build)

        @converts_numpy_arguments
        @wraps(build)
        def checked_build(*args: Any, **kwargs: Any) -> Any:
            bound = signature.bind(*args, **kwargs)
            bound.apply_defaults()
            TOPOLOGIES[name].require(**bound.arguments)
            return build(**bound.arguments)

        TOPOLOGIES.add(Topology(name=name, kind=kind, build=checked_build, **attributes))
        return cast(BuilderT, checked_build)

    return register


def graph_topology(name: str, **attributes: Any) -> Callable[[Callable[P, IntArray]], Callable[P, Graph]]:
    """Register the decorated function, which returns the `edges` of a graph, as a static topology.

    Calling the decorated function then returns the networkx graph. The attributes are those of `Topology`.
    """

    def register(edges: Callable[P, IntArray]) -> Callable[P, Graph]:
        @wraps(edges)
        def build(nodes: int, **parameters: Any) -> Graph:
            pairs = cast(Callable[..., IntArray], edges)(nodes, **parameters)
            return graph_of_edges(nodes, pairs, directed=TOPOLOGIES[name]._is_directed(parameters))

        build.__signature__ = inspect.signature(edges).replace(return_annotation="Graph")  # type: ignore[attr-defined]
        return cast(Callable[P, Graph], topology(name, "static", edges=edges, **attributes)(build))

    return register


def weighting(name: str, **attributes: Any) -> Callable[[BuilderT], BuilderT]:
    """Register the decorated builder as a weighting; the attributes are those of `Weighting`."""

    def register(build: BuilderT) -> BuilderT:
        WEIGHTS.add(Weighting(name=name, build=build, **attributes))
        return build

    return register
