"""Stop a run whose optimizer overwrites the weights, and so erases the rounds of gossip."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn

from topokit_trainer.common.logger import warn
from topokit_trainer.common.parameters.rows import local_part, sample_parameter_values
from topokit_trainer.mixer.checks.switch import checks_are_on
from topokit_trainer.mixer.checks.training import Training, held_by

# An optimizer step has undone a gossip round if less than this fraction of the round's change remains after the step.
LEFT = 0.25
LEFT_OF_ONE_STEP = 0.1  # replaces LEFT if a round follows every step
LARGER = 3  # a round's change must be this many times an ordinary step, or a step could undo it by chance
FIRST_DISTANT_ROUND = 16  # models need about 1 / LEFT_OF_ONE_STEP steps to drift far enough apart
UNRELATED = 0.3  # a step is unrelated to the gradient if the correlation of their signs is below this
# A step has begun at the values from before the round if that correlation is above the first number when it is
# measured from those values, and below the second when it is measured from the round's result.
DOWNHILL = 0.98
PARTLY_DOWNHILL = 0.7
FEWEST_SIGNS = 32  # fewer signs can agree by chance
# The state from which MADGRAD and D-Adaptation's SGD and Adagrad compute the weights. With momentum, they erase
# a round over many steps, which samples cannot tell from the effect of different data. "x0" alone is no sign of
# them, because other optimizers keep the first weights too, for example for a proximal term.
OWN_WEIGHTS = ({"x0", "grad_sum_sq"}, {"x0", "alphak"}, {"z"})
UNDONE = (
    "an optimizer step has undone a round of gossip: the parameters are back at their values from before the round. If "
    "the optimizer keeps its own copies of the parameters, such as float32 master weights, pass the copies to the "
    "mixer as master_weights=... If it restores the weights, as SAM does, call mix() after the step, instead of "
    "start() and finish(). If it computes them from the sum of its gradients (dual averaging), use another optimizer"
)


class UndoneRounds:
    """Notices if an optimizer step restores the parameters to their values from before a gossip round.

    It samples a few values in rounds 1, 2, 4, 8 and so on, so its cost is negligible in a long run.

    Parameters
    ----------
    fail : callable
        Stops the run with a message. Steps on very different data can reverse a round too. So the check only warns,
        unless it has found a cause, such as master copies, or a step that the gradient does not explain.
    every_step : bool
        Whether a round follows every step. On very heterogeneous data, a normal step can then reverse a round's whole
        change. Half-precision parameters, the usual reason for master copies, are checked all the same. Other models
        need more evidence: a script that may overwrite the weights, and a step that the gradient does not explain.
        Under a nearly constant gradient, an overwritten round therefore goes unnoticed, except for `OWN_WEIGHTS`.
    """

    def __init__(
        self, parameters: Sequence[nn.Parameter], training: Training, fail: Callable[[str], None], *, every_step: bool
    ) -> None:
        parameters = parameters if checks_are_on() else []
        halves = [p for p in parameters if p.element_size() <= 2]
        self._parameters = halves if every_step and halves else list(parameters)
        self._needs_evidence = every_step and not halves
        self._training = training
        self._fail = fail
        self._has_changed_in_round = False  # between start() and finish()
        self._every_step = every_step
        self._rounds = 0
        self._at_start: Tensor | None = None
        self._before: Tensor | None = None
        self._after: Tensor | None = None
        self._gradient: Tensor | None = None
        # After a step that seems to have undone a round: the sampled values, and the size of the round's change.
        self._suspect: tuple[Tensor, float] | None = None

    def _watches_next_round(self) -> bool:
        number = self._rounds + 1
        is_early = self._needs_evidence and number < FIRST_DISTANT_ROUND
        return number.bit_count() == 1 and not is_early and bool(self._parameters)

    def after_start(self) -> None:
        """Call this when an overlapped round has begun."""
        if self._at_start is None and self._watches_next_round():
            self._at_start = sample_parameter_values(self._parameters)

    def before_round(self) -> None:
        """Call this before a round changes the parameters."""
        watched = self._watches_next_round()
        if watched:
            self._has_changed_in_round = self._has_changed_since_start()
            watched = self._may_overwrite() or not self._needs_evidence
        self._before = sample_parameter_values(self._parameters) if watched else None
        self._at_start = None

    def _may_overwrite(self) -> bool:
        """Return whether anything changes the weights besides PyTorch's own optimizers, which only add to them."""
        if any(not type(each).__module__.startswith("torch.optim.") for each in self._training.optimizers()):
            return True
        return self._has_changed_in_round

    def _has_changed_since_start(self) -> bool:
        return self._at_start is not None and not torch.equal(self._at_start, sample_parameter_values(self._parameters))

    def after_round(self) -> None:
        """Call this when a round has changed the parameters."""
        self._rounds += 1
        self._gradient = None
        if self._before is not None:
            self._after = sample_parameter_values(self._parameters)
            if self._needs_evidence:
                self._training.call_before_next_step(self._sample_gradient)

    def _sample_gradient(self) -> None:
        if self._parameters:
            self._gradient = sample_parameter_values([_dense_gradient(p) for p in self._parameters])

    def after_step(self) -> None:
        """Call this after every optimizer step, before `before_round`."""
        if self._suspect is not None:
            values, change = self._suspect
            self._suspect = None
            if change > LARGER * torch.dist(sample_parameter_values(self._parameters), values):
                self._report(UNDONE, is_certain=self._has_cause())
        if self._before is None or self._after is None:
            return
        values = sample_parameter_values(self._parameters)
        if values.shape != self._before.shape:  # the next round refuses the resized parameter
            return
        change = float(torch.dist(self._after, self._before))
        left = float(torch.dist(values, self._before))
        if change and (name := self._optimizer_with_own_weights()):
            self._report(
                f"{name} computes the weights from its own state, as in dual averaging, so its steps undo the rounds "
                "of gossip. Use an optimizer that adds to the weights, such as AdamW, or DDP with register_hook()",
                is_certain=True,
            )
        elif self._every_step:
            if change and self._has_overwritten(self._before, self._after, values, left / change):
                self._report(UNDONE, is_certain=self._needs_evidence or self._has_cause())
        elif left < LEFT * change:
            # Decide after the next step, which follows no round and so shows the size of an ordinary step.
            self._suspect = values, change
        self._after = None

    def _optimizer_with_own_weights(self) -> str | None:
        for optimizer in self._training.optimizers():
            states = (optimizer.state.get(x, ()) for x in held_by(optimizer))
            if any(names <= state.keys() for state in states if isinstance(state, dict) for names in OWN_WEIGHTS):
                return type(optimizer).__name__
        return None

    def _has_overwritten(self, before: Tensor, after: Tensor, new: Tensor, left: float) -> bool:
        """Judge a step from `after` to `new`, which has `left` a fraction of the round's change."""
        if not self._needs_evidence:
            return left < LEFT_OF_ONE_STEP
        if self._gradient is None or self._gradient.shape != new.shape:
            return False
        outwards = (new - after) * after > 0  # weight decay may explain any move towards zero
        from_after = abs(_downhill((new - after)[outwards], self._gradient[outwards]))
        if left < LEFT_OF_ONE_STEP and from_after < UNRELATED:
            return True
        is_suspect = left < LEFT and from_after < PARTLY_DOWNHILL
        has_signs = int(self._gradient.count_nonzero()) >= FEWEST_SIGNS
        return is_suspect and has_signs and _downhill(new - before, self._gradient) > DOWNHILL

    def _has_cause(self) -> bool:
        """Return whether the weights changed during a round, or an optimizer has master copies of them."""
        optimizers = self._training.optimizers()
        if self._has_changed_in_round or (self._training.unmixed and not optimizers):
            return True
        parameter = max(self._parameters, key=Tensor.numel)
        states = [optimizer.state.get(parameter) for optimizer in optimizers]
        kept = [x for state in states if isinstance(state, dict) for x in state.values() if isinstance(x, Tensor)]
        values = local_part(parameter)
        return any(torch.equal(local_part(x).to(values), values) for x in [*kept, *self._training.unmixed])

    def _report(self, message: str, *, is_certain: bool) -> None:
        self._parameters = []
        self._before = None
        if is_certain:
            self._fail(message)
        else:
            warn(message)


def _downhill(step: Tensor, gradient: Tensor) -> float:
    """Return 1 if all values have moved downhill, -1 if all have moved uphill, and NaN if none has moved."""
    moves = -step * gradient.sign()
    return float(moves.sum() / moves.abs().sum())


def _dense_gradient(parameter: nn.Parameter) -> Tensor:
    """Return the gradient. For one that is missing or sparse, return zeros that take no memory."""
    if parameter.grad is not None and parameter.grad.layout == torch.strided:
        return parameter.grad
    values = local_part(parameter)
    return values.new_zeros(()).expand_as(values)
