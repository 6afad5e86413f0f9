"""Accuracy and perplexity, over exactly the targets that the loss counts.

The loss's gradient shows which those are: it is zero for the logits of a target that is left out, whether by
`ignore_index`, a weight or a mask. It is taken at almost equal logits, where it vanishes for no other reason.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import cached_property
from math import nan
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from topokit_trainer.common.seeding import seeded
from topokit_trainer.runner.local.calls import Batch, autocasting, call, cloned
from topokit_trainer.runner.local.copies import ModelCopier
from topokit_trainer.runner.local.losses import Loss, axes_of_classes, cross_entropy, logits_of

IGNORED = -100  # by PyTorch's losses

# Flattens logits and targets into single predictions, of the shapes (predictions, classes) and (predictions,).
Reading = Callable[[Tensor, Tensor], tuple[Tensor, Tensor]]


class Scorer:
    """Scores the logits of batches, after it has inspected one."""

    def __init__(self, loss: Loss, copier: ModelCopier, device: torch.device, autocast: bool) -> None:
        self.loss = loss
        self.copier = copier
        self.device = device
        self.autocast = autocast
        self.reading: Reading | None = None  # None if the targets are not classes
        self.has_tokens = False

    def inspect(self, batch: Batch, logits: Any) -> None:
        """Detect how the loss pairs logits with targets."""
        classes = self.loss.prepared(batch[1])
        if not isinstance(logits, Tensor) or not isinstance(classes, Tensor):
            return
        if self.loss.threshold is not None:
            self.reading = _binary
        elif classes.is_floating_point() or logits.ndim != classes.ndim + 1 or logits.numel() == classes.numel():
            return
        elif classes.shape == logits.shape[:1] == batch[1].shape[:1]:
            self.reading = _last
        elif (slopes := self._slopes(batch, logits)) is not None:
            self.reading = _find_reading(slopes, classes.long())
            self.has_tokens = self.reading is not None and batch[1].ndim == 2

    def counted(self, batch: Batch, logits: Tensor) -> tuple[Tensor | None, int]:
        """Return which predictions of a batch the loss counts for any model (None if unknown), and how many."""
        assert self.reading is not None
        targets = self.loss.prepared(batch[1])
        rows, classes = self.reading(logits, targets)
        if self.reading is _binary and not ((classes == 0) | (classes == 1)).all():
            return None, len(classes)
        is_class = _is_class(classes.long(), max(2, rows.shape[1]))
        counted = None if self.loss.of_logits is cross_entropy else self._has_slope(batch, logits)
        if counted is None or (counted.equal(is_class) and counted.any()):
            return is_class, int(is_class.sum())
        # A loss may also pick targets by their logits, such as the hardest ones. Then each model has other targets.
        varied = self._has_slope(batch, logits, vary=True)
        if varied is not None and counted.equal(varied) and is_class[counted].all():
            return counted, int(counted.sum())
        return None, int((classes.long() != IGNORED).sum())

    def scores(self, logits: Tensor, targets: Tensor, counted: Tensor) -> tuple[float, float]:
        """Return the accuracy, and for tokens the cross entropy, of the `counted` predictions."""
        assert self.reading is not None
        logits, targets = self.reading(logits, self.loss.prepared(targets))
        if not counted.all():
            logits, targets = logits[counted], targets[counted]
        predicted = logits.argmax(1) if self.loss.threshold is None else logits.flatten() > self.loss.threshold
        wide = torch.promote_types(logits.dtype, torch.float32)
        entropy = float(functional.cross_entropy(logits.to(wide), targets.long())) if self.has_tokens else nan
        return float((predicted == targets).double().mean()), entropy

    def _has_slope(self, batch: Batch, like: Tensor, vary: bool = False) -> Tensor | None:
        slopes = None
        with suppress(RuntimeError, ValueError):  # a loss of embeddings may fail if they are all equal
            slopes = self._slopes(batch, like, vary)
        if slopes is None or self.reading is None:
            return None
        rows, classes = self.reading(slopes, self.loss.prepared(batch[1]))
        return (rows.abs().amax(1) > 0) & (classes.long() != IGNORED)  # false for NaN, the mean over no targets

    def _slopes(self, batch: Batch, like: Tensor, vary: bool = False) -> Tensor | None:
        """Return the loss's gradient at almost equal logits, or None if the loss is not computed from the logits."""
        inputs, targets = cloned(batch)
        with torch.enable_grad(), seeded(0, self.device):
            if self.loss.of_logits is None:
                for parameter in self._undecided.parameters() if vary else ():
                    if parameter.requires_grad:  # the others are shared with the nodes
                        parameter.detach().neg_()
                with autocasting(self.device, self.autocast):
                    outputs = call(self._undecided, inputs)
                logits = logits_of(outputs)
            else:
                # These are valid as probabilities too.
                logits = torch.empty_like(like).uniform_(0.49, 0.51) if vary else torch.full_like(like, 0.5)
                outputs = logits.requires_grad_().clone()  # a loss may change them in place
            value = self.loss(outputs, targets)
        if not (logits.requires_grad and value.requires_grad):
            return None
        slopes: Tensor | None = torch.autograd.grad(value, logits, allow_unused=True)[0]
        return slopes

    @cached_property
    def _undecided(self) -> nn.Module:
        """A model with tiny weights. A model that computes its own loss cannot be given logits."""
        trained = {name: x for name, x in self.copier.template.named_parameters() if x.requires_grad}
        return self.copier.sharing({name: x.detach() / 1000 for name, x in trained.items()}).eval()


def _is_class(targets: Tensor, classes: int) -> Tensor:
    return (targets >= 0) & (targets < classes)  # other targets, such as -100, mark positions to ignore


def _binary(values: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    """Each output answers one question of yes or no."""
    return values.reshape(-1, 1), targets.flatten()


def _last(values: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    """Flatten logits with classes on the last axis."""
    return values.flatten(0, -2), targets.flatten()


def _second(values: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    """Flatten logits with classes on the second axis."""
    return _last(values.movedim(1, -1), targets)


def _next(values: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    """Flatten logits with classes on the last axis, where each position predicts the next position's target."""
    return _last(values[:, :-1], targets[:, 1:])


def _find_reading(slopes: Tensor, classes: Tensor) -> Reading | None:
    """Return the reading in which the loss falls with the logits of the right classes, if there is one."""
    last, second = axes_of_classes(slopes, classes)
    for reading, fits in ((_last, last), (_second, second), (_next, last and classes.ndim > 1)):
        if fits:
            every, right = reading(slopes, classes)
            is_class = _is_class(right, every.shape[1])
            of_right = every[is_class].gather(1, right[is_class].unsqueeze(1))
            if (of_right <= 0).all() and (of_right < 0).any():
                return reading
    return None
