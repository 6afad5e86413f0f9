"""Arrange the figures of a report under the keys that `Report.to_dict` documents."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, fields, is_dataclass
from fractions import Fraction
from math import inf
from typing import Any

from topokit.convergence import ERROR_REDUCTION_FACTOR
from topokit.convergence.round_sample import CONFIDENCE

# These keys are left out of JSON if they are None.
OPTIONAL_JSON_KEYS = (
    *("disagreement", "without", "failures", "trace", "goal", "averagings_per_step", "pairwise", "bottleneck"),
)


def figures_as_json(figures: Mapping[str, Any], settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the result of `Report.figures` as JSON values, followed by the `settings`, and then by the long lists."""
    values = dict(figures)
    proof = figures["exact_averaging"]
    if proof is not None:
        values["exact_averaging"] = {
            "status": proof.status,
            "rounds": proof.period,
            "sentence": proof.sentence(),
            "witness": proof.witness,
            "closed_form": proof.closed_form,
        }
    spectrum = figures["spectrum"]
    if spectrum is not None:
        values["spectrum"] = {
            "method": spectrum.method,
            **asdict(spectrum.bounds),
            "ends": spectrum.ends,
            "sentence": spectrum.sentence(),
        }
    if figures["push_pull"] is not None:
        values["push_pull"] = figures["push_pull"].to_dict()
    message_keys = [key for key in values if key.startswith("messages_")]
    values["messages"] = {key.removeprefix("messages_"): values.pop(key) for key in message_keys}
    values["rounds_to_shrink"] = {
        "factor": ERROR_REDUCTION_FACTOR,
        "worst_case": values.pop("worst_case_rounds"),
        "simulated": values.pop("simulated_rounds"),
        "seed": values.pop("seed"),
    }
    expectation = _to_json_value(values.pop("expectation")) or {}
    values["expected_contraction"] = expectation.get("value")
    values["expectation_method"] = expectation.get("method")
    values["expectation_interval"] = expectation.get("interval")
    values["expectation_confidence"] = CONFIDENCE if expectation.get("interval") else None
    prediction = values.pop("prediction")
    if prediction is not None:
        values["prediction"] = prediction.to_dict()
    if figures["failures"]:
        values["failures"] = figures["failures"].to_dict()
    if figures["bottleneck"] is not None:
        values["bottleneck"] = figures["bottleneck"].to_dict()
    values |= settings
    for key in OPTIONAL_JSON_KEYS:
        if values[key] is None:
            del values[key]
    for key in ("faults", "notes", "rounds", "eigenvalues"):  # put the long lists last, for readability
        values[key] = values.pop(key)
    return {name: _to_json_value(value) for name, value in values.items()}


def _to_json_value(value: Any) -> Any:
    """Convert to JSON values: fractions to text, tuples to lists, complex numbers to pairs, infinity to None."""
    if isinstance(value, int | float):  # most values of a long period
        return None if value in (inf, -inf) else value
    if is_dataclass(value) and not isinstance(value, type):
        return {each.name: _to_json_value(getattr(value, each.name)) for each in fields(value)}
    if isinstance(value, Mapping):
        return {key: _to_json_value(inner) for key, inner in value.items()}
    if isinstance(value, (list, tuple)):
        return [_to_json_value(inner) for inner in value]
    if isinstance(value, complex):
        return [value.real, value.imag]
    return str(value) if isinstance(value, Fraction) else value
