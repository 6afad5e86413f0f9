"""Hold out validation data in a run that chooses among several models."""

from __future__ import annotations

from dataclasses import replace

from topokit.kinds import Teleport
from topokit.schedule import Schedule
from topokit_trainer.runner.config import TrainConfig
from topokit_trainer.runner.stored_run import kept_choices


def with_validation_for_teams(config: TrainConfig, schedule: Schedule) -> TrainConfig:
    """Return the settings with `validate`, if the validation loss must choose the best of TELEPORTATION's teams.

    A problem has no test set, and the user defines ``--target-loss`` on the test set.

    Examples
    --------
    >>> from topokit import design
    >>> with_validation_for_teams(TrainConfig(), design("teleportation:active=1,2", 8)).validate
    True
    """
    has_teams = isinstance(schedule.rule, Teleport) and len(schedule.rule.teams) > 1
    if not has_teams or config.problem or config.target_loss is not None:
        return config
    return replace(config, validate=config.validate or kept_choices(config).defaults.get("validate", True))
