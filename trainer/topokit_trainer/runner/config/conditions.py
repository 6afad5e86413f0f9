"""The conditions under which settings have an effect. The fields in `groups` name them in ``only_with``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from topokit_trainer.runner.config.problem_specs import LINEAR_PROBLEMS
from topokit_trainer.runner.config.settings import Condition


def _has_samples(settings: Mapping[str, Any]) -> bool:
    problem = settings["problem"]
    return problem is None or (isinstance(problem, str) and problem.partition(":")[0] in LINEAR_PROBLEMS)


def no_problem(reason: str) -> Condition:
    """Return the condition of a setting that only applies to a model. `reason` says why a problem does not use it."""
    return Condition(lambda settings: settings["problem"] is None, f"does not apply to this --problem: {reason}")


MODEL = no_problem("it replaces the data and the model")
HELD_OUT_DATA = no_problem("it has no held-out data")
AUTOGRAD = no_problem("its gradients come from a formula")
SAMPLES = Condition(_has_samples, "does not apply to this --problem: only least-squares and logistic use it")
DIRICHLET = Condition(
    lambda settings: settings["partition"] == "dirichlet",
    "only applies to --partition dirichlet; other partitions would ignore it, and the default is iid",
    excused_by="partition",
)
SGD = Condition(
    lambda settings: settings["optimizer"] == "sgd",
    "only applies to sgd; {optimizer} would ignore it, so pass --momentum 0",
)
ADAM = Condition(
    lambda settings: settings["optimizer"] != "sgd", "only applies to adam, adamw and muon; sgd would ignore it"
)
MOMENTUM = Condition(lambda settings: bool(settings["momentum"]), "needs momentum: also pass --momentum")
