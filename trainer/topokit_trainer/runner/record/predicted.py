"""The seconds that recorded runs would take on a network, from the bytes that they have sent."""

from __future__ import annotations

from copy import copy
from dataclasses import replace

from topokit.errors import InputError
from topokit.kinds.failing import Failing, links_of_round
from topokit.network import Network, allreduce_seconds, bytes_per_node, parse_seconds, parse_size, seconds_per_step
from topokit.network.cost import network_in_schedule_order
from topokit.network.steps import Waiting
from topokit.planner.exchanges import Exchanges
from topokit.planner.timing import all_reduce_step
from topokit.schedule import Schedule
from topokit.schedule.shortened import padded_to_step
from topokit_trainer.runner.catalog import ALGORITHMS
from topokit_trainer.runner.config import ASYNCHRONOUS, TrainConfig, algorithms_with_option
from topokit_trainer.runner.record.criteria import PREDICTED_SECONDS, SECONDS_TO_TARGET, STEPS_TO_TARGET
from topokit_trainer.runner.record.runs import Record, Runs
from topokit_trainer.runner.record.telemetry import Metrics

NEEDS_DESIGNED_SCHEDULE_ERROR = (
    "--for-data stores its schedule in --out; predict the seconds of that folder with `topokit compare-runs`"
)
# In a run with failures, later rounds are taken to lose the same share of their messages.
MAX_ROUNDS_FOR_DELIVERY_RATE = 500


def with_predicted_seconds(
    runs: Runs,
    network: Network,
    step_time: str | float,
    *,
    model_size: str | float | None = None,
    waiting: Waiting = "mixer",
) -> Runs:
    """Return the runs with the metric ``predicted_seconds``, and with ``seconds_to_target`` if they have a target.

    The time to compress messages and to add them up is left out. Asynchronous runs and ``outer_every`` are refused.

    Parameters
    ----------
    network, waiting
        As in `topokit.network.seconds_per_step`.
    step_time : str or float
        The compute time of a step: "10ms", or seconds.
    model_size : str or float, optional
        Scale all messages to a model of this size, such as "100MB". Default: the size of the model that was trained.

    Examples
    --------
    >>> from topokit_trainer import sweep
    >>> runs = sweep("ring", nodes=4, problem="quadratic", steps=10)
    >>> timed = with_predicted_seconds(runs, Network.uniform(4, "1Gbit/s"), "1s", model_size="125MB")
    >>> timed.records[0].last()["predicted_seconds"]
    30.0
    """
    compute = parse_seconds(step_time, "the time of a step")
    size = None
    if model_size is not None:
        size = parse_size(model_size, "the size of the model", of_model=True)

    def add_seconds(run: Record) -> Record:
        step_seconds = _step_seconds(run, network, compute, size, waiting)
        return replace(run, rows=[_add_predicted_seconds(row, step_seconds) for row in run.rows])

    result = copy(runs)
    result.records = [add_seconds(run) for run in runs.records]
    rows_by_run = {(run.name, run.active): run.rows for run in result.records}
    result.methods = {
        name: [replace(run, rows=rows_by_run[run.name, run.active]) for run in seeds]
        for name, seeds in runs.methods.items()
    }
    return result


def _add_predicted_seconds(row: Metrics, step_seconds: float) -> Metrics:
    row = row | {PREDICTED_SECONDS: row["step"] * step_seconds}
    if STEPS_TO_TARGET in row:
        steps = row[STEPS_TO_TARGET]
        row[SECONDS_TO_TARGET] = None if steps is None else steps * step_seconds
    return row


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


def require_predictable_seconds(name: str, config: TrainConfig, schedule: Schedule, network: Network) -> None:
    """Raise `InputError` if the seconds of a run cannot be predicted, for instance because a link is missing."""
    if config.for_data != "no":
        raise InputError(NEEDS_DESIGNED_SCHEDULE_ERROR)
    _require_predictable(name, config, schedule, network)
    _exchange_seconds(config, schedule, network, sent=1.0, pause=0.0, waiting="published")


def _require_predictable(name: str, config: TrainConfig, schedule: Schedule | None, network: Network) -> Schedule:
    """Return the schedule, or raise `InputError` if the seconds of such a run cannot be predicted."""
    if schedule is None or network.nodes != schedule.nodes:
        raise InputError(f"predicted seconds need the schedule of {name}, and a network with the same number of nodes")
    if config.algorithm in ASYNCHRONOUS or schedule.kind == "pairwise" or config.canonical().outer_every:
        raise InputError(
            f"seconds of {name} cannot be predicted: asynchronous runs and --outer-every have unequal rounds"
        )
    return schedule


def _step_seconds(run: Record, network: Network, compute: float, size: float | None, waiting: Waiting) -> float:
    """Return the mean seconds of one step of a run."""
    config = run.config
    last = run.rows[-1]
    if config.for_data != "no" and run.designed is None:
        raise InputError(NEEDS_DESIGNED_SCHEDULE_ERROR)
    schedule = _require_predictable(run.name, config, run.designed or run.schedule, network)
    rounds = last[exchange_count_metric(config)]
    sent = last["bytes_sent_per_node"]
    if not (rounds and sent):
        return compute
    if size is not None:
        if "model_bytes" not in last:
            raise InputError(f"{run.name} has not recorded the size of its model; omit --model-size, or train it again")
        sent *= size / last["model_bytes"]
    if isinstance(schedule.rule, Failing):  # a run counts only the bytes that arrive, but lost ones take as long
        sent /= _delivery_rate(schedule.rule, min(rounds, MAX_ROUNDS_FOR_DELIVERY_RATE))
    exchanges = rounds * config.fragments * config.power_iterations  # each of them adds latency
    steps_per_exchange = last["step"] / exchanges
    seconds = _exchange_seconds(config, schedule, network, sent / exchanges, steps_per_exchange * compute, waiting)
    waiting_seconds = max(0.0, seconds - config.outer_overlap * compute)
    return float(compute + waiting_seconds / steps_per_exchange)


def _delivery_rate(rule: Failing, rounds: int) -> float:
    """Return the fraction of the messages of the first `rounds` rounds that arrive."""
    arrived = sum(len(links_of_round(rule.round(t))[0]) for t in range(rounds))
    sent = sum(len(links_of_round(rule.base.round(t))[0]) for t in range(rounds))
    return arrived / sent if arrived else 1.0


def _exchange_seconds(
    config: TrainConfig, schedule: Schedule, network: Network, sent: float, pause: float, waiting: Waiting
) -> float:
    """Return the seconds that an exchange of `sent` bytes per node adds to the computation of `pause` seconds."""
    averaging = averaging_kind(config)
    n = network.nodes
    if averaging == "gather":
        return Exchanges(network_in_schedule_order(schedule, network), 0).gather_bytes(schedule, sent / (n - 1))
    if uses_all_reduce(config, schedule):
        size = sent * n / (2 * (n - 1))
        if waiting == "published":
            ring_seconds = allreduce_seconds(network, size)
        else:
            ring_seconds = Exchanges(network, size).ring()
        if exchange_count_metric(config) == "step":  # the gradients are averaged in each step
            return all_reduce_step(pause, ring_seconds, size) - pause
        return ring_seconds
    schedule = padded_to_step(schedule, config.rounds_per_step)
    messages = bytes_per_node(schedule, 1).mean
    if not messages:
        return 0.0
    rounds = 1
    if averaging == "period":
        rounds = schedule.period or 1
    size = sent / rounds / messages
    overlap = config.order == "awc"
    # Only `Nodes.mix` and its relatives post receives early. A user's own algorithm is taken to call them.
    early = config.algorithm in ("dsgd", "exact-diffusion") or config.algorithm not in ALGORITHMS
    per_step = config.rounds_per_step  # `pause` is the mean before these rounds, but only the first has one
    step_seconds = seconds_per_step(
        schedule,
        network,
        size,
        per_step * pause / rounds,
        overlap=overlap,
        waiting=waiting,
        early=early,
        rounds_per_step=per_step,
    )
    return rounds * step_seconds / per_step - pause
