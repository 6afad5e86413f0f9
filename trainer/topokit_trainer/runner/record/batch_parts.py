"""Split a test batch into parts that fit into memory, and join the parts' outputs for the loss."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from math import ceil
from typing import Any, NamedTuple

import torch
from torch import Tensor

from topokit_trainer.runner.local.calls import map_leaves, tensors_in


def split_evenly(indices: range, limit: int) -> list[range]:
    """Split a range into the fewest parts of at most `limit` indices.

    Examples
    --------
    >>> split_evenly(range(10, 17), 3)
    [range(10, 12), range(12, 14), range(14, 17)]
    """
    count = ceil(len(indices) / limit)
    edges = [len(indices) * k // count for k in range(count + 1)]
    return [indices[first:end] for first, end in pairwise(edges)]


class SampleShape(NamedTuple):
    """What one sample contributes to a tensor. It has several rows if a model flattens its sequences."""

    rows: int
    row_shape: torch.Size


def shapes_per_sample(value: Any, samples: int) -> list[SampleShape] | None:
    """Return one sample's share of each tensor in a nested value, or None if something has no rows to share.

    Values can be joined if this is the same for different numbers of samples.

    Examples
    --------
    >>> shapes_per_sample({"logits": torch.ones(6, 5)}, 2)
    [SampleShape(rows=3, row_shape=torch.Size([5]))]
    """
    leaves: list[Any] = []
    map_leaves(leaves.append, value)
    shapes = []
    for leaf in leaves:
        if leaf is None:
            continue
        if not isinstance(leaf, Tensor) or leaf.ndim == 0 or len(leaf) % samples:
            return None
        shapes.append(SampleShape(len(leaf) // samples, leaf.shape[1:]))
    return shapes


def join_parts(parts: Sequence[Any]) -> Any:
    """Concatenate the tensors of nested values that have the same `shapes_per_sample`.

    Examples
    --------
    >>> join_parts([(torch.ones(1), None), (torch.zeros(2), None)])
    (tensor([1., 0., 0.]), None)
    """
    pieces = zip(*map(tensors_in, parts), strict=True)
    return map_leaves(lambda leaf: None if leaf is None else torch.cat(next(pieces)), parts[0])
