"""Outer steps: nodes run many local steps, then average their progress and apply it with an outer optimizer.

`methods` has the equations, `step` the settings, and `slow_weights` streams the model through an outer step.
`differences` uses the slow weights to compute the averaged model cheaply.
"""

from topokit_trainer.common.outer.slow_weights import OuterSteps
from topokit_trainer.common.outer.step import OuterStep

__all__ = ["OuterStep", "OuterSteps"]
