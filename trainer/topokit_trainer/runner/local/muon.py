"""PyTorch's Muon for the matrices of a model and AdamW for the rest, as one optimizer (MuLoCo, arXiv:2505.23725)."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from topokit.errors import InputError
from topokit_trainer.common.parameters.layout import embeddings_of


class MuonWithAdamW(Optimizer):
    """Muon and AdamW, with one parameter group each. Muon's steps are scaled so that both share a learning rate."""

    def __init__(self, model: nn.Module, lr: float, weight_decay: float, betas: tuple[float, float]) -> None:
        if not hasattr(torch.optim, "Muon"):
            raise InputError(f"--optimizer muon needs PyTorch 2.9 or newer, and this is {torch.__version__}")
        embeddings = embeddings_of(model)
        trained = [p for p in model.parameters() if p.requires_grad]
        matrices = [p for p in trained if p.ndim == 2 and p not in embeddings]
        self._parts: list[Optimizer] = []
        if matrices:
            self._parts.append(torch.optim.Muon(matrices, lr, weight_decay, adjust_lr_fn="match_rms_adamw"))
        others = [p for p in trained if p.ndim != 2 or p in embeddings]
        if others:
            self._parts.append(torch.optim.AdamW(others, lr, betas, weight_decay=weight_decay))
        super().__init__([part.param_groups[0] for part in self._parts], {})

    def step(self, closure: Any = None) -> Any:
        """Step both optimizers."""
        loss = None if closure is None else closure()
        for part, group in zip(self._parts, self.param_groups, strict=True):
            # `load_state_dict` replaces the groups and the state, so share them again at every step.
            part.param_groups = [group]
            part.state = self.state
            part.step()
        return loss
