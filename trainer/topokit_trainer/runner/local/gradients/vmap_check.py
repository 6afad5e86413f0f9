"""Find out whether vmap computes a model's gradients as the loop does, and how many nodes fit into one pass."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from topokit_trainer.common.parameters.untrained import Kind
from topokit_trainer.common.precision import full_precision, tf32
from topokit_trainer.common.seeding import generator_states, has_drawn, keyed_seed, seeded_global_rngs
from topokit_trainer.runner.local.calls import Batch, clone_tensors, run_forward, stack_batches, tensors_in
from topokit_trainer.runner.local.gradients.comparison import (
    NodePass,
    agrees_with_loop,
    results_of_loop,
    results_of_row,
)
from topokit_trainer.runner.local.gradients.dropout import DropoutMode, DropoutStreams
from topokit_trainer.runner.local.gradients.engines import (
    MAX_VALUES_PER_PASS,
    LoopGradients,
    PassLimits,
    SelectedRows,
    VmapGradients,
    describe_vmap_error,
)
from topokit_trainer.runner.local.models.activations import ActivationSizes, is_out_of_memory
from topokit_trainer.runner.local.models.stacks import ModelTraits, NodeStacks

# The activations of one pass. The limit is lower on a CPU, where the system may end a process without an error.
MAX_CPU_ACTIVATION_BYTES = 1 << 27
MAX_GPU_ACTIVATION_BYTES = 1 << 31
# A node's weights and activations. Larger models gain nothing from vmap, and need the fused kernels of attention.
MAX_BYTES_FOR_BATCHED_DROPOUT = 1 << 28
MAX_TRIAL_ROWS = 16
BATCH_NORMS = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d)
DIFFERENT_GRADIENTS = "vmap computes different gradients than the plain model"


def measure_activations(loop: LoopGradients, batch: Batch) -> tuple[ActivationSizes, bool]:
    """Run one node's forward pass. Return the sizes of its tensors, and whether it has changed its batch."""
    original = batch[0][0], batch[1][0]
    inputs, targets = clone_tensors(original)
    model = loop.stacks.copier.independent_copy()
    device = loop.stacks.stacks[0].device
    sizes = ActivationSizes()
    with torch.no_grad(), seeded_global_rngs(0, device):
        sizes.record(lambda: loop.loss(run_forward(model, inputs, device, loop.autocast), targets))
    pairs = zip(tensors_in(original), tensors_in((inputs, targets)), strict=True)
    return sizes, not all(old.layout == torch.strided and old.equal(new) for old, new in pairs)


def pass_limits(stacks: NodeStacks, sizes: ActivationSizes, changes_batch: bool) -> PassLimits:
    """Return the limits of a pass, given the result of `measure_activations`."""
    device = stacks.stacks[0].device
    node_bytes = sizes.peak_bytes(with_gradients=True)
    node_bytes += 2 * sizes.fused_scores  # the math backend holds them before and after the softmax
    budget = MAX_CPU_ACTIVATION_BYTES if device.type == "cpu" else MAX_GPU_ACTIVATION_BYTES
    return PassLimits(max(1, budget // max(node_bytes, 1)), changes_batch)


def why_nodes_need_own_passes(stacks: NodeStacks, traits: ModelTraits, batch: Batch, closures: bool) -> str | None:
    """Return what rules out computing several nodes together, as far as that is known without a trial."""
    if closures:
        return "the optimizer evaluates the loss itself"
    for name in traits.changing_buffers:
        if stacks.kinds.get(name) is not Kind.STATISTIC:
            return f"the model's forward pass changes the buffer {name}"
    for name, layer in stacks.template.named_modules():
        if isinstance(layer, BATCH_NORMS) and layer.momentum is None and f"{name}.running_mean" in stacks.buffers:
            return f"vmap does not support BatchNorm with momentum=None, as in the layer {name}"
    if stacks.copier.has_gradient_hooks or any(p.is_complex() for p in stacks.template.parameters()):
        return "the model's parameters are complex, or have hooks"
    if isinstance(stacks.template, torch.jit.ScriptModule | nn.DataParallel):
        return "vmap does not support TorchScript or DataParallel"
    inputs, _ = stack_batches([(batch[0][0], batch[1][0])])
    if isinstance(inputs, list):
        return "the model's arguments and targets are not all tensors"
    return None


def why_draws_need_own_passes(loop: LoopGradients, batch: Batch, sizes: ActivationSizes) -> str | None:
    """Return why a model that draws random numbers cannot take all of them from `DropoutStreams`, or None."""
    stacks = loop.stacks
    if stacks.bytes_per_node + sizes.total + sizes.fused_scores > MAX_BYTES_FOR_BATCHED_DROPOUT:
        return "the model's forward pass draws random numbers, and the model is too large for batched dropout"
    model = stacks.copier.independent_copy()
    device = stacks.stacks[0].device

    def forward(masks: AbstractContextManager[Any]) -> None:
        inputs, targets = clone_tensors((batch[0][0], batch[1][0]))
        with masks:
            loop.loss(run_forward(model, inputs, device, loop.autocast), targets)

    def forward_with_streams() -> None:
        forward(DropoutMode(torch.zeros(1, dtype=torch.int64, device=device)))

    seed = keyed_seed(0, "trial of dropout")  # a model that sets a seed itself does not choose this one
    with seeded_global_rngs(seed, device), torch.no_grad(), torch.compiler.set_stance("force_eager"):
        states = generator_states(device)
        forward_with_streams()
        if has_drawn(states, forward_with_streams, device) or stacks.copier.generators.drawn:
            return "the model's forward pass draws random numbers outside of dropout layers and attention"
        watch = _RewindWatch(device)
        forward(watch)
    if watch.is_rewound:
        return "the model's forward pass sets the state of PyTorch's generator, which decides its dropout masks"
    return None


class _RewindWatch(DropoutMode):
    """Notices a model that resets PyTorch's generator to repeat its masks, as with ``fork_rng``. Streams cannot."""

    def __init__(self, device: torch.device) -> None:
        super().__init__(torch.zeros(1, dtype=torch.int64, device=device))
        self.is_rewound = False
        self._device = device
        self._own_generator = torch.Generator(device).manual_seed(torch.initial_seed())

    def _next_mask(self, shape: Sequence[int], dropped: int, scale: float, dtype: torch.dtype) -> Tensor:
        # Both generators have the same seed, so they stay in step unless the model sets the global one.
        found = torch.rand(2, device=self._device)
        expected = torch.rand(2, device=self._device, generator=self._own_generator)
        self.is_rewound |= not found.equal(expected)
        return super()._next_mask(shape, dropped, scale, dtype)


def why_vmap_fails(loop: LoopGradients, batch: Batch, limits: PassLimits, has_dropout: bool) -> str | None:
    """Compare vmap with the loop on the batches of all nodes. Return why it cannot be used, or None."""
    stacks = loop.stacks
    device = stacks.stacks[0].device
    values_per_node = sum(stack.shape[1] for stack in stacks.all_stacks)
    rows = max(2, min(len(batch[1]), limits.nodes, MAX_TRIAL_ROWS, MAX_VALUES_PER_PASS // values_per_node))
    # TF32 would hide differences of several percent. The comparisons during the run keep it, and allow for that.
    convolutions: AbstractContextManager[Any] = nullcontext()
    if device.type == "cuda":
        convolutions = tf32(torch.backends.cudnn, is_allowed=False)
    with full_precision(), convolutions, seeded_global_rngs(0, device):
        try:
            trial = _Trial(loop, rows, limits, has_dropout)
            parts = list(_parts_of(batch, rows))
            trial.run_vmap(parts[0])  # state that a model carries to its next call shows only then
            if not all(map(trial.engines_agree, parts)):
                return DIFFERENT_GRADIENTS
        except Exception as error:  # a model may reject vmap's tensors in any way; its own errors recur in the loop
            if is_out_of_memory(error):
                raise
            return describe_vmap_error(error)
    return None


def _parts_of(batch: Batch, rows: int) -> Iterator[Batch]:
    """Yield the nodes' batches in stacks of `rows`. Nodes are repeated to fill the last one."""
    count = len(batch[1])
    for first in range(0, count, rows):
        nodes = [(first + row) % count for row in range(rows)]
        part = stack_batches([(batch[0][node], batch[1][node]) for node in nodes])
        if isinstance(part[0], list):  # the shapes differ between the nodes
            part = stack_batches([(batch[0][first], batch[1][first])] * rows)
        yield part


class _Trial:
    """Both engines on copies of the model. Each row has other parameters, so that a mix-up between nodes shows."""

    def __init__(self, loop: LoopGradients, rows: int, limits: PassLimits, has_dropout: bool) -> None:
        copier = loop.stacks.copier.for_trial()
        self._stacks = NodeStacks(copier.template, rows, loop.stacks.groups, list(loop.stacks.buffers), copier=copier)
        device = self._stacks.stacks[0].device
        for stack in self._stacks.stacks:
            stack.detach().mul_(torch.linspace(1, 1.1, rows, dtype=stack.dtype, device=device).unsqueeze(1))
        streams = None
        if has_dropout:
            streams = DropoutStreams(0, lambda: range(rows), rows, device)
            streams.begin(range(rows), 0)
        self._loop = LoopGradients(self._stacks, loop.loss, None, loop.autocast, streams)
        self._vmap = VmapGradients(self._loop, limits)

    def run_vmap(self, part: Batch) -> None:
        """Compute the gradients with vmap, and leave the buffers as they were."""
        with self._stacks.restoring_buffers():
            self._vmap.compute_in_passes(SelectedRows.first(self._stacks.rows), *clone_tensors(part))

    def engines_agree(self, part: Batch) -> bool:
        """Return whether both engines give the same gradients and buffers, up to rounding."""
        stacks = self._stacks
        inputs, targets = part
        with stacks.restoring_buffers():
            losses = self._vmap.compute_in_passes(SelectedRows.first(stacks.rows), *clone_tensors(part))
            buffers = [rows.clone() for rows in stacks.buffers.values()]
        for row, loss in enumerate(losses):
            node_pass = NodePass(row, inputs[row], targets[row], step=0)
            if not self._row_agrees(node_pass, loss, buffers):
                return False
        return True

    def _row_agrees(self, node_pass: NodePass, loss: Tensor, buffers: list[Tensor]) -> bool:
        # The loop leaves vmap's gradients in the stacks, so they are copied only after it has freed its memory.
        expected = results_of_loop(self._loop, node_pass)
        found = results_of_row(self._stacks, node_pass.row, loss, buffers)
        return agrees_with_loop(found, expected, self._loop, node_pass)
