"""Recognize in the autograd graph those of PyTorch's losses that are not a mean over the samples.

A compiled or a hand-written loss shows nothing here. The attributes ``_saved_*`` are described in PyTorch's notes on
autograd mechanics.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any

from torch import Tensor

NODES = 200  # a loss is near the root, and a search of a large model's whole graph would be slow
MEAN = 1  # this and the next are the values of ATen's enum Reduction
SUM = 2
NLL_LOSSES = ("NllLossBackward0", "NllLoss2DBackward0")  # the name of a custom function's node has no number


def other_reductions(losses: Tensor | Sequence[Any]) -> Iterator[str]:
    """Describe the reductions in `losses` whose parts cannot be weighted by their numbers of samples.

    Examples
    --------
    >>> import torch
    >>> list(other_reductions(torch.nn.MSELoss(reduction="sum")(torch.ones(2, requires_grad=True), torch.ones(2))))
    ["a sum (reduction='sum')"]
    """
    tensors = losses if isinstance(losses, Sequence) else [losses]
    roots = [x.grad_fn for x in tensors if isinstance(x, Tensor) and x.grad_fn is not None]
    # Anywhere else, a sum may be divided by the number of samples afterwards.
    if any(getattr(node, "_saved_reduction", None) == SUM for node in roots):
        yield "a sum (reduction='sum')"
    if any(map(_divides_by_class_weights, islice(_breadth_first(roots), NODES))):
        yield "divided by the class weights of each machine's own samples"


def _divides_by_class_weights(node: Any) -> bool:
    if node.name() not in NLL_LOSSES or node._saved_reduction != MEAN:
        return False
    # Activation offloading may unpack a tensor only once. Older versions of PyTorch do not show its hook.
    if getattr(node._raw_saved_weight, "unpack_hook", None) is not None:
        return False
    weight = node._saved_weight
    return weight is not None and bool(weight.min() != weight.max())


def _breadth_first(roots: Sequence[Any]) -> Iterator[Any]:
    nodes = list(roots)
    for node in nodes:
        yield node
        nodes += [child for child, _ in node.next_functions if child is not None and child not in nodes]
