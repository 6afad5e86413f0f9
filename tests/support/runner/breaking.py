"""Runs that break off, as if all ranks were killed."""

from contextlib import suppress

from topokit_trainer import Trainer
from topokit_trainer.runner.nodes import Nodes


class KilledError(Exception):
    """Stands for a kill."""


def break_off(trainer: Trainer, before: int) -> None:
    """Run up to the step of a number, which is not taken."""
    step, reached = trainer.algorithm.step, False

    def breaking(nodes: Nodes, number: int) -> None:
        nonlocal reached
        if number == before:
            reached = True
            raise KilledError
        step(nodes, number)

    trainer.algorithm.step = breaking  # type: ignore[method-assign]
    with suppress(KilledError):
        trainer.run()
    assert reached, f"the run was over before step {before}"


def without_time(rows, *others):
    """Give evaluations without their seconds, and without other figures that differ between two runs."""
    return [{name: value for name, value in row.items() if name not in ("seconds", *others)} for row in rows]
