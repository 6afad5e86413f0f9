"""The default loss, and the detection of how a loss function pairs logits with targets."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from topokit_trainer.runner.local.calls import answer
from topokit_trainer.runner.local.stacks import LossFunction

Reading = Callable[[Tensor, Tensor], tuple[Tensor, Tensor]]


def cross_entropy(outputs: Any, targets: Tensor) -> Tensor:
    """Return the model's own loss if it returned one, and otherwise the mean cross entropy over all targets.

    Classes may be on the second axis, as in PyTorch, or on the last axis, as in language models. If both fit, the last
    axis is used for sequences, whose targets have shape (batch, length), and the second axis for images.
    """
    found = answer(outputs)
    return found[1] if isinstance(found, tuple) else _on_any_axis(found, targets, prefer_last=targets.ndim == 2)


def _on_any_axis(logits: Tensor, targets: Tensor, prefer_last: bool = False) -> Tensor:
    """Return PyTorch's cross entropy, also with classes on the last axis instead of the second."""
    if targets.ndim > 1:
        last, second = _fits(logits, targets)
        if last and (prefer_last or not second):
            logits, targets = logits.flatten(0, -2), targets.flatten()
    return functional.cross_entropy(logits, targets)


def _fits(logits: Tensor, targets: Tensor) -> tuple[bool, bool]:
    """Return whether the shapes allow the classes on the last axis of the logits, and on the second axis."""
    return logits.shape[:-1] == targets.shape, logits.shape[:1] + logits.shape[2:] == targets.shape


def logits_of(outputs: Any) -> Tensor:
    """Return the logits that a model has returned, without its loss."""
    found = answer(outputs)
    return found[0] if isinstance(found, tuple) else found


def loss_of_logits(loss: LossFunction) -> LossFunction:
    """Wrap a loss function so that it accepts any model output. A user-defined loss receives the logits."""
    if loss is cross_entropy:
        return loss
    own = _on_any_axis if loss is functional.cross_entropy else loss
    return lambda outputs, targets: own(logits_of(outputs), targets)


def _last(values: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    """Flatten logits with classes on the last axis, and drop the positions whose target is not a class."""
    values, targets = values.flatten(0, -2), targets.flatten()
    counted = (targets >= 0) & (targets < values.shape[1])  # other targets, such as -100, mark positions to ignore
    return (values, targets) if counted.all() else (values[counted], targets[counted])


def _second(values: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    """Flatten logits with classes on the second axis, and drop the positions whose target is not a class."""
    return _last(values.movedim(1, -1), targets)


def _next(values: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    """Flatten logits with classes on the last axis, where each position predicts the next position's target."""
    return _last(values[:, :-1], targets[:, 1:])


def find_reading(outputs: Any, targets: Tensor, loss: LossFunction) -> Reading | None:
    """Detect how a loss pairs logits with targets, and return a function that pairs them in the same way.

    The returned function flattens logits and targets into single predictions, and drops those whose target is not a
    class. The result is None if no layout fits.
    """
    outputs = answer(outputs)
    logits = logits_of(outputs)
    if targets.is_floating_point() or logits.ndim != targets.ndim + 1:
        return None
    with torch.enable_grad():
        if not (isinstance(outputs, tuple) and loss is cross_entropy):
            # With uniform logits, no gradient vanishes.
            logits = outputs = torch.zeros_like(logits, requires_grad=True)
        (slopes,) = torch.autograd.grad(loss(outputs, targets), logits, allow_unused=True)
    if slopes is None:
        return None
    last, second = _fits(logits, targets)
    for reading, fits in ((_last, last), (_second, second), (_next, last)):
        if fits:
            every, right = reading(slopes, targets)
            of_right = every.gather(1, right.unsqueeze(1))
            if (of_right <= 0).all() and (of_right < 0).any():
                return reading
    return None
