"""The schedules that the options of runs describe. NumPy is imported late, to keep ``--help`` fast."""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Mapping
from dataclasses import replace
from functools import cache, partial
from pathlib import Path, PurePath
from typing import TYPE_CHECKING, Any, NoReturn

from topokit.errors import InputError
from topokit_trainer.common.notes import Note
from topokit_trainer.runner.config.file import FAILURE_OPTIONS, GRAPH_READING_OPTIONS, SCHEDULE_OPTIONS
from topokit_trainer.runner.config.given_objects import PartitionFile, as_partition, partition_of_counts
from topokit_trainer.runner.config.labelled import Labelled
from topokit_trainer.runner.config.option_values import PARTITIONS
from topokit_trainer.runner.config.train_config import ASYNCHRONOUS, TrainConfig

if TYPE_CHECKING:
    from topokit.building.facts import Facts
    from topokit.building.inputs import Inputs
    from topokit.building.named import BuiltTopology, Name
    from topokit.building.source import Source
    from topokit.matrix import Graph
    from topokit.registry import WeightsLike
    from topokit.schedule import Schedule


class ScheduleCache:
    """A cache of schedules, so that the runs of a sweep read or design each only once.

    The command line overrides how a source is read and designed, and how weights are refused.
    """

    def __init__(self, note: Callable[[str], None]) -> None:
        self._report_note = cache(note)  # the draws of a schedule often have the same notes
        self._contents: dict[Hashable, Source] = {}
        self._sources: dict[Hashable, Source] = {}
        self._reliable: dict[Hashable, BuiltTopology] = {}
        self._schedules: dict[Hashable, Schedule] = {}

    def source(self, options: Mapping[str, Any]) -> Source:
        """Return what the name, the file or the object of a run was read as, with the run's other inputs."""
        from topokit.building.inputs import Inputs

        key = _cache_key(options, ["schedule", *GRAPH_READING_OPTIONS, *FAILURE_OPTIONS, "label_counts"])
        if key in self._sources:
            return self._sources[key]
        keywords = {name: _strip_label(options.get(name)) for name in (*GRAPH_READING_OPTIONS, *FAILURE_OPTIONS)}
        inputs = Inputs.of(keywords)
        for note in inputs.notes:
            self._report_note(note)
        content_key = (options["schedule"], inputs.directed, inputs.header_of(options["schedule"]), inputs.round_length)
        if content_key not in self._contents:  # standard input can be read only once
            self._contents[content_key] = self._read_source(options, inputs)
        # The run matches its label counts when it splits the data, but ``without`` may name one of their rows.
        counts = options.get("label_counts") if inputs.without else None
        self._sources[key] = replace(self._contents[content_key], inputs=replace(inputs, label_counts=counts))
        return self._sources[key]

    def name(self, options: Mapping[str, Any]) -> Name | None:
        """Return the topology that a run names, or None for a file or an object."""
        from topokit.building.named import Name

        content = self.source(options).content
        return content if isinstance(content, Name) else None

    def of(self, options: Mapping[str, Any], seed: int = 0, all_seeds: Collection[int] = ()) -> Schedule:
        """Return the schedule for a run's options, in which `seed` draws whatever a name or a file does not fix.

        For an asynchronous algorithm, a named graph becomes a pairwise schedule on that graph's edges.
        The seed 0 leaves the default of a user's function, unless that is among `all_seeds` of a sweep.
        """
        from topokit.building.find_weighting import choose_weighting
        from topokit_trainer.runner.record.seed_draws import as_draw_of

        pairs = options.get("algorithm") in ASYNCHRONOUS and self.source(options).is_graph
        name = self.name(options)
        has_random_rounds = pairs or self.source(options).inputs.has_failures or self.measured_loss_rates(options)
        weighting = choose_weighting(options.get("weights"))
        is_drawn = (name and name.is_drawn) or (weighting and weighting.takes_seed)
        if not (has_random_rounds or is_drawn):
            seed = 0  # all seeds share one schedule
        own_seeds = (name and name.own_seed, weighting and weighting.seed)
        taken = tuple(each for each in all_seeds if each and each in own_seeds)  # other seeds do not affect the draw
        key = (pairs, seed, taken, _cache_key(options, SCHEDULE_OPTIONS))
        if key not in self._schedules:
            schedule = self._build_schedule(options, pairs, seed, taken)
            if taken and seed == 0:  # the usual draw still stands for the row, as in the runs that it has stored
                schedule = as_draw_of(self.of(options).content_hash, schedule)
            self._schedules[key] = schedule
        return self._schedules[key]

    def note_if_unseeded(self, options: Mapping[str, Any]) -> None:
        """Say so if a user's function is random but takes no seed, since all seeds then share one of its results."""
        if name := self.name(options):
            try:
                name.require_repeatable(self.of(options).nodes)
            except InputError as error:
                self._report_note(Note(f"the seeds share one draw of the graph: {error}"))

    def measured_loss_rates(self, options: Mapping[str, Any]) -> Hashable:
        """Return the rates that came with a run's graph, if its links fail at them, and otherwise None."""
        name = self.name(options)
        if name is not None and ":" in name.topology:  # a user's function shows its rates only when it is called
            facts: Facts | None = self._schedule_without_failures(options, 0)[1]
        else:
            facts = self.source(options).facts
        if facts and facts.measured:
            return facts.measured.rows
        return None

    def _build_schedule(
        self, options: Mapping[str, Any], pairs: bool, seed: int, all_seeds: tuple[int, ...]
    ) -> Schedule:
        from topokit.building.find_weighting import choose_weighting
        from topokit.network.losses import MEASURED_FAILURES_NOTE

        if pairs and options.get("weights") is not None:
            self._refuse_weights(f"{options['algorithm']} averages in pairs, and has no mixing weights")
        name = self.name(options)
        label = str(options["schedule"])
        graph_seed = seed if name and name.is_drawn else 0
        weighting = choose_weighting(options.get("weights"))
        if weighting and weighting.takes_seed:  # otherwise, all seeds share the entry of the cache
            options = {**options, "weights": choose_weighting(weighting, seed, all_seeds)}
        schedule, facts = self._schedule_without_failures(options, graph_seed, all_seeds)
        for note in schedule.notes:
            self._report_note(f"{label}: {note}")
        if facts.measured:
            self._report_note(f"{label}: {MEASURED_FAILURES_NOTE}")
        if pairs:
            schedule = _to_pairwise_schedule(label, name, schedule, seed)
        if facts.measured:
            schedule = schedule.recording(loss_rates="applied")
        return facts.schedules_with_failures(schedule, seed)[0]

    def _schedule_without_failures(
        self, options: Mapping[str, Any], seed: int, all_seeds: tuple[int, ...] = ()
    ) -> tuple[Schedule, Facts]:
        """Return a run's schedule without failures, which runs with other failures share, and the run's facts."""
        from topokit.building.named import BuiltTopology

        source = self.source(options)
        key = (id(source.content), seed, all_seeds, _cache_key(options, ["nodes", "weights", "without"]))
        if key not in self._reliable:
            reliable = source
            if not source.facts:  # without other rates, the facts show those of a function's graph
                reliable = replace(source, inputs=replace(source.inputs, link_failures=()))
            name = self.name(options)
            if name and name.own_seed != 0 and (name.own_seed in all_seeds or _continues_draw_of_seed_0(name, options)):
                reliable = replace(reliable, content=replace(name, keeps_own_seed=False))
            schedule, facts = self._design_source(reliable, options.get("nodes"), options.get("weights"), seed)
            self._reliable[key] = BuiltTopology(schedule, facts.measured)
        built = self._reliable[key]
        return built.schedule, source.facts or built.facts(source.inputs)

    def _read_source(self, options: Mapping[str, Any], inputs: Inputs) -> Source:
        from topokit.building.source import Source

        return Source.read(_strip_label(options["schedule"]), inputs, options.get("weights"))

    def _design_source(
        self, source: Source, nodes: int | None, weights: WeightsLike | None, seed: int
    ) -> tuple[Schedule, Facts]:
        from topokit.building.source import reconcile_sources

        schedule, facts = reconcile_sources([source])[0].design(nodes, seed, weights)
        if nodes not in (None, schedule.nodes):
            raise InputError(f"{source.text} has {schedule.nodes} nodes, but nodes={nodes} was passed")
        return schedule, facts

    def _refuse_weights(self, why: str) -> NoReturn:
        raise InputError(f"{why}; omit weights=")


def schedule_of_run(what: Any, options: Mapping[str, Any], config: TrainConfig) -> Schedule:
    """Return the schedule of a single run. `what` is anything that `topokit.as_schedule` accepts."""
    from topokit_trainer.runner.record.seed_draws import schedule_of_seed

    name = getattr(what, "__name__", None) or getattr(what, "name", None) or "the schedule"
    source = what if isinstance(what, str | PurePath) else Labelled(str(name), what)
    schedules = ScheduleCache(lambda note: None)
    options = {**options, "schedule": source, "algorithm": config.algorithm}
    options |= {"out": config.out, "overwrite": config.overwrite}
    return schedule_of_seed(partial(schedules.of, options), config.seed)


def _continues_draw_of_seed_0(name: Name, options: Mapping[str, Any]) -> bool:
    """Return whether the folder of a run or a sweep has stored a draw in which 0 replaced the function's own seed."""
    from topokit_trainer.compat.stored_sweeps import has_replaced_own_seed
    from topokit_trainer.runner.folder.stored_run import StoredRun

    if options.get("out") is None or options.get("overwrite"):
        return False
    folder = Path(options["out"])
    runs = map(StoredRun, [folder, *folder.glob("*-seed0")])
    return has_replaced_own_seed([run for run in runs if run.has_settings], name.entry.name)


def _strip_label(source: Any) -> Any:
    return source.what if isinstance(source, Labelled) else source


def _cache_key(options: Mapping[str, Any], names: Iterable[str]) -> Hashable:
    # A matrix of loss rates has no hash. The caller's options keep it alive, so its identity is unique.
    return tuple(value if isinstance(value, Hashable) else id(value) for value in map(options.get, names))


def with_label_counts(options: Mapping[str, Any]) -> dict[str, Any]:
    """Read ``label_counts``, or a ``partition`` that a header describes. The counts become the run's partition."""
    from topokit.building.inputs import Inputs, parse_header_keyword
    from topokit.text.columns import table_kind_from_header

    given = options.get("label_counts")
    header = options.get("header")
    has_roles = any(table_kind_from_header(each) == "label_counts" for each in parse_header_keyword(header))
    if given is None and not has_roles:
        return dict(options)
    if given is not None and options.get("partition") is not None:
        raise InputError("--label-counts and --partition both split the data; pass only one of them")
    split = options.get("partition")
    is_built_in = isinstance(split, str) and split in PARTITIONS
    if given is None and not is_built_in:
        given = split
    inputs = Inputs.of({"header": header}, given)
    if inputs.label_counts is None:
        raise InputError(
            "the roles of --header are for label counts; pass their file with --partition or --label-counts"
        )
    counts = inputs.label_counts  # a file with a header is saved again, so that the run resumes without the header
    partition: PurePath | PartitionFile | str
    if counts.origin and not has_roles:
        partition = PurePath(counts.origin)
    elif counts.row_names is None and _has_nodes_out_of_order(options.get("schedule")):
        partition = as_partition(counts.counts)  # numbers for the rows would contradict those in the nodes' names
    else:
        partition = partition_of_counts(counts)
    updated = {name: value for name, value in options.items() if name != "header"}
    updated |= {"label_counts": counts, "partition": partition}
    if inputs.headers:
        updated["header"] = inputs.headers
    return updated


def _has_nodes_out_of_order(schedules: Any) -> bool:
    """Return whether a networkx graph, or one of several, lists nodes such as gpu0, gpu2 and gpu1."""
    import networkx as nx

    from topokit.node_names import are_numbered_out_of_order

    if isinstance(schedules, nx.Graph):
        return are_numbered_out_of_order(list(schedules))
    if isinstance(schedules, Mapping):
        schedules = list(schedules.values())
    if not isinstance(schedules, list | tuple):
        return False
    return any(_has_nodes_out_of_order(each) for each in schedules if isinstance(each, nx.Graph))


def _to_pairwise_schedule(source: str, name: Name | None, schedule: Schedule, seed: int) -> Schedule:
    """Return a schedule that averages random pairs of nodes along the edges of `schedule`."""
    import networkx as nx

    from topokit.building.designer import design
    from topokit.building.given_graphs import graph_of_first_round, removed_and_listing_provenance
    from topokit.schedule.recipe import hash_of_inputs, recipe_of, with_recipe

    if name is not None:
        is_plain_name = not (name.parameters or name.entry.searches or ":" in name.topology)
        if is_plain_name or name.entry.directed:  # `design` raises an error for a directed graph
            return design("pairwise", schedule.nodes, graph=name.topology, seed=seed)
    if schedule.period != 1:
        raise InputError(f"the links of {source} change by round, but pairwise averaging needs one fixed graph")
    matrix = schedule.round(0)
    links = {(i, j) for i, j in zip(matrix.source.tolist(), matrix.target.tolist(), strict=True) if i != j}
    if any((j, i) not in links for i, j in links):
        raise InputError(f"{source} is directed, but pairwise averaging needs an undirected graph")
    graph: Graph = nx.Graph(name=source)
    graph.add_nodes_from(range(schedule.nodes))
    graph.add_edges_from(sorted(links))
    nx.set_node_attributes(graph, dict(graph_of_first_round(schedule).nodes(data=True)))
    pairs = design("pairwise", schedule.nodes, graph=graph, seed=seed)
    if recipe_of(schedule):  # a search found the edges
        pairs = with_recipe(pairs, hash_of_inputs("pairwise", schedule))
    return pairs.recording(**removed_and_listing_provenance(schedule.names))
