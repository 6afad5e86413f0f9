"""What a solver, a search or a rule was asked for, so that two of its results can be recognized as one design.

Such results differ between processors and between versions of topokit. Their provenance therefore has a ``recipe``: a
hash of the links, the rule and its options. Runs store these hashes, so `hash_of_inputs` must not change.
"""

from __future__ import annotations

import hashlib
import inspect
import json
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields, is_dataclass, replace
from functools import wraps
from numbers import Integral, Real
from pathlib import Path
from typing import Any, NamedTuple, ParamSpec, TypeVar, cast

import networkx as nx
import numpy as np
from scipy import sparse

from topokit.graphs.adjacency import GraphLike
from topokit.graphs.links import Links, is_zero_weight
from topokit.kinds.failing import Failing, LinkLosses
from topokit.registry import WEIGHTS, Topology, Weighting
from topokit.schedule.model import Schedule
from topokit.schedule.origin import RECIPE_KEY
from topokit.text.files import read_bytes
from topokit.text.frames import is_frame

P = ParamSpec("P")
ResultT = TypeVar("ResultT")

# Arguments and fields that do not change a design.
IGNORED_NAMES = {
    *("progress", "tell", "on_better", "caller", "workers", "notes", "note", "origin", "by_position"),
    *("elapsed", "deadline"),  # readings of a clock, which differ in each run
}
INPUTS_ATTRIBUTE = "_hash_of_inputs"  # of a search's result that is not a schedule yet
REQUEST_ATTRIBUTE = "_hash_of_further_request"  # the same for `records_further_request`


class Recipe(NamedTuple):
    """What a schedule was computed from. Only `inputs` decides whether two recipes match.

    Attributes
    ----------
    inputs : sequence of str
        The `hash_of_inputs` of each request that the schedule answers.
    hashed_by_content : bool
        Whether the schedule counts by its rounds where it is an input of another design, or of the user's code. These
        are the results of a formula, which a request has only chosen.
    """

    inputs: Sequence[str]
    hashed_by_content: bool = False


class _OpaqueInputError(Exception):
    """An input cannot be hashed. For example, a user's function can be edited and keep its name."""


def recipe_of(schedule: Schedule) -> Recipe | None:
    """Return the recipe of a schedule, unless it has none, or its rounds were changed after it was computed.

    Examples
    --------
    >>> from topokit import design
    >>> len(recipe_of(design("path", 4, weights="fmmc")).inputs), recipe_of(design("path", 4))
    (1, None)
    """
    entry = schedule.origin.recipe
    if not isinstance(entry.get("inputs"), list) or not entry["inputs"]:
        return None
    if entry.get("result") != without_failures(schedule).content_hash:
        return None
    return Recipe(**{name: entry[name] for name in Recipe._fields if name in entry})


def with_recipe(schedule: Schedule, *inputs: str | None, hashed_by_content: bool = False) -> Schedule:
    """Replace a schedule's recipe. `inputs` are results of `hash_of_inputs`."""
    if None in inputs or schedule.origin.was_stopped_by("interrupt"):
        return schedule
    entry: dict[str, Any] = {"inputs": list(inputs), "result": without_failures(schedule).content_hash}
    if hashed_by_content:
        entry["hashed_by_content"] = True
    return schedule.recording(**{RECIPE_KEY: entry})


def with_further_requests(schedule: Schedule, *inputs: str | None) -> Schedule:
    """Append requests to those that a schedule has recorded.

    Unlike `with_recipe`, this does not change the hash of a later request that has the schedule as an input.
    """
    recipe = recipe_of(schedule) or Recipe((), hashed_by_content=True)
    distinct_inputs = dict.fromkeys([*recipe.inputs, *inputs])
    return with_recipe(schedule, *distinct_inputs, hashed_by_content=recipe.hashed_by_content)


def without_recipe(schedule: Schedule) -> Schedule:
    """Return the same rounds without the record of their request."""
    provenance = {key: value for key, value in schedule.provenance.items() if key != RECIPE_KEY}
    return replace(schedule, provenance=provenance)


def is_hashed_by_request(schedule: Schedule) -> bool:
    """Return whether `hash_of_inputs` gives all results of the schedule's request the same hash."""
    recipe = recipe_of(schedule)
    return recipe is not None and not recipe.hashed_by_content


def without_failures(schedule: Schedule) -> Schedule:
    """Return the rounds to which failures were added, without claims, or else the schedule itself."""
    if isinstance(schedule.rule, Failing):
        return Schedule(schedule.rule.base, schedule.provenance)
    return schedule


def records_recipe(function: Callable[P, ResultT]) -> Callable[P, ResultT]:
    """Record the arguments of a public search in its result. Its name and theirs are part of the hash."""

    @wraps(function)
    def call_and_record(*args: P.args, **kwargs: P.kwargs) -> ResultT:
        result = function(*args, **kwargs)
        given = _given_arguments(function, args, kwargs)
        arguments = dict(given)
        if "label_counts" in given:
            arguments["label_counts"] = _content_of_table(given["label_counts"])
        inputs = hash_of_inputs(function.__name__, arguments)
        if not isinstance(result, Schedule):
            vars(result)[INPUTS_ATTRIBUTE] = inputs  # it is no field, so an edited copy of the result loses it
            return result
        if arguments.get("label_counts") is not given.get("label_counts"):
            return cast(ResultT, with_further_requests(result, inputs))
        return cast(ResultT, with_recipe(result, inputs))

    return call_and_record


def records_further_request(function: Callable[P, ResultT]) -> Callable[P, ResultT]:
    """Record a search's arguments for `with_further_requests`. None of them may name a file or the user's code."""

    @wraps(function)
    def call_and_record(*args: P.args, **kwargs: P.kwargs) -> ResultT:
        result = function(*args, **kwargs)
        inputs = hash_of_inputs(function.__name__, *_given_arguments(function, args, kwargs).items())
        vars(result)[REQUEST_ATTRIBUTE] = inputs
        return result

    return call_and_record


def _given_arguments(function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    signature = inspect.signature(function)
    defaults = {name: parameter.default for name, parameter in signature.parameters.items()}
    return without_defaults(signature.bind(*args, **kwargs).arguments, defaults)


def _content_of_table(value: Any) -> Any:
    """Replace a file, which may be edited, and a data frame by their content."""
    if isinstance(value, str | os.PathLike):
        path = Path(value)
        if not path.is_file():  # a pipe cannot be read again, and a path has no hash
            return path
        return hashlib.sha256(read_bytes(path)).hexdigest()
    if is_frame(value):
        return value.to_csv()
    return value


def hash_of_inputs(*inputs: Any) -> str | None:
    """Return a hash that is the same on all machines, or None if the inputs include the user's code or a path.

    Examples
    --------
    >>> hash_of_inputs("fmmc", nx.Graph([(0, 1), (1, 2)])) == hash_of_inputs("fmmc", nx.Graph([(2, 1), (1, 0)]))
    True
    >>> hash_of_inputs(lambda graph: graph)
    """
    try:
        text = json.dumps(_as_json(inputs))
    except _OpaqueInputError:
        return None
    return hashlib.sha256(text.encode()).hexdigest()[:32]


def without_defaults(values: Mapping[str, Any], defaults: Mapping[str, Any]) -> dict[str, Any]:
    """Sort arguments, and drop `IGNORED_NAMES` and default values, so that a new option changes no hash."""

    def is_default(value: Any, default: Any) -> bool:
        if isinstance(value, list):
            value = tuple(value)
        return isinstance(value, str | Real | tuple | None) and value == default

    names = sorted(values.keys() - IGNORED_NAMES)
    return {name: values[name] for name in names if not is_default(values[name], defaults.get(name))}


def is_part_of_topokit(entry: Topology | Weighting) -> bool:
    """Return whether topokit defines a topology or a weighting. Users can register their own, and edit them."""
    function = inspect.unwrap(entry.build)
    is_top_level = "<locals>" not in getattr(function, "__qualname__", "")  # local functions call the user's
    return is_top_level and str(getattr(function, "__module__", "")).startswith("topokit.")


def _as_json(value: Any) -> Any:
    if isinstance(value, str | bool | None):
        return value
    if isinstance(value, Integral):
        return str(value)
    if isinstance(value, Real):
        return f"{float(value):.10g}"  # the inputs may be computed too
    if isinstance(value, np.ndarray | np.generic):
        return _as_json(value.tolist())
    if isinstance(value, list | tuple | range):
        return [_as_json(each) for each in value]
    if isinstance(value, Mapping):
        _require_built_in_weights(value.get("weights"))
        return [[str(name), _as_json(each)] for name, each in value.items()]
    return _object_as_json(value)


def _object_as_json(value: Any) -> Any:
    if inputs := getattr(value, INPUTS_ATTRIBUTE, None):
        return inputs
    if isinstance(value, Schedule):
        recipe = recipe_of(value)
        if recipe is None or recipe.hashed_by_content:
            return [value.content_hash, value.labels]
        rule = value.rule
        failures = [rule.link_failures, rule.node_failures] if isinstance(rule, Failing) else []
        return _as_json([recipe.inputs[0], value.labels, getattr(rule, "seed", None), *failures])
    if isinstance(value, nx.Graph) or sparse.issparse(value):
        return _graph_as_json(cast(GraphLike, value))
    if isinstance(value, Links):
        rounds = [sorted((u, v) for u, v, _ in edges) for edges in value.rounds]
        return _as_json([value.graph, rounds])
    if isinstance(value, LinkLosses):
        return _as_json(value.content())
    if is_dataclass(value) and type(value).__module__.startswith("topokit."):
        defaults = {field.name: field.default for field in fields(value) if not field.name.startswith("_")}
        return _as_json(without_defaults({name: getattr(value, name) for name in defaults}, defaults))
    raise _OpaqueInputError


def _graph_as_json(graph: GraphLike) -> Any:
    links = link_matrix(graph)
    content = [Links(graph).nodes, sorted_links(links)]
    if isinstance(graph, nx.DiGraph) and sorted_links(links) == sorted_links(links.T.tocsr()):
        content.append("directed")  # such a graph gets other designs than the undirected one with the same links
    return content


def _zero_weight_edges(graph: Any) -> list[tuple[Any, Any]]:
    return [(u, v) for u, v, data in graph.edges(data=True) if is_zero_weight(data.get("weight"))]


def sorted_links(links: sparse.csr_array) -> list[tuple[int, int]]:
    """Return the source and the target of each entry of a `link_matrix`, in ascending order."""
    source, target = links.sorted_indices().nonzero()
    return list(zip(source.tolist(), target.tolist(), strict=True))


def link_matrix(graph: Any) -> sparse.csr_array:
    """Return the boolean matrix of the links of a networkx graph or an adjacency matrix, in both directions."""
    if isinstance(graph, nx.Graph):
        absent = _zero_weight_edges(graph)
        if absent:
            graph = graph.copy()
            graph.remove_edges_from(absent)
        is_numbered = set(graph) == set(range(len(graph)))
        graph = nx.to_scipy_sparse_array(graph, sorted(graph) if is_numbered else None, weight=None)
    source, target = graph.nonzero()
    is_link = source != target
    return sparse.csr_array((is_link[is_link], (source[is_link], target[is_link])), shape=graph.shape)


def _require_built_in_weights(weights: Any) -> None:
    if not isinstance(weights, str):
        return
    is_registered = weights in WEIGHTS or weights in WEIGHTS.short_names
    # The rule "given" reads the values on the edges, which the hash leaves out.
    if not is_registered or weights == "given" or not is_part_of_topokit(WEIGHTS[weights]):
        raise _OpaqueInputError
