"""Training plans for a cluster, ranked by the predicted time to a target loss."""

from topokit.planner.one_plan import Plan
from topokit.planner.planning import plan
from topokit.planner.plans import Plans
from topokit.planner.sites import split_batch_seconds

__all__ = ["Plan", "Plans", "plan", "split_batch_seconds"]
