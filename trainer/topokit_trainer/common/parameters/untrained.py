"""The rule for a model's state that changes without being trained: its saved buffers, and its frozen parameters.

DistributedDataParallel copies the buffers of rank 0 before every step. The mixers and the runner do the same in every
round, because the mean of unrelated codes or singular vectors is useless. There are two exceptions, which need no
messages in rounds, and which the averaged model averages:

- The running statistics of normalization layers, because training does not read them.
- A moving average of the weights, because it stays as close to those of other replicas as the weights do.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from enum import Enum

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from topokit.errors import join_with_and
from topokit_trainer.common.logger import warn
from topokit_trainer.common.mixing.consensus import column_slices

NORM_STATISTIC_NAMES = ("running_mean", "running_var", "num_batches_tracked")
MAX_LISTED_TENSORS = 4  # the most tensors that a message names
# State that fits a replica also fits the mean, if their parameters differ by at most this fraction of the mean's norm.
MAX_FITTING_DISTANCE = 0.1


class Kind(Enum):
    """What happens to a tensor that changes without being trained."""

    STATISTIC = "each replica keeps its own, and the averaged model has their mean"
    MOVING_AVERAGE = "like a statistic, but it may also be a frozen layer that never changes"
    FOLLOWED = "all replicas take the values of one replica in every round, and so does the averaged model"

    def has_mean(self, tensor: Tensor) -> bool:
        """Return whether the averaged model has the mean of a tensor of this kind. Integers have no mean."""
        return self is not Kind.FOLLOWED and (tensor.is_floating_point() or tensor.is_complex())


def classify_untrained_tensors(model: nn.Module, trained: Collection[Tensor]) -> dict[Tensor, Kind]:
    """Return the kind of each buffer and parameter of `model` that is not among the `trained` parameters.

    A tensor counts as a moving average if it has the shape of a trained parameter, and either has the same place in a
    layer of the same class, or is named after that parameter's path.

    Examples
    --------
    >>> model = nn.ModuleDict({"net": nn.Linear(4, 4), "ema": nn.Linear(4, 4), "codes": nn.Embedding(4, 4)})
    >>> kinds = classify_untrained_tensors(model, set(model["net"].parameters()))
    >>> kinds[model["ema"].weight].name, kinds[model["codes"].weight].name
    ('MOVING_AVERAGE', 'FOLLOWED')
    """
    originals: set[object] = set()
    for path, module, name, tensor in _walk_tensors(model):
        if tensor in trained:
            originals.add(_counterpart_key(path, module, name, tensor))
            originals.update((flat, tensor.shape) for flat in _possible_buffer_names(path, name))
    kinds = {}
    for path, module, name, tensor in _walk_tensors(model):
        if tensor in trained:
            continue
        if name in NORM_STATISTIC_NAMES and hasattr(module, "track_running_stats"):
            kinds[tensor] = Kind.STATISTIC
        elif originals & {_counterpart_key(path, module, name, tensor), (_strip_separators(name), tensor.shape)}:
            kinds[tensor] = Kind.MOVING_AVERAGE
        else:
            kinds[tensor] = Kind.FOLLOWED
    return kinds


def _walk_tensors(model: nn.Module) -> Iterator[tuple[str, nn.Module, str, Tensor]]:
    for path, module in model.named_modules():
        for name, tensor in (*module.named_parameters(recurse=False), *module.named_buffers(recurse=False)):
            if not is_lazy(tensor):
                yield path, module, name, tensor


def _counterpart_key(path: str, module: nn.Module, name: str, tensor: Tensor) -> object:
    """Return what a parameter has in common with its counterpart in a copy of the network."""
    # A codebook is often a frozen embedding, next to a trained embedding of its codes that has the same shape.
    layer = ""
    if isinstance(module, nn.Embedding):
        layer = path.rpartition(".")[2]
    # FSDP and parametrizations create a subclass for each layer, with the same name for equal layers.
    return type(module).__name__.removeprefix("FSDP"), layer, name, tensor.shape


def _possible_buffer_names(path: str, name: str) -> list[str]:
    """Return the names that a buffer may have after a parameter's path. A buffer's name cannot have dots."""
    parts = path.split(".") if path else []
    return [_strip_separators("".join([*parts[first:], name])) for first in range(len(parts))]


def _strip_separators(name: str) -> str:
    return re.sub(r"[\W_]", "", name)


def is_far_from_mean(own: Sequence[Tensor], means: Sequence[Tensor]) -> bool:
    """Return whether a replica's stacks of parameters are too far from their `means` for its state to fit those.

    Examples
    --------
    >>> mean = torch.ones(1, 4)
    >>> is_far_from_mean([1.01 * mean], [mean]), is_far_from_mean([2 * mean], [mean])
    (False, True)
    """
    squared_distance = 0.0
    squared_norm = 0.0
    for stack, mean in zip(own, means, strict=True):
        for columns in column_slices(mean.shape[-1]):
            center = mean[..., columns].float()
            squared_distance += float(torch.dist(stack[..., columns].to(center), center)) ** 2
            squared_norm += float(center.norm()) ** 2
    return squared_distance > MAX_FITTING_DISTANCE**2 * squared_norm


def warn_state_may_not_fit_mean(names: Iterable[str], source: str) -> None:
    """Warn that the averaged model has followed tensors of the replica `source`, whose parameters are not the mean."""
    warn(
        f"the averaged model takes {join_with_and(names, MAX_LISTED_TENSORS)} from {source}, "
        f"because such state has no mean. It fits the parameters of {source}, which differ from the mean by more than "
        f"{MAX_FITTING_DISTANCE:.0%}, so it may not fit the mean. Compare the losses of the two models, or use rounds "
        "that compute the exact mean, as 'tree-packing' does"
    )
