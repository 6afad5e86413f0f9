"""What a run stores in place of a schedule file, if a user's function draws its rounds.

The record holds no code. It has what tables and plots show of the schedule, and a hash of rounds from the whole run,
by which a changed function is noticed even if its first rounds are the same.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import count
from math import isqrt
from typing import Any, NoReturn

from topokit.errors import InputError
from topokit.kinds import Kind
from topokit.kinds.failing import Failing, LinkLosses, serialize_link_failures
from topokit.kinds.function import FromFunction, hash_rounds
from topokit.registry import WEIGHTS
from topokit.schedule import Schedule
from topokit.schedule.claims import compute_claims

VERSION = 1
MAX_HASHED_ROUNDS = 1000  # of a longer run, about this many rounds are hashed, at equal distances


class _MissingFunction:
    """Stands for the function of a stored run, which only the user has."""

    def __init__(self, title: str) -> None:
        self._title = title

    def round(self, t: int) -> NoReturn:
        raise InputError(
            f"the function {self._title} drew the rounds of this run, and a run's folder holds no code; pass these "
            "options to the command or the call that trained it, which reuses the finished runs"
        )

    def blocks(self, rounds: Sequence[int]) -> NoReturn:
        self.round(rounds[0])


class RecordedFunction(FromFunction):
    """The rule of a stored run. It has the hash of the function's rule, but cannot draw rounds."""

    def __init__(self, record: Mapping[str, Any]) -> None:
        self.title = record["function"]
        self.nodes = record["nodes"]
        self.source = _MissingFunction(self.title)
        self.parameters = record["parameters"]
        self.seed = record["seed"]
        self.mixing = record["mixing"]
        self.lacks = frozenset(record["lacks"])
        self.fingerprint = record["probed"]


def record_of_function(schedule: Schedule, rounds: int) -> dict[str, Any]:
    """Return the record of a run with at most that many rounds, as JSON values."""
    rule = _rule_of_function(schedule)
    record = {
        "version": VERSION,
        "function": rule.title,
        "nodes": rule.nodes,
        **rule.content(),
        "lacks": sorted(rule.lacks),
        "provenance": dict(schedule.provenance),
        "rounds": rounds,
        "hash_of_rounds": _hash_of_run(rule, rounds),
    }
    if isinstance(schedule.rule, Failing):
        record["failures"] = {
            "links": serialize_link_failures(schedule.rule.link_failures),
            "nodes": schedule.rule.node_failures,
            "seed": schedule.rule.seed,
        }
    return record


def schedule_of_record(record: Mapping[str, Any]) -> Schedule:
    """Return a schedule that equals the recorded one, but cannot draw rounds."""
    if record["version"] != VERSION:
        raise InputError(f"it has version {record['version']}, this topokit reads version {VERSION}")
    rule: Kind = RecordedFunction(record)
    if "failures" in record:
        failures = record["failures"]
        links = failures["links"]
        if isinstance(links, Mapping):
            links = LinkLosses(rule.nodes, **links)
        rule = Failing(rule, links, failures["nodes"], failures["seed"])
    return Schedule(rule, record["provenance"], compute_claims(rule))


def has_recorded_rounds(schedule: Schedule, record: Mapping[str, Any]) -> bool:
    """Return whether a function still returns the rounds of a stored run."""
    return bool(_hash_of_run(_rule_of_function(schedule), record["rounds"]) == record["hash_of_rounds"])


def options_of_function(schedule: Schedule, seed: int) -> dict[str, Any] | None:
    """Return the options that design the schedule in a run with this seed, or None if no command can."""
    rule = _rule_of_function(schedule)
    weights = schedule.origin.weights or ""
    is_importable = ":" in rule.title and (weights in WEIGHTS or ":" in weights)
    if not is_importable:
        return None
    parameters = {name: value for name, value in rule.parameters.items() if isinstance(value, str | int | float)}
    if rule.seed != seed:
        parameters["seed"] = rule.seed
    name = ":".join([rule.title, *(f"{key}={value}" for key, value in parameters.items())])
    options: dict[str, Any] = {"schedule": name, "nodes": rule.nodes, "weights": weights}
    if isinstance(schedule.rule, Failing):
        if isinstance(schedule.rule.link_failures, LinkLosses) or schedule.rule.seed != seed:
            return None
        options |= {"link_failures": schedule.rule.link_failures, "node_failures": schedule.rule.node_failures}
    return options


def _rule_of_function(schedule: Schedule) -> FromFunction:
    rule = schedule.rule.without_failures
    assert isinstance(rule, FromFunction)
    return rule


def _hash_of_run(rule: FromFunction, rounds: int) -> str:
    """Hash rounds from the last one backwards. A prime distance also meets those that differ only in every k-th."""
    distance = 1
    if rounds > MAX_HASHED_ROUNDS:
        distance = next(filter(_is_prime, count(rounds // MAX_HASHED_ROUNDS + 1)))
    return hash_rounds(map(rule.round, range(rounds - 1, -1, -distance)))


def _is_prime(number: int) -> bool:
    return all(number % factor for factor in range(2, isqrt(number) + 1))
