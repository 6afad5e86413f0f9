"""Lower the default batch size to the samples that a node has of the built-in digits."""

from __future__ import annotations

from dataclasses import replace
from functools import cache

from topokit.schedule import Schedule
from topokit_trainer.runner.config import TrainConfig
from topokit_trainer.runner.local.data import digits, split_validation
from topokit_trainer.runner.local.own_split import largest_share_size
from topokit_trainer.runner.local.samples import Samples
from topokit_trainer.runner.option_values import PARTITIONS

_cached_digits = cache(digits)  # a sweep asks several times for each run


def with_default_batch(config: TrainConfig, schedule: Schedule, data: object = None) -> tuple[TrainConfig, list[str]]:
    """Return the settings with the batch size that the run uses, and notes. Only the default size changes.

    `data` is the script's own, if it has passed any. The size is the same for all seeds.

    Examples
    --------
    >>> from topokit import design
    >>> with_default_batch(TrainConfig(), design("ring", 48))[0].batch_size
    29
    """
    is_digits = config.data == "digits" and data is None and not config.problem
    if not (is_digits and config.has_default_batch):
        return config, []
    if config.partition in PARTITIONS:
        dataset = _cached_digits()
        if config.validate:
            dataset = split_validation(dataset)
        share = len(Samples.of(dataset.train)) // schedule.nodes
    else:
        share = largest_share_size(_cached_digits(), schedule, config)
    if not 0 < share < config.batch_size:
        return config, []
    note = f"the default --batch-size is {share}, because no node has more samples of the built-in digits"
    return replace(config, batch_size=share), [note]
