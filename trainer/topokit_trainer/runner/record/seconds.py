"""The seconds that a run would take on a network, from the messages that it has sent.

`waits` has the rules for recorded messages. Runs without a record have only their numbers of bytes and exchanges, which
are spread evenly over the schedule, the trees or the all-reduce that they use.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from statistics import fmean
from typing import NamedTuple

import numpy as np

from topokit.errors import InputError
from topokit.kinds import Teleport
from topokit.kinds.failing import Failing, links_of_round
from topokit.matrix import FloatArray
from topokit.network import Network, bytes_per_node, parse_size, seconds_per_step
from topokit.network.cost import network_in_schedule_order
from topokit.network.steps import Waiting
from topokit.planner.exchanges import Exchanges
from topokit.planner.timing import all_reduce_step
from topokit.schedule import Schedule
from topokit_trainer.common.averaging.record import MessageRecord
from topokit_trainer.runner.config.catalog import ALGORITHMS
from topokit_trainer.runner.config.checks import resolve_auto_algorithm, resolve_timed_clock
from topokit_trainer.runner.config.given_objects import as_links, load_network, with_stored_order
from topokit_trainer.runner.config.train_config import ASYNCHRONOUS, TrainConfig, algorithms_with_option
from topokit_trainer.runner.folder.function_record import MAX_ROUNDS_FOR_DELIVERY_RATE
from topokit_trainer.runner.local.pace import parse_node_speeds
from topokit_trainer.runner.record.criteria import (
    PREDICTED_SECONDS,
    SECONDS_TO_TARGET,
    SIMULATED_SECONDS,
    STEPS_TO_TARGET,
)
from topokit_trainer.runner.record.telemetry import Metrics
from topokit_trainer.runner.record.waits import Waits, require_links, ring_all_reduce_seconds

NEEDS_DESIGNED_SCHEDULE_ERROR = (
    "--for-data stores its schedule in --out; predict the seconds of that folder with `topokit compare-runs`"
)
MAX_ROUNDS_FOR_ACTIVE_SPEEDS = 2000  # later rounds of TELEPORTATION are taken to draw slow nodes as often


class TimedRun(NamedTuple):
    """What the seconds of a run follow from. `designed` is the schedule that ``--for-data`` has designed."""

    name: str
    config: TrainConfig
    schedule: Schedule | None
    designed: Schedule | None
    rows: Sequence[Metrics]
    messages: MessageRecord | None = None


def rows_with_seconds(
    run: TimedRun, network: Network | None, compute: float, size: float | None, waiting: Waiting
) -> list[Metrics]:
    """Return a run's evaluations with their seconds, for steps of `compute` seconds and a model of `size` bytes."""
    if run.config.has_timed_clock:
        _require_same_timing(run, network, compute, size)
        seconds = [row[SIMULATED_SECONDS] for row in run.rows]
    else:
        timer = RunTimer(run.name, run.config, run.schedule, run.designed, network, compute, size, waiting)
        seconds = timer.at_rows(run.rows, run.messages)
    steps = [row["step"] for row in run.rows]
    rows = [row | {PREDICTED_SECONDS: spent} for row, spent in zip(run.rows, seconds, strict=True)]
    for row in rows:
        if STEPS_TO_TARGET in row:  # of several teams, only the last reaches its target at an evaluation
            reached = row[STEPS_TO_TARGET]
            row[SECONDS_TO_TARGET] = None if reached is None else float(np.interp(reached, steps, seconds))
    return rows


def size_of_model(config: TrainConfig) -> float | None:
    """Return the bytes of ``--model-size``, if a run has that setting."""
    if config.model_size is None:
        return None
    return parse_size(config.model_size, "the size of the model", of_model=True)


def require_links_of_run(messages: MessageRecord, config: TrainConfig, schedule: Schedule) -> None:
    """Raise `InputError` if a run has sent a message for which the network in its settings has no link."""
    network = load_network(config.links, schedule.nodes, config.out)
    if network is not None:
        require_links(messages, *with_stored_order(schedule, network, config.out))


def seconds_predictor(
    config: TrainConfig, schedule: Schedule
) -> Callable[[list[Metrics], MessageRecord | None], list[Metrics]]:
    """Return a function that adds the seconds to a run's evaluations, for the step time in its settings.

    A run whose seconds cannot be predicted is refused here, before it trains.
    """
    config = resolve_timed_clock(resolve_auto_algorithm(config, schedule), schedule).with_defaults()
    network = load_network(config.links, schedule.nodes, config.out)
    require_predictable_seconds(schedule.name, config, schedule, network)

    def add_seconds(rows: list[Metrics], messages: MessageRecord | None) -> list[Metrics]:
        run = TimedRun(schedule.name, config, schedule, None, rows, messages)
        return rows_with_seconds(run, network, config.step_seconds, size_of_model(config), "mixer")

    return add_seconds


def _require_same_timing(run: TimedRun, network: Network | None, compute: float, size: float | None) -> None:
    """Raise `InputError` if a run on the timed clock had other times, on which its weights depend."""
    config = run.config
    own_size = run.rows[-1]["model_bytes"]
    has_same_size = config.message_bytes(own_size) == (size or own_size)
    has_same_links = str(config.links) == str(as_links(network))  # a stored run has only the file's name
    if config.step_seconds == compute and has_same_links and has_same_size:
        return
    options = f"--step-time {config.step_time}"
    if config.model_size is not None:
        options += f" --model-size {config.model_size}"
    if config.links is None:
        options += " and no network"
    else:
        options += f" and the network in its file {config.links}"
    raise InputError(f"the results of {run.name} depend on {options}; pass the same, or train it again")


def averaging_kind(config: TrainConfig) -> str:
    """Return what one exchange of a run consists of. A user's own algorithm counts as rounds of the schedule."""
    facts = ALGORITHMS.get(config.algorithm)
    return "round" if facts is None else facts.averaging


def exchange_count_metric(config: TrainConfig) -> str:
    """Return the metric that counts a run's exchanges."""
    in_every_step = averaging_kind(config) == "all-reduce" and config.algorithm not in algorithms_with_option(
        "local_steps"
    )
    return "step" if in_every_step else "round"


def uses_all_reduce(config: TrainConfig, schedule: Schedule) -> bool:
    """Return whether a run averages with an all-reduce, and not with the rounds or the trees of its schedule."""
    return averaging_kind(config) == "all-reduce" and (
        schedule.trees is None or exchange_count_metric(config) == "step"
    )


def require_predictable_seconds(name: str, config: TrainConfig, schedule: Schedule, network: Network | None) -> None:
    """Raise `InputError` if the seconds of a run cannot be predicted, for instance because a link is missing."""
    if config.for_data != "no":
        raise InputError(NEEDS_DESIGNED_SCHEDULE_ERROR)
    config = resolve_auto_algorithm(config, schedule)
    _require_predictable(name, config, schedule, network)
    _exchange_seconds(config, schedule, network, sent=1.0, pause=0.0, waiting="published")


def _require_predictable(
    name: str, config: TrainConfig, schedule: Schedule | None, network: Network | None
) -> Schedule:
    """Return the schedule, or raise `InputError` if the seconds of such a run cannot be predicted."""
    if schedule is None or (network is not None and network.nodes != schedule.nodes):
        raise InputError(f"predicted seconds need the schedule of {name}, and a network with the same number of nodes")
    if config.algorithm in ASYNCHRONOUS and not config.has_timed_clock:
        raise InputError(f"seconds of {name} cannot be predicted: asynchronous runs must be trained with --step-time")
    if config.canonical().outer_every:
        raise InputError(f"seconds of {name} cannot be predicted: --outer-every has unequal rounds")
    return schedule


class RunTimer:
    """Predicts the seconds of a run in lockstep, for steps of `compute` seconds and a model of `size` bytes."""

    def __init__(
        self,
        name: str,
        config: TrainConfig,
        schedule: Schedule | None,
        designed: Schedule | None,
        network: Network | None,
        compute: float,
        size: float | None,
        waiting: Waiting,
    ) -> None:
        if config.for_data != "no" and designed is None:
            raise InputError(NEEDS_DESIGNED_SCHEDULE_ERROR)
        self._name = name
        self._config = config
        self._schedule = _require_predictable(name, config, designed or schedule, network)
        self._network = network
        self._local_steps = config.canonical().local_steps
        self._compute = compute
        self._size = size
        self._waiting = waiting
        self._waits: Waits | None = None
        self._paces: list[float] = []  # of the slowest active node, in the first rounds of TELEPORTATION
        # A budget asks for the same exchange after each step.
        self._exchange_seconds = lru_cache(partial(_exchange_seconds, config, self._schedule, network))

    def at_rows(self, rows: Sequence[Metrics], messages: MessageRecord | None) -> list[float]:
        """Return the seconds up to each evaluation."""
        last = rows[-1]
        steps = np.array([row["step"] for row in rows])
        node_seconds = self._node_seconds(last)
        if self._network is None:
            waited = np.zeros(len(rows))
        elif messages is None:
            metric = exchange_count_metric(self._config)
            waited = np.array([row[metric] for row in rows]) * self._mean_wait(last, node_seconds)
        else:
            marks = [step for step, _ in messages.marks]
            at_marks = self._waits_for(self._network, last).at_marks(messages)
            waited = np.interp(steps, marks, at_marks)
            waited *= np.maximum(steps / max(marks[-1], 1), 1)  # an unfinished run may be ahead of its record
        return list(map(float, steps * node_seconds.max() + waited))

    def in_total(self, last: Metrics, messages: MessageRecord | None) -> float:
        """Return the last value of `at_rows` for a run that ends with this row and these messages."""
        if self._network is None or messages is None:
            return self.at_rows([last], None)[0]
        waited = self._waits_for(self._network, last).in_total(messages)
        return float(last["step"] * self._node_seconds(last).max() + waited)

    def _node_seconds(self, last: Metrics) -> FloatArray:
        return self._compute / self._speeds(last["round"])

    def _speeds(self, rounds: int) -> FloatArray:
        """Return each node's speed. In TELEPORTATION, all get the mean pace of the slowest active node."""
        speeds = parse_node_speeds(self._config.speeds, self._schedule.nodes)
        rule = self._schedule.rule
        if self._config.algorithm == "teleportation" and isinstance(rule, Teleport) and speeds.min() < speeds.max():
            sampled = min(max(rounds, 1), MAX_ROUNDS_FOR_ACTIVE_SPEEDS)
            for t in range(len(self._paces), sampled):
                self._paces.append(float(1 / speeds[rule.all_holders(t)].min()))
            speeds[:] = 1 / fmean(self._paces[:sampled])
        return speeds

    def _scale(self, last: Metrics) -> float:
        """Return the factor on the bytes that the run has sent."""
        if self._size is None:
            return 1.0
        if "model_bytes" not in last:
            raise InputError(
                f"{self._name} has not recorded the size of its model; omit --model-size, or train it again"
            )
        return float(self._size / last["model_bytes"])

    def _waits_for(self, network: Network, last: Metrics) -> Waits:
        if self._waits is None:
            # Waits are those of a long run. The pace so far would need a new simulation after each round.
            node_seconds = self._compute / self._speeds(MAX_ROUNDS_FOR_ACTIVE_SPEEDS)
            schedule, network = with_stored_order(self._schedule, network, self._config.out)
            early = _asks_early(self._config)
            self._waits = Waits(schedule, network, node_seconds, self._scale(last), self._waiting, early)
        return self._waits

    def _mean_wait(self, last: Metrics, node_seconds: FloatArray) -> float:
        """Return the seconds that each of the rounds adds, in a run without a record of its messages."""
        config = self._config
        schedule = self._schedule
        rounds = last[exchange_count_metric(config)]
        if not (rounds and last["bytes_sent_per_node"]):
            return 0.0
        sent = last["bytes_sent_per_node"] * self._scale(last)
        if isinstance(schedule.rule, Failing):  # a run counts only the bytes that arrive, but lost ones take as long
            sent /= _delivery_rate(schedule.rule, min(rounds, MAX_ROUNDS_FOR_DELIVERY_RATE))
        exchanges_per_round = config.fragments * config.power_iterations  # each of them adds latency
        exchanges = rounds * exchanges_per_round
        compute = float(node_seconds.max())
        # The steps after the last round precede no exchange.
        steps = last["step"] - last["step"] % self._local_steps or last["step"]
        pause = steps / exchanges * compute
        speeds = self._speeds(last["round"])
        relative = tuple(speeds / speeds.min())
        seconds = self._exchange_seconds(sent / exchanges, pause, self._waiting, relative)
        return exchanges_per_round * max(0.0, seconds - config.outer_overlap * compute)


def _asks_early(config: TrainConfig) -> bool:
    """Only `Nodes.mix` and its relatives post receives early. A user's own algorithm is taken to call them."""
    return config.algorithm in ("dsgd", "exact-diffusion") or config.algorithm not in ALGORITHMS


def _delivery_rate(rule: Failing, rounds: int) -> float:
    """Return the fraction of the messages of the first `rounds` rounds that arrive."""
    arrived = sum(len(links_of_round(rule.round(t))[0]) for t in range(rounds))
    sent = sum(len(links_of_round(rule.base.round(t))[0]) for t in range(rounds))
    return arrived / sent if arrived else 1.0


def _exchange_seconds(
    config: TrainConfig,
    schedule: Schedule,
    network: Network | None,
    sent: float,
    pause: float,
    waiting: Waiting,
    speeds: Sequence[float] | None = None,
) -> float:
    """Return the seconds that an exchange of `sent` bytes per node adds to the computation of `pause` seconds.

    That is the computation of the slowest node, to which the `speeds` are relative.
    """
    if network is None:
        return 0.0
    schedule, network = with_stored_order(schedule, network, config.out)
    averaging = averaging_kind(config)
    n = network.nodes
    if averaging == "gather":
        return Exchanges(network_in_schedule_order(schedule, network), 0).gather_bytes(schedule, sent / (n - 1))
    if uses_all_reduce(config, schedule):
        size = sent * n / (2 * (n - 1))
        ring_seconds = ring_all_reduce_seconds(network, size, waiting)
        if exchange_count_metric(config) == "step":  # the gradients are averaged in each step
            return all_reduce_step(pause, ring_seconds, size) - pause
        return ring_seconds
    messages = bytes_per_node(schedule, 1).mean
    if not messages:
        return 0.0
    rounds = 1
    if averaging == "period":
        rounds = schedule.period or 1
    size = sent / rounds / messages
    overlap = config.order == "awc"
    per_step = config.rounds_per_step  # `pause` is the mean before these rounds, but only the first has one
    step_seconds = seconds_per_step(
        schedule,
        network,
        size,
        per_step * pause / rounds,
        overlap=overlap,
        waiting=waiting,
        early=_asks_early(config),
        rounds_per_step=per_step,
        speeds=speeds,
    )
    return rounds * step_seconds / per_step - pause
