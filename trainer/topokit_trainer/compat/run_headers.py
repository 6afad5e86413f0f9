"""Convert the run.json of the checkpoints and snapshots that earlier versions have saved."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from topokit.convergence.drift import DriftRule, largest_gain
from topokit.convergence.stability import TARGET_EIGENVALUE, Scaling, stabilising_scaling
from topokit.schedule import Schedule

# They selected the arithmetic and the trees of a release, and identified the data.
FORMER_PROGRESS_KEYS = ("arithmetic", "unscaled", "link_groups", "data")


def upgrade_checkpoint_header(header: dict[str, Any], read_schedule: Callable[[], Schedule | None]) -> dict[str, Any]:
    """Return a checkpoint's header in today's form. `read_schedule` returns the schedule that the run mixes with."""
    if header["version"] != 3:
        return header
    progress = {key: value for key, value in dict(header["progress"]).items() if key not in FORMER_PROGRESS_KEYS}
    settings = dict(header["trajectory"])
    constants = dict(progress.get("constants", {}))
    if settings.get("correct_drift") and "drift" not in constants and (schedule := read_schedule()):
        rule = _drift_rule_of_0_10(schedule, scale_weights=settings.get("scale_weights") != "no")
        progress["constants"] = constants | {"drift": rule.to_dict()}
    return {"lost": []} | header | {"version": 4, "progress": progress}


def _drift_rule_of_0_10(schedule: Schedule, *, scale_weights: bool) -> DriftRule:
    """Return the rule that topokit 0.10 and earlier used without saving it. They scaled only for the eigenvalue."""
    scaling = Scaling()
    if scale_weights:
        scaling = stabilising_scaling(schedule.rule, TARGET_EIGENVALUE, TARGET_EIGENVALUE)
    return DriftRule(scaling, largest_gain(schedule.rule, scaling.scale))


def upgrade_snapshots_header(header: dict[str, Any]) -> dict[str, Any]:
    """Return the header of the snapshots of a run on a real clock in today's form."""
    if header["version"] != 1:
        return header
    return {"version": 2, "trajectory": header["trajectory"]}


def trained_frozen_norms(header: dict[str, Any]) -> bool:
    """Return whether topokit 0.16 or earlier has saved these checkpoints or snapshots, and so trained frozen norms."""
    return header.get("version") in (1, 3)  # of snapshots, and of checkpoints
