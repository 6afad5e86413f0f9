"""The rule by which ``topokit train`` and the mixers refuse steps that make training diverge."""

from __future__ import annotations

from topokit.convergence.stability import (
    advice_on_amplification,
    overlap_scaling,
    quasi_global_instability_warning,
    step_amplifies_error,
)
from topokit.errors import count
from topokit.kinds import Kind

# Up to this factor, a small classifier still trains, although worse. Single Chebyshev rounds have 3 or more.
MAX_AMPLIFICATION = 2.0


def why_steps_diverge(
    rule: Kind,
    name: str,
    rounds_per_step: int = 1,
    *,
    scales_weights: bool = False,
    mixed_momentum: bool = False,
    quasi_global_momentum: float = 0.0,
    nesterov: bool = False,
    overlapped: bool = False,
) -> str:
    """Say why training on a schedule must be refused, and what to do instead. Return an empty string if it may start.

    Training is refused if the rounds between two gradient steps can more than double the differences between the
    nodes, or if quasi-global momentum lets them grow without bound on a nearly flat loss. Only rounds in which every
    message arrives are judged, because failures may be too rare to matter.

    Parameters
    ----------
    rule : Kind
        The rounds, which the caller applies to the models.
    name : str
        The schedule's name.
    rounds_per_step : int
        The number of rounds between two gradient steps.
    scales_weights, mixed_momentum : bool
        Whether overlapped rounds use the weights of `overlap_scaling`, and whether the momentum is mixed too.
    quasi_global_momentum : float
        The coefficient of that momentum, or 0 without it.
    nesterov, overlapped : bool
        Whether that momentum is Nesterov's, and whether the rounds overlap with the step.

    Examples
    --------
    >>> from topokit import design
    >>> chebyshev = design("chebyshev:graph=ring,rounds=4", 16).rule
    >>> [bool(why_steps_diverge(chebyshev, "it", rounds)) for rounds in (1, 4)]
    [True, False]
    >>> why_steps_diverge(design("directed-ring", 16).rule, "it", quasi_global_momentum=0.9)  # doctest: +ELLIPSIS
    'quasi-global momentum can diverge on the schedule it, at any learning rate; ...'
    """
    scale = 1.0
    if overlapped and scales_weights:
        scale = overlap_scaling(rule, mixed_momentum=mixed_momentum).scale
    reliable = rule.without_failures
    if scale == 1 and step_amplifies_error(reliable, rounds_per_step, factor=MAX_AMPLIFICATION):
        return (
            f"a step with {count(rounds_per_step, 'round')} of {name} can more than double the differences between "
            f"the nodes, so training would diverge; {advice_on_amplification(reliable)}"
        )
    if not quasi_global_momentum:
        return ""
    return quasi_global_instability_warning(
        reliable, name, quasi_global_momentum, scale, rounds_per_step, nesterov=nesterov, overlapped=overlapped
    )
