"""Choose a schedule's algorithm, and refuse settings that fit no model. This does not import PyTorch."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from topokit.errors import InputError
from topokit.schedule import Schedule
from topokit.schedule.steps import rounds_per_step_of
from topokit_trainer.runner.catalog import ALGORITHMS
from topokit_trainer.runner.config import NESTEROV_ALGORITHMS, TrainConfig
from topokit_trainer.runner.failing_links import require_failure_support
from topokit_trainer.runner.given_network import as_links, load_network
from topokit_trainer.runner.option_values import parse_algorithm
from topokit_trainer.runner.settings import DefaultRounds


def algorithm_for(schedule: Schedule) -> str:
    """Return the name of the default algorithm for a schedule, based on its kind and its matrices' row and column sums.

    Examples
    --------
    >>> from topokit import design
    >>> [algorithm_for(design(name, 6)) for name in ("ring", "ceca-2p", "tree-push-pull", "pairwise")]
    ['dsgd', 'ceca', 'push-pull', 'async-gossip']
    """
    by_kind = {"pairwise": "async-gossip", "teleport": "teleportation", "trees": "local-sgd"}
    if schedule.kind in by_kind:
        return by_kind[schedule.kind]
    if schedule.mixing == "push-pull":
        return "push-pull"
    if schedule.copies == 2:
        return "ceca"
    if schedule.mixing == "column-stochastic":
        return "push-sum"
    return "dsgd"


def resolve_auto_algorithm(config: TrainConfig, schedule: Schedule) -> TrainConfig:
    """Return the configuration with the schedule's defaults: the algorithm for ``auto``, and the rounds per step."""
    return _with_designed_rounds(_with_algorithm(config, schedule), schedule)


def _with_algorithm(config: TrainConfig, schedule: Schedule) -> TrainConfig:
    if config.algorithm != "auto":
        return config
    algorithm = algorithm_for(schedule)
    try:
        return replace(config, algorithm=algorithm)
    except InputError as error:
        if algorithm != "push-sum":
            raise
        raise InputError(
            f"{error}. The column-stochastic weights of {schedule.name} need push-sum; omit the option, or use "
            "--weights neighbour-mean"
        ) from None


def _with_designed_rounds(config: TrainConfig, schedule: Schedule) -> TrainConfig:
    """Use the rounds per step of the design, if the algorithm has that option."""
    if not isinstance(config.rounds_per_step, DefaultRounds):
        return config
    rounds = rounds_per_step_of(schedule)
    if rounds == 1 or "rounds_per_step" not in _options_of(config.algorithm):
        return config
    try:
        return replace(config, rounds_per_step=rounds)
    except InputError as error:
        raise InputError(
            f"{error}; {schedule.name} was designed for {rounds} rounds per step, so for one, pass --rounds-per-step 1"
        ) from None


def _options_of(algorithm: str) -> Collection[str]:
    if algorithm in ALGORITHMS:
        return ALGORITHMS[algorithm].options
    from topokit_trainer.common.seeding import import_with_fixed_seed  # it loads PyTorch

    path, _ = parse_algorithm(algorithm)
    # `make_algorithm` later refuses whatever is no algorithm.
    return getattr(import_with_fixed_seed(path, "--algorithm"), "options", ())


def resolve_timed_clock(config: TrainConfig, schedule: Schedule) -> TrainConfig:
    """Return the settings of a run on the timed clock as they are stored, and those of other runs unchanged.

    A links file is named by its content, so that a run cannot resume on another network.
    """
    if not config.has_timed_clock:
        return config
    network = load_network(config.links, schedule.nodes, config.out)
    return replace(config, clock="timed", step_time=f"{config.step_seconds}s", links=as_links(network))


def check_settings(schedule: Schedule, config: TrainConfig, parts: Collection[str] = ()) -> None:
    """Raise `InputError` if a run cannot start, whatever its model is. `parts` names the script's own objects."""
    if config.search_active:
        return  # its runs have other schedules
    config = resolve_auto_algorithm(config, schedule)
    require_failure_support(schedule, config)
    require_known_optimum(config)
    if config.algorithm in NESTEROV_ALGORITHMS and not config.momentum and "optimizer" not in parts:
        raise InputError(f"{config.algorithm} needs Nesterov momentum; pass --momentum 0.9, or use 'sparq-sgd'")


def require_known_optimum(config: TrainConfig) -> None:
    """Raise `InputError` if a model is trained to a distance from the optimum."""
    if config.target_distance is not None and not config.problem:
        raise InputError("--target-distance needs a --problem, whose optimum is known; for a model, use --target-loss")
