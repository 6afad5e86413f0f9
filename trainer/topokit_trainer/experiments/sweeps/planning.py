"""Expand options with several values into runs: one per combination, with only the options that apply."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from functools import partial
from itertools import product
from math import prod
from pathlib import Path
from typing import TYPE_CHECKING, Any

from topokit.errors import InputError, join_with_and
from topokit.text.tables import weightings_differ
from topokit_trainer.common.notes import Note
from topokit_trainer.experiments.sweeps.choices import key_of_candidates, parse_choose, require_passed
from topokit_trainer.experiments.sweeps.rates import allowed_indices, index_of_rate, rate_at
from topokit_trainer.experiments.tables.row_names import has_own_label, row_label, row_name, value_in_cell
from topokit_trainer.runner.config.catalog import ALGORITHMS
from topokit_trainer.runner.config.file import override_settings, passed_objects
from topokit_trainer.runner.config.given_objects import GivenAlgorithm
from topokit_trainer.runner.config.option_values import TUNE
from topokit_trainer.runner.config.problem_specs import USER_PROBLEM_NAME
from topokit_trainer.runner.config.settings import option_flag
from topokit_trainer.runner.config.train_config import (
    ASYNCHRONOUS,
    DEFAULTS,
    TrainConfig,
    algorithms_with_option,
    config_from_arguments,
    unmet_conditions,
)
from topokit_trainer.runner.record.criteria import VALIDATION_STEPS_TO_TARGET, Choice, Criterion
from topokit_trainer.runner.setup.schedules import ScheduleCache, with_label_counts

if TYPE_CHECKING:
    from topokit.schedule import Schedule
    from topokit_trainer.runner.folder.stored_run import StoredRun

MAX_RUNS = 10_000
POINTS_PER_CURVE = 20
OWN_LOSS_RATES_SUFFIX = ", own loss rates"  # ends the label of a row whose links fail, unlike those of others
UNNAMED_ROW = "best schedule"  # of --choose schedule, without a method's label
LEADING_OPTIONS = ("schedule", "nodes", "weights", "algorithm")  # runs are sorted and named by these options first
# These say how to read a file or to build a schedule. Labels name what results from them, if it differs.
UNLABELLED_OPTIONS = ("nodes", "weights", "header", "data_path")
OPTIONS_WITHIN_ROW = ("lr", "seed")  # runs that differ only in these options share one row of the results table


@dataclass(frozen=True, eq=False)
class SweepRun:
    """One training run of a sweep: its names, its schedule and its configuration."""

    name: str  # in a sweep, this is also the name of the run's folder
    method: str  # the name of the run's row in the results table; with a `choice`, that of its candidate
    source: str  # the topology or file that was passed
    schedule: Schedule
    config: TrainConfig
    # The schedule of each seed; until `with_schedule_of_seed` is called, `schedule` is that of seed 0.
    draw: Callable[[int], Schedule]
    search: str = ""  # in a sweep, a key that the runs of a search for active nodes share
    label: str = ""  # the method in words, for tables and legends
    parts: Mapping[str, Any] = field(default_factory=dict)  # a script's own objects, as keyword arguments of `train`
    criterion: Criterion | None = None  # what chooses the learning rate, if a script has set it
    has_own_loss_rates: bool = False  # whether its links fail at measured rates that other rows do not share
    is_tuned: bool = False  # whether its row searches for its learning rate; the planned run has the first to try
    is_in_sweep: bool = False  # whether its folder is one of several that a sweep manages
    choice: Choice | None = None  # the row for which it competes under ``--choose``
    row: str = ""  # what the names of its seeds and rates begin with
    has_rate_in_name: bool = False
    pinned: tuple[str, ...] = ()  # the options that a run may change, but in which this sweep's rows differ

    @property
    def stored(self) -> StoredRun | None:
        """What the run continues from in its folder."""
        from topokit_trainer.runner.folder.stored_run import StoredRun

        return StoredRun.to_resume(self.config.out, self.config.overwrite)

    def at_seed(self, seed: int) -> SweepRun:
        """Return the run with another seed, in a folder beside this one's."""
        return replace(self, config=replace(self.config, seed=seed)).renamed().with_schedule_of_seed()

    def name_at_rate(self, rate: str) -> str:
        """Return the name that the run has at another learning rate."""
        return f"{self.row}-lr{rate}-seed{self.config.seed}"

    def at_rate(self, rate: float) -> SweepRun:
        """Return the run at another learning rate, in a folder beside this one's."""
        return replace(self, config=replace(self.config, lr=rate), has_rate_in_name=True).renamed()

    def renamed(self) -> SweepRun:
        """Return the run with the name of its row, rate and seed. In a sweep, its folder gets that name too."""
        name = f"{self.row}-seed{self.config.seed}"
        if self.has_rate_in_name:
            name = self.name_at_rate(f"{self.config.with_defaults().lr:g}")
        if self.is_in_sweep and self.config.out is not None:
            return replace(self, name=name, config=replace(self.config, out=self.config.out.parent / name))
        return replace(self, name=name)

    def with_schedule_of_seed(self) -> SweepRun:
        """Return the run with the schedule of its seed."""
        from topokit_trainer.runner.record.seed_draws import schedule_of_seed

        schedule = schedule_of_seed(self.draw, self.config.seed)
        return replace(self, schedule=schedule)

    def as_single_run(self) -> SweepRun:
        """Return the run with the schedule of its seed, and with the defaults of a run that its folder holds."""
        from topokit_trainer.runner.folder.stored_run import with_kept_defaults

        return replace(self.with_schedule_of_seed(), config=with_kept_defaults(self.config, self.stored))


@dataclass(frozen=True)
class MethodSweep:
    """A set of runs to sweep over, given as the list of values of each option.

    It comes from one ``[methods.LABEL]`` table of a settings file, or from the whole command if there are no such
    tables.
    """

    label: str
    values: dict[str, list[Any]]
    own: Collection[str] = ()  # the options that come from this method's own table
    choose: Sequence[str] = ()  # the options whose values compete for one row

    def combinations(self) -> Iterator[dict[str, Any]]:
        """Yield every combination of the options' values."""
        between = [name for name in self.values if name not in LEADING_OPTIONS + OPTIONS_WITHIN_ROW]
        names = [name for name in (*LEADING_OPTIONS, *between, *OPTIONS_WITHIN_ROW) if name in self.values]
        for chosen in product(*(self.values[name] for name in names)):
            yield dict(zip(names, chosen, strict=True))

    def varies(self, name: str) -> bool:
        """Return whether an option has several values."""
        return len(self.values.get(name, ())) > 1

    @property
    def tunes_rate(self) -> bool:
        """Whether each row searches for its learning rate."""
        return TUNE in self.values.get("lr", ())

    @property
    def has_several_rates(self) -> bool:
        """Whether each row chooses among learning rates."""
        return self.tunes_rate or self.varies("lr")

    def chosen_options(self, options: Mapping[str, Any]) -> list[str]:
        """Return those of a combination's options in which it competes with others. Learning rates always do."""
        return [name for name in self.choose if name in options and self.varies(name) and name != "lr"]

    def distinguishing_options(self, options: Mapping[str, Any]) -> dict[str, Any]:
        """Return the options that name a row: the swept ones, and without a label the schedule and the algorithm."""
        names = {name for name in options if self.varies(name) and name not in OPTIONS_WITHIN_ROW}
        if not self.label:
            names.add("schedule")
            if options.get("algorithm", "auto") != "auto":
                names.add("algorithm")
        return {name: value for name, value in options.items() if name in names}


Combination = tuple[MethodSweep, dict[str, Any]]
NoteCallback = Callable[[str], None]


def merge_methods(
    file: Mapping[str, Any], given: Mapping[str, Any], values_of: Callable[[str, Any], list[Any]]
) -> list[MethodSweep]:
    """Merge a settings file with the command-line options, and return one `MethodSweep` per ``[methods]`` table.

    The command line overrides a method's table, which overrides the rest of the file. A file without such tables gives
    a single method. ``values_of(name, entry)`` lists the values of an option.
    """
    shared = {name: value for name, value in file.items() if name != "methods"}
    methods = []
    tables = file.get("methods") or {"": {}}
    for label, own in tables.items():
        merged = with_label_counts(override_settings(override_settings(shared, own), given))
        choose = parse_choose(merged.pop("choose", None))
        values = {name: values_of(name, value) for name, value in merged.items()}
        if "data" not in values and _holds_mnist(values.get("data_path", ())):
            values["data"] = ["mnist"]
        methods.append(MethodSweep(label, values, own.keys() - given.keys(), choose))
        if "choose" in methods[-1].own:
            require_passed(choose, values, f"{label}: ")
        if methods[-1].tunes_rate and methods[-1].varies("lr"):
            raise InputError(f"--lr {TUNE} chooses the rates itself; pass either {TUNE} or numbers")
    passed = {name for method in methods for name in method.values}
    require_passed([name for method in methods for name in method.choose], passed)
    total = sum(prod(map(len, method.values.values())) for method in methods)
    if total > MAX_RUNS:
        raise InputError(f"these options have {total:,} combinations; one command runs at most {MAX_RUNS:,}")
    return methods


def _holds_mnist(folders: Sequence[str]) -> bool:
    """Return whether `folders` is not empty, and each folder has MNIST image files that ``--data mnist`` would find."""
    patterns = ("*-images*", "raw/*-images*", "MNIST/raw/*-images*")

    def has_images(folder: str) -> bool:
        return any(any(Path(folder).glob(pattern)) for pattern in patterns)

    return bool(folders) and all(map(has_images, folders))


def expand_to_runs(
    methods: Sequence[MethodSweep],
    schedules: ScheduleCache,
    note: NoteCallback,
    *,
    plotted: bool = False,
    parts: Collection[str] = (),
    criterion: Criterion | None = None,
) -> list[SweepRun]:
    """Expand the methods into runs, with one run per distinct combination of option values.

    Runs that will be `plotted` are evaluated often enough for a curve, unless they set their own interval. The options
    in `parts` may be objects instead of names.
    """
    combinations = [(method, options) for method in methods for options in method.combinations()]
    uneven_options: set[str] = set()
    if len(combinations) > 1:
        combinations, uneven_options = _drop_ignored_options(combinations, schedules, note)
        combinations = _with_stored_weights(combinations, schedules, note)
    validate = _needs_validation(combinations, criterion)
    runs: dict[str, SweepRun] = {}
    share_loss_rates = len({schedules.measured_loss_rates(options) for _, options in combinations}) == 1
    shows_weights = weightings_differ([schedules.of(options).origin.weights for _, options in combinations])
    differences = _unswept_differences(combinations, uneven_options, schedules)
    pinned = _changeable_options_that_differ(combinations)
    for (method, options), unswept in zip(combinations, differences, strict=True):
        own = passed_objects(options, parts)
        config = _config_of_run(options, own, validate=validate, plotted=plotted)
        if "optimizer" in own:
            _refuse_sweep_of_optimizer_settings(method)
        if method.tunes_rate:
            config = _with_first_rate(config, schedules.of(options), own)
        run = _make_named_run(method, options, config, schedules, shows_weights, unswept)
        has_own_loss_rates = not share_loss_rates and bool(schedules.measured_loss_rates(options))
        run = replace(run, parts=own, criterion=criterion, has_own_loss_rates=has_own_loss_rates)
        run = replace(run, is_tuned=method.tunes_rate, pinned=pinned)
        is_labelled = method.label or has_own_label(options["schedule"])
        # No option shows that the failures differ. Beside the user's own labels, a note of the table says so.
        if has_own_loss_rates and not is_labelled:
            run = replace(run, label=run.label + OWN_LOSS_RATES_SUFFIX)
        if method.varies("seed") and config.seed == method.values["seed"][0]:
            schedules.note_if_unseeded(options)
        # Combinations that differed only in an ignored option become one run.
        _refuse_name_clash(runs.setdefault(run.name, run), run)
    _refuse_clash_with_trials(runs)
    return _with_keys_of_choices(list(runs.values()))


def _changeable_options_that_differ(combinations: Sequence[Combination]) -> tuple[str, ...]:
    names = []
    for setting in fields(TrainConfig):
        values = {str(options.get(setting.name, setting.default)) for _, options in combinations}
        if setting.metadata["changeable"] and len(values) > 1:
            names.append(setting.name)
    return tuple(names)


def _refuse_clash_with_trials(runs: Mapping[str, SweepRun]) -> None:
    """Refuse a row such as "sgd lr0.03" beside a tuned row "sgd", whose trial could need the same folder."""
    for run in runs.values():
        if not run.is_tuned:
            continue
        for index in allowed_indices(index_of_rate(run.config.with_defaults().lr)):
            other = runs.get(run.name_at_rate(f"{rate_at(index):g}"), run)
            if other.method != run.method:
                raise InputError(f"{other.method} and a trial of {run.method} would share {other.name}: rename one")


def _with_keys_of_choices(runs: list[SweepRun]) -> list[SweepRun]:
    """Mark the runs that compete for the same row."""
    from topokit.schedule.recipe import hash_of_inputs

    rows: dict[str, list[tuple[str, str, TrainConfig]]] = {}
    for run in runs:
        if run.choice:
            # A solver or a search counts by its request, because each shard may get another result.
            schedule = hash_of_inputs(run.schedule) or run.schedule.content_hash
            rows.setdefault(run.choice.method, []).append((run.method, schedule, run.config))
    keys = {name: key_of_candidates(candidates) for name, candidates in rows.items()}
    return [replace(run, choice=run.choice and replace(run.choice, key=keys[run.choice.method])) for run in runs]


def _config_of_run(options: Mapping[str, Any], own: Collection[str], *, validate: bool, plotted: bool) -> TrainConfig:
    """Return the settings of one combination, without the options in `own`, whose values are the user's objects."""
    settings = {name: value for name, value in options.items() if name not in own}
    if settings.get("lr") == TUNE:
        del settings["lr"]
    if "problem" in own:
        settings["problem"] = USER_PROBLEM_NAME
    if validate and not options.get("problem"):
        settings["validate"] = True
    config = config_from_arguments(settings).with_defaults("partition", "alpha")
    if plotted and "eval_every" not in options:
        return replace(config, eval_every=_eval_interval_for_plots(config))
    return config


def _refuse_sweep_of_optimizer_settings(method: MethodSweep) -> None:
    """Refuse values that a script's own optimizer never gets. Their runs would be equal, under different names."""
    for name in ("lr", "momentum", "nesterov", "weight_decay"):
        if len(method.values.get(name, ())) > 1:
            raise InputError(
                f"{name}= has several values, but cannot change your own optimizer; pass the name of a built-in one, "
                "or one of methods= for each value, with its own optimizer"
            )


def _with_first_rate(config: TrainConfig, schedule: Schedule, own: Collection[str]) -> TrainConfig:
    """Return the settings with the rate at which ``--lr tune`` starts: the default, rounded down to one of its own."""
    if "optimizer" in own:
        raise InputError(
            f'lr="{TUNE}" cannot change the rate of your own optimizer; pass the name of a built-in one, or one of '
            "methods= for each rate"
        )
    if config.problem:
        from topokit_trainer.runner.setup.defaults import with_default_lr  # it loads PyTorch

        config, _ = with_default_lr(config, schedule)
    return replace(config, lr=rate_at(index_of_rate(config.with_defaults().lr)))


def _needs_validation(combinations: Sequence[Combination], criterion: Criterion | None) -> bool:
    """Return whether any method needs validation data. All runs then hold it out, so they train on the same data."""
    if len(combinations) > 1 and any(options.get("search_active") for _, options in combinations):
        return True
    if criterion is not None:
        return criterion.metric in ("validation_loss", VALIDATION_STEPS_TO_TARGET)
    return any(method.has_several_rates or method.chosen_options(options) for method, options in combinations)


def _unswept_differences(
    combinations: Sequence[Combination], uneven_options: Collection[str], schedules: ScheduleCache
) -> list[dict[str, Any]]:
    """Return for each combination the settings in which it differs from others, although they may have one value.

    These are the `uneven_options`, which some rows ignore, and what follows from a row's schedule.
    """
    if len(combinations) == 1:
        return [{}]
    algorithms = [_algorithm_of(options, schedules) for _, options in combinations]
    sizes = [schedules.of(options).nodes for _, options in combinations]
    algorithms_differ = len(set(algorithms)) > 1
    sizes_differ = len(set(sizes)) > 1
    differences = []
    for (method, options), algorithm, nodes in zip(combinations, algorithms, sizes, strict=True):
        shown: dict[str, Any] = {}
        # The user's own label stands for the schedule, and for the options of the method's table.
        if not method.label and not has_own_label(options["schedule"]):
            if sizes_differ:
                shown["nodes"] = nodes
            is_evident = algorithm == "dsgd" or algorithm in str(options["schedule"])
            if algorithms_differ and not is_evident:
                shown["algorithm"] = algorithm
        named = set(uneven_options).difference(method.own, UNLABELLED_OPTIONS)
        differences.append(shown | {name: value for name, value in options.items() if name in named})
    return differences


def _make_named_run(
    method: MethodSweep,
    options: Mapping[str, Any],
    config: TrainConfig,
    schedules: ScheduleCache,
    shows_weights: bool,
    unswept: Mapping[str, Any],
) -> SweepRun:
    row = row_name(method.label, method.distinguishing_options(options))
    draw = partial(schedules.of, options, all_seeds=method.values.get("seed", ()))
    shown = method.distinguishing_options(options)
    is_labelled = method.label or has_own_label(options["schedule"])
    if is_labelled and not method.varies("algorithm"):
        shown.pop("algorithm", None)
    if shows_weights and not is_labelled:
        weights = draw(0).origin.weights
        if weights is not None:
            shown.setdefault("weights", weights)  # each topology has its own default, which no option shows
    for option, value in unswept.items():
        shown.setdefault(option, value)
    if config.acid and not is_labelled:
        shown["acid"] = True  # only in the label, because stored runs are found by their names
    label = row_label(method.label, shown)
    choice = _choice_of(method, options, shown)
    run = SweepRun("", row, str(options["schedule"]), draw(0), config, draw, label=label, choice=choice)
    return replace(run, row=_folder_name(row), has_rate_in_name=method.has_several_rates).renamed()


def _choice_of(method: MethodSweep, options: Mapping[str, Any], in_label: Mapping[str, Any]) -> Choice | None:
    """Return the row for which a combination competes. It is named as the combination, without the chosen options."""
    chosen = method.chosen_options(options)
    if not chosen:
        return None
    in_name = {name: value for name, value in method.distinguishing_options(options).items() if name not in chosen}
    # The label of one candidate may also have what follows from a chosen option, such as a topology's weights.
    follows = LEADING_OPTIONS if "schedule" in chosen else ()
    in_label = {name: value for name, value in in_label.items() if name in in_name or name not in (*chosen, *follows)}
    name = row_name(method.label, in_name) or UNNAMED_ROW
    label = row_label(method.label, in_label) or UNNAMED_ROW
    return Choice(name, label, {option: value_in_cell(option, options[option]) for option in chosen})


def _folder_name(row: str) -> str:
    return re.sub(r"[^\w.=+-]+", "-", row)


def _refuse_name_clash(earlier: SweepRun, run: SweepRun) -> None:
    if any(earlier.parts.get(name) is not run.parts.get(name) for name in {*earlier.parts, *run.parts}):
        raise InputError(f"two of the runs would have the same name, {run.name}: label each with methods=")
    if earlier.config != run.config or earlier.schedule is not run.schedule:
        raise InputError(f"two of the runs would have the same name, {run.name}: rename a file or a method")


def _eval_interval_for_plots(config: TrainConfig) -> int:
    """Return a shorter interval between evaluations. It spans whole rounds, or the curves would zigzag."""
    per_round = config.canonical().outer_every or config.canonical().local_steps
    rounds = max(1, config.steps // (POINTS_PER_CURVE * per_round))
    return min(config.eval_every, rounds * per_round)


def _expand_active_node_searches(runs: Sequence[SweepRun], note: NoteCallback) -> list[SweepRun]:
    """Replace each search for active nodes by its runs. The table chooses among their candidates."""
    if not any(run.config.search_active for run in runs):
        return list(runs)
    from topokit_trainer.experiments.search import SearchPlan, config_of_search_runs, plan_search

    plans: dict[tuple[int, int], SearchPlan] = {}  # by identity, because equal rounds may name different topologies

    def plan(run: SweepRun, seed: int) -> SearchPlan:
        key = id(run.draw(seed)), seed
        if key not in plans:
            plans[key] = plan_search(run.draw(seed), seed=seed)
        return plans[key]

    def draw(run: SweepRun, part: str, seed: int) -> Schedule:
        return plan(run, seed).runs[part]

    expanded = []
    notes: dict[str, None] = {}
    for run in runs:
        if not run.config.search_active:
            expanded.append(run)
            continue
        config = config_of_search_runs(run.config)
        search = plan(run, 0)
        notes |= dict.fromkeys(search.notes)
        for part, schedule in search.runs.items():
            part_run = replace(
                run,
                row=f"{run.row}-{part}",
                schedule=schedule,
                config=config,
                search=search.together.content_hash,
                draw=partial(draw, run, part),
            )
            expanded.append(part_run.renamed())
    for text in notes:
        note(Note(text))
    return expanded


def runs_of_single_search(run: SweepRun) -> list[SweepRun]:
    """Return the runs of a search for active nodes that is no part of a sweep, each in its subfolder."""
    from topokit_trainer.experiments.search import config_of_search_runs, plan_search

    config = config_of_search_runs(run.config)
    return [
        replace(run, name=name, schedule=schedule, config=replace(config, out=config.out and config.out / name))
        for name, schedule in plan_search(run.schedule, seed=config.seed).runs.items()
    ]


def _drop_ignored_options(
    combinations: Sequence[Combination], schedules: ScheduleCache, note: NoteCallback
) -> tuple[list[Combination], set[str]]:
    """Remove from each combination the options that it would ignore. Also return those in which rows then differ.

    An option that every combination would ignore is kept, so that it raises the same error as in a single run.
    """

    def scope(method: MethodSweep, name: str) -> tuple[str | None, str]:
        """Identify an option by the method whose table sets it, or by None if the methods share it."""
        owner = method.label if name in method.own else None
        return owner, name

    ignored = [_ignored_options(options, schedules) for _, options in combinations]
    used: set[tuple[str | None, str]] = set()
    for (method, options), names in zip(combinations, ignored, strict=True):
        used.update(scope(method, name) for name in options.keys() - names)
    result = []
    left_out: dict[str, dict[str, None]] = {}  # maps each dropped option to the table rows that ignore it
    for (method, options), names in zip(combinations, ignored, strict=True):
        dropped = [name for name in options if name in names and scope(method, name) in used]
        remaining = {name: value for name, value in options.items() if name not in dropped}
        for name, condition in unmet_conditions(options).items():
            if condition.excused_by and name in remaining and method.varies(name):  # the rows would be equal
                raise InputError(f"{option_flag(name)} {condition.otherwise}")
        for name in dropped:
            if name == "nodes":
                in_effect: Any = schedules.of(remaining).nodes
            else:
                in_effect = DEFAULTS.get(name)
            if options[name] != in_effect:
                row = row_name(method.label, method.distinguishing_options(remaining))
                left_out.setdefault(name, {})[row] = None
        result.append((method, remaining))
    for name, rows in left_out.items():
        if name in UNLABELLED_OPTIONS:  # otherwise the labels show which rows use the option
            note(Note(f"{option_flag(name)} does not apply to {join_with_and(list(rows))}"))
    return result, set(left_out)


def _with_stored_weights(
    combinations: Sequence[Combination], schedules: ScheduleCache, note: NoteCallback
) -> list[Combination]:
    """Let the rows that an earlier release has stored keep their weights; see `options_with_stored_weights`."""
    from topokit_trainer.compat.stored_sweeps import PlannedRun, options_with_stored_weights
    from topokit_trainer.runner.folder.stored_run import StoredRun

    _, shared = combinations[0]
    if shared.get("out") is None or shared.get("overwrite"):
        return list(combinations)

    def stored_runs(row: str) -> list[StoredRun]:
        return StoredRun(Path(shared["out"])).runs_of_row(_folder_name(row))

    runs = []
    for method, options in combinations:
        row = row_name(method.label, method.distinguishing_options(options))
        runs.append(PlannedRun(row, options, schedules.source(options).takes_weights))
    kept = options_with_stored_weights(runs, stored_runs, note)
    return [(method, options) for (method, _), options in zip(combinations, kept, strict=True)]


def _ignored_options(options: Mapping[str, Any], schedules: ScheduleCache) -> set[str]:
    """Return the options that have no effect in this combination, such as ``momentum`` with AdamW."""
    from topokit.graphs.links import Links

    def value(name: str) -> Any:
        return options.get(name, getattr(TrainConfig, name))

    source = schedules.source(options)
    links = source.given if isinstance(source.given, Links) else None
    applies = {
        "nodes": source.given is None,
        "weights": source.accepts(options.get("weights")) and value("algorithm") not in ASYNCHRONOUS,
        "directed": source.given is not None,
        "without": source.given is not None,
        "header": (links and links.has_columns) or source.inputs.header_of(options["schedule"]) is None,
        "round_length": links and links.has_times,
        "data_path": value("data") != "digits" or value("problem") is not None,
    }
    ignored = {name for name in options if not applies.get(name, True)}
    ignored |= options.keys() & unmet_conditions(options).keys()
    of_algorithms = {name for name in options if algorithms_with_option(name)}
    if of_algorithms:
        read = _options_of_algorithm({name: options[name] for name in options.keys() - ignored}, schedules)
        if "outer_step" not in read and not value("outer_every"):
            read -= {"outer_lr", "outer_momentum"}
        ignored |= of_algorithms - read
    return ignored


def _algorithm_of(options: Mapping[str, Any], schedules: ScheduleCache) -> str:
    """Return the algorithm with which a combination trains."""
    from topokit_trainer.runner.config.checks import algorithm_for

    given = options.get("algorithm", "auto")
    if isinstance(given, GivenAlgorithm):  # `TrainConfig` cannot tell a swept value from its default
        for name in given.options.keys() & options.keys():
            given.require_same(name, options[name])
        given = given.setting
    algorithm = TrainConfig(algorithm=given).algorithm  # TrainConfig rejects unknown names
    if algorithm == "auto" and options.get("search_active"):
        return "teleportation"
    if algorithm == "auto":
        return algorithm_for(schedules.of(options))
    return algorithm


def _options_of_algorithm(options: Mapping[str, Any], schedules: ScheduleCache) -> set[str]:
    """Return the options that the algorithm of a combination declares."""
    algorithm = _algorithm_of(options, schedules)
    if algorithm in ALGORITHMS:
        return set(ALGORITHMS[algorithm].options)
    from topokit_trainer.runner.algorithms import import_algorithm_class  # this loads PyTorch

    return set(import_algorithm_class(algorithm).options)


def place_in_sweep_folders(runs: Sequence[SweepRun], note: NoteCallback) -> list[SweepRun]:
    """Return the runs as a sweep trains them: each search as several runs, and each run in a subfolder of ``--out``."""
    from topokit_trainer.runner.folder.stored_run import StoredRun, refuse_foreign_files

    runs = _expand_active_node_searches(runs, note)
    folder = runs[0].config.out
    if folder is None:
        return [run.with_schedule_of_seed() for run in runs]
    stored = StoredRun(folder)
    stored.refuse_search()
    if stored.has_metrics:
        raise InputError(f"{folder} already holds a single run; pass a different --out for a sweep")
    placed = [replace(run, config=replace(run.config, out=folder / run.name), is_in_sweep=True) for run in runs]
    for run in runs:
        refuse_foreign_files(folder / run.name)
    placed = [run.with_schedule_of_seed() for run in placed]
    return _continue_stored_schedules(placed, note)


def _continue_stored_schedules(runs: list[SweepRun], note: NoteCallback) -> list[SweepRun]:
    """Give each run its stored schedule, and each new seed or rate that of its row.

    A new row keeps its own schedule, unless another row passes the very same one, and has stored a result with the
    record of that request. The two rows then share that result, so that they can be compared.
    """
    from topokit_trainer.common.same_design import is_same_design
    from topokit_trainer.runner.record import seed_draws

    rows = {run: run.row for run in runs}
    stored_by_row: dict[str, list[Schedule]] = {}
    results: dict[SweepRun, Schedule] = {}  # they may have the draws of another seed
    for run, row in rows.items():
        folder = run.stored
        if folder is None:
            results[run] = run.schedule
            continue
        if row not in stored_by_row:  # the command may leave out the stored seeds
            stored_by_row[row] = seed_draws.stored_schedules_of_row(folder, row)
        if folder.has_settings:
            results[run] = seed_draws.schedule_to_resume(run.schedule, folder)
        elif stored_by_row[row]:
            results[run] = seed_draws.stored_result_of_design(run.schedule, stored_by_row[row])

    replaced = {run: kept for run, kept in results.items() if kept != run.schedule}

    def result_for_new_row(asked: Schedule) -> Schedule:
        for other, kept in replaced.items():
            if other.schedule != asked:
                continue
            if is_same_design(seed_draws.with_draws_of(asked, kept), asked):  # equal rounds may answer another request
                return kept
        return asked

    schedules = {}
    notes: dict[str, None] = {}
    first_draws: dict[str, str] = {}  # what the runs of a row have in common, if today's result differs from theirs
    for run, row in rows.items():
        kept = results.get(run) or result_for_new_row(run.schedule)
        schedules[run] = seed_draws.with_draws_of(run.schedule, kept)
        if schedules[run] != run.schedule:
            first_draws.setdefault(row, seed_draws.hash_of_seed_0_draw(kept))
            notes |= dict.fromkeys(seed_draws.notes_on_kept_schedule(schedules[run], run.schedule))
    for text in notes:
        note(Note(text))
    for run, row in rows.items():
        if row in first_draws:
            schedules[run] = seed_draws.as_draw_of(first_draws[row], schedules[run])
    return [replace(run, schedule=schedules[run]) for run in runs]
