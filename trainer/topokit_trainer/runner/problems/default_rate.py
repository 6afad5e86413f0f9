"""Lower the default learning rate to one at which a built-in problem converges."""

from __future__ import annotations

from dataclasses import replace
from math import floor, log10

from topokit.schedule import Schedule
from topokit_trainer.runner.config import TrainConfig
from topokit_trainer.runner.problem_specs import PROBLEM_SETTINGS, parse_problem
from topokit_trainer.runner.problems.linear import Linear
from topokit_trainer.runner.problems.loading import load_problem, problem_cache_key
from topokit_trainer.runner.problems.quadratic import Quadratic
from topokit_trainer.runner.settings import DEFAULT_LR

# Gradient descent is stable up to 2 / L. Gossip that mixes before its step, or that tracks gradients, needs less.
MAX_LR_TIMES_CURVATURE = 0.5
UNSCALED_FEATURES_CURVATURE = 1e4  # features of order 1 do not reach this curvature
_CURVATURE_CACHE: dict[object, float] = {}  # a sweep asks several times for each run


def with_default_lr(config: TrainConfig, schedule: Schedule, optimizer: object = None) -> tuple[TrainConfig, list[str]]:
    """Return the settings with the rate that the run uses, and notes. A rate that was passed never changes.

    `optimizer` is the script's own, if it has passed one. That has its own rate.

    Examples
    --------
    >>> from topokit import design
    >>> with_default_lr(TrainConfig(problem="quadratic:smoothness=20"), design("ring", 4))[0].lr
    0.02
    """
    is_built_in = config.problem and parse_problem(config.problem)[0] in PROBLEM_SETTINGS
    # The steps of Adam do not grow with the curvature.
    if config.lr is not DEFAULT_LR or not is_built_in or config.optimizer != "sgd" or optimizer:
        return config, []
    curvature = _problem_curvature(config, schedule)
    if DEFAULT_LR * curvature <= MAX_LR_TIMES_CURVATURE:
        return config, []
    rate = _round_down_to_1_2_5(MAX_LR_TIMES_CURVATURE / curvature)
    note = f"the default --lr is {rate:g}, because the problem's curvature reaches {curvature:.3g}"
    if config.data_path is not None and curvature > UNSCALED_FEATURES_CURVATURE:
        note += "; at this rate, the weights of small features hardly move, so scale all features to [-1, 1]"
    return replace(config, lr=rate), [note]


def _problem_curvature(config: TrainConfig, schedule: Schedule) -> float:
    """Return the curvature for seed 0, so that all seeds share one rate, and thus one row of a table."""
    config = replace(config, seed=0)
    key = problem_cache_key(config, schedule)
    if key not in _CURVATURE_CACHE:
        problem, _ = load_problem(config, schedule)
        assert isinstance(problem, Linear | Quadratic)
        _CURVATURE_CACHE[key] = problem.curvature()
    return _CURVATURE_CACHE[key]


def _round_down_to_1_2_5(rate: float) -> float:
    """Round to 1, 2 or 5 times a power of ten, so that a run resumes on a processor that rounds differently."""
    rate *= 1 + 1e-9
    exponent = floor(log10(rate))
    candidates = [float(f"{digit}e{exponent}") for digit in (1, 2, 5)]
    return max(candidate for candidate in candidates if candidate <= rate)
