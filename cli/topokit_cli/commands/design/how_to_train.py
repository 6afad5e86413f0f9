"""The commands and the code that train with a designed schedule, for the rankings that print them."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from topokit import Schedule

# An exact mean of the models leaves each node with Adam's second moment of its own labels. The correction shares it.
CORRECT_ADAM_ADVICE = "With Adam and different labels, add --correct-drift (mixer: optimizer= and correct_drift=True)."
AVERAGE_GRADIENTS_ADVICE = (
    "With Adam and different labels, average the gradients instead: use DDP, or topokit_trainer.ddp."
)


def advice_for_exact_steps(schedule: Schedule) -> str:
    """Return what Adam needs if every step averages exactly. A mixer cannot correct the drift along trees."""
    return CORRECT_ADAM_ADVICE if schedule.trees is None else AVERAGE_GRADIENTS_ADVICE


def format_mixer_code(file: str, settings: Mapping[str, Any]) -> str:
    """Return the line of Python that creates a mixer with a schedule's file and its settings."""

    def literal(value: object) -> str:
        return json.dumps(value, ensure_ascii=False) if isinstance(value, str) else repr(value)

    arguments = ["model", literal(file)]
    if settings.get("correct_drift"):
        arguments.append("optimizer=optimizer")
    arguments += [f"{name}={literal(value)}" for name, value in settings.items()]
    return f"mixer = GossipMixer({', '.join(arguments)})"
