"""The tensors that a model lists in ``_ddp_params_and_buffers_to_ignore``. Each node keeps its own, as in the mixer."""

from __future__ import annotations

from collections.abc import Callable, Collection
from itertools import chain

from torch import nn

from topokit.errors import InputError, listed
from topokit_trainer.common.parameters.untrained import NAMED
from topokit_trainer.common.torch_private import IGNORED_NAMES, is_ignored_by_ddp, tensors_ignored_by_ddp
from topokit_trainer.runner.config import ASYNCHRONOUS, TrainConfig
from topokit_trainer.runner.local.stacks import NodeStacks
from topokit_trainer.runner.record.telemetry import read_lines

STORED_AVERAGED = f"the stored run averages the layers in {IGNORED_NAMES}; to keep them local, pass --overwrite"


def keeping_local(
    stacks_without: Callable[[Collection[str]], NodeStacks], model: nn.Module, config: TrainConfig, ranks: int
) -> tuple[NodeStacks, list[str]]:
    """Return the nodes' stacks, and notes. ``stacks_without(names)`` builds stacks that do not share those tensors."""
    ignored = tensors_ignored_by_ddp(model)
    named = chain(model.named_parameters(), model.named_buffers())
    names = [name for name, x in named if x in ignored or is_ignored_by_ddp(x)]
    stacks = stacks_without(names)
    if stacks.slots == stacks.all_slots and stacks.buffers.keys().isdisjoint(names):
        return stacks, []  # whatever is listed never changes
    # Released versions averaged these layers, which shows in the size of a message. Such a run goes on as it began.
    file = None if config.out is None or config.overwrite else config.out / "metrics.jsonl"
    stored = read_lines(file) if file and file.exists() else []
    if stored and stored[0].get("model_bytes") != stacks.bytes_per_node:
        return stacks_without(()), [STORED_AVERAGED]
    if obstacle := _obstacle(stacks, config, ranks):
        raise InputError(f"the model lists {listed(names, NAMED)} in {IGNORED_NAMES}, but {obstacle}")
    return stacks, [f"each node keeps its own {listed(names, NAMED)}; the averaged model uses their mean"]


def _obstacle(stacks: NodeStacks, config: TrainConfig, ranks: int) -> str:
    if not stacks.stacks:
        return "that leaves no trained parameter to average; list fewer"
    if config.algorithm == "teleportation":
        return "TELEPORTATION moves whole models between nodes; use --algorithm dsgd"
    if stacks.slots == stacks.all_slots:  # only buffers are listed
        return ""
    if config.algorithm == "allreduce" and config.clip:
        return "their gradients would make each node clip differently; omit --clip, or use --algorithm local-sgd"
    if config.algorithm in ASYNCHRONOUS and (config.clock == "real" or (config.clock == "auto" and ranks > 1)):
        return "a run on a real clock saves only the layers that it averages; pass --clock simulated"
    return ""
