"""Decentralized training with mixing schedules, on torch.distributed or with many nodes in one process.

**Your own model in** `train` **and** `sweep`

- Each node keeps the parameters in ``model._ddp_params_and_buffers_to_ignore``, such as ``"head.weight"``, to itself,
  as in FedPer. The averaged model has their mean. TELEPORTATION and ``--clock real`` refuse them.
- The arguments of your own loss may be tuples or dictionaries, but outputs with ``logits`` or a loss are reduced to
  their logits.
- Asynchronous algorithms and TELEPORTATION do not copy state that is not trained between nodes.
- Checkpoints omit a dataset's own generator, and a module's plain attributes unless its non-persistent buffers change.
  Runs that change these do not resume exactly.
- A BatchNorm layer stays in evaluation mode if your function returns it in that mode, and it is not trained.
- LBFGS, Muon, Adafactor, and models with BatchNorm, dropout or the layers of bitsandbytes run one node at a time, which
  is slower.
"""

from topokit.system.lazy import attach_exports

# Names are imported on first use, so the mixers do not load the runner, and the command line does not load PyTorch.
__getattr__, _, __all__ = attach_exports(__name__)


def __dir__() -> list[str]:
    return sorted(__all__)
