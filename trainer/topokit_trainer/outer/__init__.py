"""Outer steps: nodes run many local steps, then average their progress and apply it with an outer optimizer.

`methods` has the equations, `step` the settings, and `steps` streams the model through an outer step block by block.
"""

from topokit_trainer.outer.step import OuterStep
from topokit_trainer.outer.steps import OuterSteps

__all__ = ["OuterStep", "OuterSteps"]
