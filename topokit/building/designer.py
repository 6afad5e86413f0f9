"""Create a mixing schedule, with its provenance, from a topology name, a graph or a matrix."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Unpack

import networkx as nx

import topokit
from topokit import readers
from topokit.building.apply_weights import (
    default_weighting_name,
    design_links,
    design_plain_graph,
    make_cyclic_schedule,
    read_links,
)
from topokit.building.facts import Facts, read_facts
from topokit.building.find_topology import Named, is_name
from topokit.building.find_weighting import choose_weighting
from topokit.building.inputs import Inputs, Keywords, check_input_keywords
from topokit.building.named import Name, Seed, design_named_topology
from topokit.convergence.failures import slow_convergence_warning
from topokit.errors import InputError, warn_user
from topokit.graphs.adjacency import GraphLike
from topokit.graphs.links import Links
from topokit.graphs.provenance import node_order_provenance
from topokit.kinds.failing import Failing, LinkLosses
from topokit.matrix import MatrixLike
from topokit.registry import WEIGHTS, Weighting, WeightsLike
from topokit.schedule import Schedule
from topokit.schedule.notes import warn_if_interrupted, was_interrupted
from topokit.schedule.origin import RECIPE_KEY
from topokit.system.arguments import checks_keywords
from topokit.text.frames import Frame, frame_node_names, is_frame

if TYPE_CHECKING:
    import topokit.schedule.given

# The built-in families are plug-ins like a user's: they import this package, which knows them only from the registry.
import_module("topokit.topologies")


@checks_keywords
def design(
    topology: Named | Path | GraphLike | MatrixLike | Frame | Collection[Any],
    nodes: int | None = None,
    *,
    weights: WeightsLike | None = None,
    weight_options: Mapping[str, Any] | None = None,
    seed: Seed | None = None,
    **parameters: Any,
) -> Schedule:
    """Create the schedule of a named topology, including all claims that can be computed within seconds.

    The names are those of the command ``topokit design``. ``"learned:degree=3"`` and ``"learned:edges=44"`` search for
    a graph that mixes fast within that limit [1]_; ``"learned"`` alone has the degree 4. See
    `topokit.topologies.learned_graph`.

    Parameters
    ----------
    topology : str, function or graph
        A name from `topokit.registry.TOPOLOGIES`, or one with a number such as ``"base-3"``. It may include parameters,
        as in ``"ring-lattice:degree=4"``. Or your own links, in any form that `topokit.as_schedule` accepts. Or your
        own function, or its ``"package.module:function"``: ``f(nodes)`` returns a graph, a matrix or a list of them,
        and ``f(nodes, round)`` returns one, for each round from 0 to ``period - 1``. Pass ``period=``, or give the
        function a parameter of that name. A random function needs a parameter ``seed``.
        Without a period, ``f(nodes, t, seed)`` draws random rounds, for every t >= 0; ``t`` may also be called
        ``round`` or ``step``.
    nodes : int, optional
        Number of nodes. Required for a name or a function.
    weights : str or function, optional
        The weights of a topology that is a graph, or of TELEPORTATION's ``inner`` one; each has its own default. A name
        from `topokit.registry.WEIGHTS`, or your own function, or its ``"package.module:function"``.
        See the notes below.
    weight_options : mapping, optional
        Options for optimal weights: ``time_limit``, ``width``, ``upper``, ``self_loops``, ``method`` and ``progress``;
        see `topokit.weights.optimal.optimal_weights`. With the options ``network`` and ``message_bytes``, the weights
        minimise the time to consensus on that network; see `topokit.weights.optimal.network_weights`.
    seed : int or numpy.random.Generator, optional
        Seed for random topologies and weight functions. Only an integer seed is recorded in the file, so that
        the graph can be reproduced. Schedules with random rounds require an integer. A seed in the name, as in
        ``"erdos-renyi:seed=3"``, takes precedence. Without a seed, your function keeps its own default.
        In `compare`, training and the commands, whose default seed is 0, that seed leaves the function's default too,
        unless this is among the seeds of the same call. To pass 0 there, put it in the name or use `functools.partial`.
    **parameters
        Parameters of the topology, and the keywords of `topokit.as_schedule` for the input, such as ``without``.

    Returns
    -------
    Schedule
        The mixing matrix of each round, with the verified properties in ``claims`` and the origin in ``provenance``.

    Raises
    ------
    InputError
        If a name or a parameter is unknown or missing, or `weights` is passed for a topology that defines its own.
    GraphError
        If the topology does not exist for this number of nodes, or the graph cannot be given these weights.

    Warns
    -----
    InputWarning
        If Ctrl-C, or a notebook's interrupt, ends a search or an optimisation. Its best result so far is returned.

    See Also
    --------
    topokit.design_graph : Give mixing weights to a graph.
    topokit.as_schedule : Convert a name, a file, a graph or matrices to a schedule.
    topokit.recommend : Rank the schedules that fit your limits.
    topokit.analyze : Compute all metrics of a schedule.

    Notes
    -----
    A weight function ``f(graph)`` gets a networkx graph with the nodes 0 to n - 1 and without self-loops. An
    `InputWarning` says if your numbers differ, or if self-loops were removed. Each node has your name or number in
    ``label``, and in ``random-geometric`` its position in ``pos``. Nodes, edges and the graph keep their attributes.
    A table's columns become edge attributes under their headings, but ``weight`` and ``loss`` are as in
    `topokit.read_graph`. An edge that is listed with different values has a tuple of them. If the links change by
    round, the function is called for each round, with that round's attributes.

    A parameter ``seed`` gets the seed, which is the same in all rounds. The default seed, 0, does not replace a number
    that is the parameter's own default. In commands, what the function prints goes to standard error.

    The function returns an n x n matrix, which is checked like that of `design_matrix`. Off the diagonal, W[i, j] must
    be 0 unless the graph has an edge from j to i. It may also return ``{(u, v): weight}``, or a graph with the edge
    attribute ``weight``. The edge (u, v) sets W[v, u], and if it is undirected and (v, u) is not listed, also W[u, v].
    Missing edges get 0, and missing self weights fill the rows up to 1. If only the rows or only the columns sum to 1,
    list the self weights too.

    If a function draws random rounds, the first 64 and a few later ones decide the default weights, and whether rows,
    columns or both sum to 1. A later round that does not fit is an error.

    In three cases, optimized weights have no certificate:

    - If you describe a network with ``--bandwidth`` or ``--links``, ``fdla`` and ``fmmc`` shorten the predicted time
      until the nodes agree. They remove edges that are too slow to help.
    - If a topology repeats a sequence of rounds, called its *period*, ``fdla`` and ``fmmc`` reduce the consensus error
      that remains after that sequence. This is a local search.
    - For asynchronous gossip, ``--topology pairwise -p rates=optimal`` chooses how often each pair averages. The
      parameter ``rate`` limits each node's mean number of averagings per gradient step. The choice minimizes A²CiD²'s
      constant chi_1, which grows with the time that the nodes need to agree.

    The *certificate width* of optimal weights says how much better the optimum could be: it is the proved bound minus
    the achieved gap, divided by the gap. The solver stops when the width falls below the option ``width``. You can also
    set a ``time_limit``, but the solver may run for about twice that time.

    Among the balanced weights of a directed graph, ``fdla`` and ``fmmc`` minimize ``||W - J||_2``, the most error that
    a single round can leave. That need not give the largest spectral gap, so topokit warns if the result needs more
    rounds than the default weights.

    In your own graph, parallel edges count as one link; ``weights="given"`` refuses them if their weights differ.

    References
    ----------
    .. [1] Jameel, Jawed and Schmidt-Thieme (2020). Optimal Topology Search for Fast Model Averaging in Decentralized
       Parallel SGD. https://doi.org/10.1007/978-3-030-47436-2_67

    Examples
    --------
    >>> schedule = design("one-peer-exponential", 8)
    >>> schedule.period, schedule.claims.exact_averaging
    (3, True)
    >>> design("ring", 5, weights="uniform").round(0).fractions()[0]
    Fraction(1, 3)
    >>> design("learned:degree=3", 6).name
    'learned-6'
    """
    weighting = choose_weighting(weights, seed)
    name = Name.read(topology) if is_name(topology) else None
    input_keywords = Keywords.__optional_keys__ & set(parameters)
    if name is not None:  # a topology may have a parameter of the same name, such as `directed`
        input_keywords -= set(name.entry.parameters)
    inputs = Inputs.of({keyword: parameters.pop(keyword) for keyword in input_keywords})
    _refuse_unknown_keywords(name, parameters)
    if name is not None:
        name = replace(name, keeps_own_seed=False)  # here, None stands for the default
        built = design_named_topology(name, nodes, weighting, weight_options, seed, parameters, inputs)
        schedule = built.schedule
        facts = built.facts(inputs)
    else:
        facts = read_facts(read_links(topology, nodes, weighting, inputs), inputs)
        schedule = design_from_facts(facts, weighting, weight_options)
    failure_seed = seed if isinstance(seed, int) else 0
    warn_if_interrupted(schedule)
    return facts.without_measured_rates().schedules_with_failures(schedule, failure_seed)[0]


def _refuse_unknown_keywords(name: Name | None, parameters: Collection[str]) -> None:
    """Refuse a keyword that is no parameter of the topology, and list the keywords that `design` accepts."""
    own = ", ".join(["nodes", "weights", "weight_options", "seed", *Keywords.__annotations__])
    if name is None:
        if parameters:
            raise InputError(f"a graph has no parameters, got {next(iter(parameters))!r}; design's keywords: {own}")
    elif unknown := sorted(set(parameters) - {*name.entry.parameters, RECIPE_KEY}):
        raise InputError(f"{name.entry.describe_unknown_parameter(unknown[0])} (design's own keywords: {own})")


def design_from_facts(facts: Facts, weighting: Weighting | None, options: Mapping[str, Any] | None) -> Schedule:
    """Create the schedule of the user's graph. Warn if the chosen `weighting` does not suit its loss rates."""
    assert facts.links is not None
    schedule = design_links(facts.links, weighting, options)
    if weighting is None:
        return schedule
    return warn_if_weights_poor_under_loss(schedule, facts.links, facts.link_failures[-1])


def warn_if_weights_poor_under_loss(schedule: Schedule, links: Links, rates: float | LinkLosses) -> Schedule:
    """Warn if the weights diverge at the links' own rates, or are much slower than the default. Record the warning."""
    if not isinstance(rates, LinkLosses) or schedule.mixing != "doubly-stochastic" or was_interrupted(schedule):
        return schedule
    chosen_name = str(schedule.origin.weights)
    default_name = default_weighting_name(links.graph)
    if chosen_name == default_name:
        return schedule
    default_schedule = design_links(links, WEIGHTS[default_name])
    chosen = Failing(schedule.rule, rates, 0, 0)
    default = Failing(default_schedule.rule, rates, 0, 0)
    warning = slow_convergence_warning(chosen, default, chosen_name, default_name)
    if not warning:
        return schedule
    warn_user(warning)
    return schedule.recording(warning=warning)


@checks_keywords
def design_graph(
    graph: GraphLike,
    weights: WeightsLike | None = None,
    *,
    weight_options: Mapping[str, Any] | None = None,
    name: str | None = None,
    **keywords: Unpack[Keywords],
) -> Schedule:
    """Create a schedule that repeats one round on a graph.

    The rules ``"fmmc"`` [1]_ and ``"fdla"`` [2]_ optimise the weights. Only ``"fdla"`` allows negative ones.

    Parameters
    ----------
    graph : networkx.Graph, networkx.DiGraph or SciPy sparse array, shape (n, n)
        A connected graph, whose nodes may have any names. In a directed graph, an edge u -> v means that u sends to v.
        An adjacency matrix describes an undirected graph if its sparsity pattern is symmetric; otherwise a nonzero A[u,
        v] means that u sends to v. Its values are ignored. With an adjacency matrix, a graph of a million nodes takes
        only seconds. The node attribute ``label`` is stored in the provenance as ``labels``.
    weights : str or function, optional
        A name or your own function, as in `design`; by default ``"metropolis-hastings"``, and for directed graphs
        ``"balanced"``. Of the names, only ``"given"`` uses the graph's own edge weights. Otherwise `Schedule.notes`
        says that they were ignored, and the default also issues an `EdgeWeightsWarning` unless one exceeds 1.
    weight_options : mapping, optional
        Options for optimal weights; see `design`.
    name : str, optional
        Name of the topology. Default: the name of the graph, or ``"graph"``.
    **keywords
        The keywords of `topokit.as_schedule` for the input, such as ``without``.

    Returns
    -------
    Schedule
        A schedule of period 1, unless the edges have an attribute such as ``round``, or you add failures.

    Raises
    ------
    InputError
        If the rule for the weights is unknown, or `weight_options` do not apply to it.
    GraphError
        If the graph is not connected, or cannot be given these weights.

    See Also
    --------
    topokit.design : Create the schedule of a named topology.
    topokit.design_matrix : Create the schedule of a mixing matrix.
    topokit.read_graph : Read a graph from a file.

    References
    ----------
    .. [1] Boyd, Diaconis and Xiao (2004). Fastest Mixing Markov Chain on a Graph.
       https://doi.org/10.1137/S0036144503423264
    .. [2] Xiao and Boyd (2004). Fast Linear Iterations for Distributed Averaging.
       https://doi.org/10.1016/j.sysconle.2004.02.022

    Examples
    --------
    >>> design_graph(nx.petersen_graph()).name
    'Petersen Graph-10'
    >>> import numpy as np
    >>> from scipy import sparse
    >>> triangle = sparse.csr_array(np.ones((3, 3)) - np.eye(3))
    >>> design_graph(triangle, "uniform", name="triangle").claims.exact_averaging
    True
    """
    if isinstance(graph, str):
        raise InputError(f"graph must be a graph, got {graph!r}; topokit.design takes names and files")
    if not keywords and _needs_no_reading(graph):  # reading would add 40 % to the time
        schedule = warn_if_interrupted(design_plain_graph(graph, weights, weight_options, name))
        return schedule.recording(**node_order_provenance(graph))
    schedule = design(graph, weights=weights, weight_options=weight_options, **check_input_keywords(keywords))
    return schedule.recording(topology=name) if name else schedule


def _needs_no_reading(graph: Any) -> bool:
    """Return whether `graph` is an adjacency matrix, or a networkx graph with nothing to merge, drop or convert."""
    if isinstance(graph, nx.Graph):
        return topokit.schedule.given.is_clean_graph(graph)
    return hasattr(graph, "shape") and not (is_frame(graph) or readers.objects.is_table_or_edge_data(graph))


@checks_keywords
def design_matrix(matrix: MatrixLike, *, name: str = "matrix") -> Schedule:
    """Create a schedule that repeats a mixing matrix of your own.

    Parameters
    ----------
    matrix : MixingMatrix, ndarray or SciPy sparse array, shape (n, n)
        Its rows, its columns or both sum to 1; W[i, j] is the weight node i gives to what it receives from j.
    name : str, default "matrix"
        Name of the topology.

    Returns
    -------
    Schedule
        A schedule of period 1. Its ``mixing`` says whether the rows, the columns or both sum to 1.

    Raises
    ------
    InputError
        If the matrix is not square or not finite.
    ScheduleError
        If neither its rows nor its columns sum to 1, or it is not connected. The identity matrix is accepted.

    See Also
    --------
    topokit.design_graph : Give mixing weights to a graph.
    topokit.as_schedule : Convert a name, a file, a graph or matrices to a schedule.

    Examples
    --------
    >>> import numpy as np
    >>> design_matrix(np.full((4, 4), 0.25)).claims.exact_averaging
    True
    """
    provenance: dict[str, Any] = {"topology": name, "weights": "given"}
    if labels := frame_node_names(matrix):
        provenance["labels"] = labels
    return make_cyclic_schedule([matrix], WEIGHTS["given"], provenance)
