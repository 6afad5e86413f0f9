"""Report the tensors that an optimizer trains, and that no mixer averages."""

from __future__ import annotations

import gc
from collections.abc import Sequence

from torch import Tensor, nn

from topokit.errors import join_with_and
from topokit_trainer.common.messages import logger
from topokit_trainer.common.parameters.untrained import MAX_LISTED_TENSORS


def judge_unmixed(unmixed: Sequence[Tensor], mixed: Sequence[Tensor], *, shares_optimizer: bool) -> str:
    """Return the error for the `unmixed` tensors. If the script seems to leave them out on purpose, only log that."""
    described = [f"a tensor of shape {tuple(x.shape)}" for x in unmixed]
    problem = f"an optimizer trains {join_with_and(described, MAX_LISTED_TENSORS)}, which the mixer does not average"
    # Tensors with an optimizer of their own may belong to an unrelated model, such as a baseline or a probe.
    if not shares_optimizer or _are_in_one_module({*unmixed, *mixed}):
        logger.info(problem)
        return ""
    return (
        f"{problem}, so each rank would learn its own values. Leave no trained parameter outside the mixer's model: "
        "pass, for example, nn.ModuleList([model, loss]). List the parameters that should stay local in that "
        "module's _ddp_params_and_buffers_to_ignore"
    )


def _are_in_one_module(tensors: set[Tensor]) -> bool:
    """Return whether the mixer was given a part of a model, which is no mistake. A tensor does not know its module."""
    # isinstance would evaluate lazy proxies. A module without `training` has not been initialized.
    modules = (x for x in gc.get_objects() if issubclass(type(x), nn.Module) and "training" in vars(x))
    return any(tensors.issubset(p for _, p in nn.Module.named_parameters(x)) for x in modules)
