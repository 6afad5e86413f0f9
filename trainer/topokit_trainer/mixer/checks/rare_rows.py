"""Warn of a sparse embedding whose rows learn more slowly than with DistributedDataParallel.

With DDP, an adaptive optimizer moves a row by a full step if any rank has used it. A mean of the ranks' models divides
that step by their number. SGD is not affected, because DDP divides its step too. A larger learning rate, or a mean
over only the ranks that have used a row, restores the length of the steps, but hardly lowers the loss.
"""

from __future__ import annotations

from collections.abc import Iterable

from torch import Tensor
from torch.optim import SGD, Optimizer

from topokit_trainer.common.messages import warn

RARE = 0.25  # the fraction of a table's rows in one step


def report_rare_rows(optimizer: Optimizer, parameters: Iterable[Tensor]) -> bool:
    """Warn if the optimizer's next step uses few rows of one of its `parameters`, and return whether it does."""
    if isinstance(optimizer, SGD):
        return False
    for table in parameters:
        if table.grad is None or not table.grad.is_sparse:
            continue
        used = len(table.grad.coalesce().values())
        if used < RARE * len(table):
            warn(
                f"a step of {type(optimizer).__name__} uses only {used:,} of the {len(table):,} rows of a sparse "
                "embedding. Rounds average each row with ranks that have not used it, so rare rows learn more slowly "
                "than with DDP. Create the embedding with sparse=False and train it with Adam, which sends no more "
                "bytes, or use DDP with register_hook()"
            )
            return True
    return False
