"""Compute the gradients of all nodes on this rank, in a loop over modules or all at once with vmap.

vmap turns n small matrix products into one batched product, which saves overhead. But a vmapped convolution becomes a
grouped convolution, which can be slower than the loop on a CPU. So both are timed on a real batch, and the faster one
is used for the whole run.

vmap holds the activations of all nodes of a pass at once. Passes are therefore limited by an estimate of these, and are
halved whenever memory runs out, down to the loop.
"""

from __future__ import annotations

import textwrap
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from math import ceil
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor, nn
from torch.func import vmap
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.functional import linear, scaled_dot_product_attention
from torch.overrides import TorchFunctionMode

from topokit.errors import InputError
from topokit_trainer.common.logger import logger
from topokit_trainer.common.precision import full_precision, tf32
from topokit_trainer.common.seeding import seeded_global_rngs
from topokit_trainer.common.timing import synchronized_time
from topokit_trainer.common.torch_private import (
    compile_error_class,
    has_global_module_hooks,
    parameter_setter,
    without_vmap_fallback_warnings,
)
from topokit_trainer.runner.local.activations import ActivationSizes, is_out_of_memory
from topokit_trainer.runner.local.calls import ModelArguments, clone_tensors, run_forward, stack_batches, tensors_in
from topokit_trainer.runner.local.dense import batched_mlp_forward, is_plain_mlp
from topokit_trainer.runner.local.image_layers import faster_vmap_rule
from topokit_trainer.runner.local.stacks import LossFunction, ModelTraits, NodeStacks

# Autograd returns a second copy of the gradients. Above this many values, vmap therefore takes the nodes in parts.
MAX_VALUES_PER_PASS = 1 << 23
MAX_PASSES = 8
# The activations of one pass. The limit is lower on a CPU, where the system may end a process without an error.
MAX_CPU_ACTIVATION_BYTES = 1 << 27
MAX_GPU_ACTIVATION_BYTES = 1 << 31
CLEAR_LEAD_FACTOR = 3.0  # an engine that is this much faster needs no further timing, which short runs would feel
OUT_OF_MEMORY_REASON = "one node at a time, because vmap ran out of memory"
BITSANDBYTES_REASON = "one node at a time, because bitsandbytes does not support vmap"


class PassLimits(NamedTuple):
    """How many nodes' activations fit into a pass of vmap, and whether a pass changes its batch in place."""

    nodes: int
    changes_batch: bool


class LoopGradients:
    """Compute gradients node by node. Each node is a module whose parameters are views of the stacks."""

    name = "loop"
    wrapper: nn.Module | None = None  # a DDP wrapper to call instead of the module; needs one node per rank

    def __init__(
        self,
        stacks: NodeStacks,
        loss: LossFunction,
        random_key: Callable[[int, int], int] | None = None,
        autocast: bool = False,
    ) -> None:
        self.stacks = stacks
        self.loss = loss
        self.autocast = autocast
        self.random_key = random_key  # maps (row, step) to the forward pass's seed, for models that draw random numbers

    def __call__(self, inputs: Any, targets: Tensor, step: int) -> Tensor:
        """Return the losses, and store the gradients in the stacks."""
        return torch.stack([self.compute(row, inputs[row], targets[row], step) for row in range(self.stacks.rows)])

    def some(self, rows: Sequence[int], inputs: Any, targets: Tensor, numbers: Sequence[int]) -> Tensor:
        """Return the losses of the selected rows, and store their gradients in the stacks."""
        batches = zip(rows, inputs, targets, numbers, strict=True)
        return torch.stack([self.compute(*batch) for batch in batches])

    def compute(self, row: int, x: Any, y: Tensor, step: int) -> Tensor:
        """Return the loss of one row, and store its gradient in the stacks."""
        module = self.wrapper or self.stacks.modules[row]
        for gradient in self.stacks.all_gradients:
            gradient[row].zero_()  # the module's gradients are views of these, and backward accumulates
        self.stacks.is_used[row] = False
        device = self.stacks.stacks[0].device
        seeding: AbstractContextManager[Any] = nullcontext()
        if self.random_key is not None:
            seeding = seeded_global_rngs(self.random_key(row, step), device)
        own_seeding = self.stacks.copier.generators.seeded_for_step(self.stacks.modules[row], row, step)
        with torch.enable_grad(), seeding, own_seeding:
            loss = self.loss(run_forward(module, x, device, self.autocast), y)
            loss.backward()
        self.stacks.gather_replaced(row)
        return loss.detach()


class FastVmapLayersMode(TorchFunctionMode):
    """Computes a linear layer as (W xᵀ)ᵀ, so that the gradient of W comes out in the layout of W.

    Under vmap, PyTorch's own form returns that gradient transposed, and copying it into the gradient stack takes a
    third of a step of 64 small models. On a CPU, attention uses the math backend, because vmap would run the fused
    kernel node by node. With `image_rules`, the layers of convolutional networks use the rules of `image_layers`.
    """

    def __init__(self, image_rules: bool) -> None:
        super().__init__()
        self.image_rules = image_rules

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if func is linear and not kwargs and args[0].ndim == 2:
            inputs, weight, *bias = args
            outputs = (weight @ inputs.mT).mT
            if bias and bias[0] is not None:
                return outputs + bias[0]
            return outputs
        if func is scaled_dot_product_attention and args[0].device.type == "cpu":
            with sdpa_kernel(SDPBackend.MATH):
                return func(*args, **(kwargs or {}))
        if self.image_rules:
            func = faster_vmap_rule(func, args)
        return func(*args, **(kwargs or {}))


class VmapGradients:
    """Compute the gradients of many nodes at once: a vmapped forward pass, and a backward pass of the summed losses."""

    name = "vmap"

    def __init__(
        self, stacks: NodeStacks, loss: LossFunction, autocast: bool = False, limits: PassLimits | None = None
    ) -> None:
        self.stacks = stacks
        self._limits = limits or PassLimits(stacks.rows, changes_batch=False)
        self._fitting_nodes: int | None = None  # set once a pass has run out of memory
        self._loop = LoopGradients(stacks, loss, autocast=autocast)  # for batches that cannot be stacked
        # Use a copy of the template, because a model may keep vmap's tensors as attributes.
        model = stacks.copier.copy_sharing({})
        self._refusing_draws = partial(stacks.copier.generators.refusing_draws, model)

        device = stacks.stacks[0].device
        set_parameters = parameter_setter(model, [slot.name for slot in stacks.all_slots])
        self._values_per_node = sum(stack.shape[1] for stack in stacks.all_stacks)
        # The addresses of the stacks that `_parameter_and_gradient_views` has split.
        self._stack_addresses: list[tuple[int, int]] = []

        # The functions below must not refer to `self`: the cycle would keep the stacks of a trial in memory.
        layers = FastVmapLayersMode(image_rules=True)
        self._layers = layers

        def node_loss(x: Any, y: Tensor, *parameters: Tensor) -> Tensor:
            set_parameters(parameters)
            with layers:
                inputs = ModelArguments(x) if isinstance(x, dict) else x
                outputs = run_forward(model, inputs, device, autocast)
            return loss(outputs, y)

        def dense_losses(x: Any, y: Tensor, *parameters: Tensor) -> Any:
            set_parameters(parameters)
            inputs = next(iter(x.values())) if isinstance(x, dict) else x  # such a model takes one argument
            return of_nodes(run_forward(partial(batched_mlp_forward, model), inputs, device, autocast), y)

        of_nodes = getattr(loss, "of_nodes", None) or vmap(loss)
        trains_all = len(stacks.all_slots) == len(list(model.parameters()))
        self._vmapped_losses = vmap(node_loss)
        if trains_all and is_plain_mlp(model):
            self._losses = dense_losses
        else:
            self._losses = self._vmapped_losses

    def __call__(self, inputs: Any, targets: Tensor, step: int) -> Tensor:
        """Return the losses, and store the gradients in the stacks."""
        losses = self._compute_within_memory(None, inputs, targets)
        return self._loop(inputs, targets, step) if losses is None else losses

    def some(self, rows: Sequence[int], inputs: Any, targets: Tensor, numbers: Sequence[int]) -> Tensor:
        """Return the losses of the selected rows, and store their gradients in the stacks."""
        losses = self._compute_within_memory(rows, inputs, targets)
        return self._loop.some(rows, inputs, targets, numbers) if losses is None else losses

    @property
    def lacks_memory(self) -> bool:
        """Whether memory has run out even for small passes, so that the loop computes all gradients."""
        return self._fitting_nodes is not None and self._fitting_nodes < 2

    def _compute_within_memory(self, rows: Sequence[int] | None, inputs: Any, targets: Tensor) -> Tensor | None:
        """Return the losses, or None if these batches need the loop."""
        if isinstance(inputs, list):
            return None
        index = None if rows is None else list(rows)
        while not self.lacks_memory:
            size = self._fitting_nodes or self._nodes_per_pass(len(targets))
            try:
                return self._compute_in_passes(index, inputs, targets, size)
            except (RuntimeError, MemoryError) as error:
                if not is_out_of_memory(error):
                    raise
            self._fitting_nodes = ceil(size / 2)
            logger.info(f"note: vmap ran out of memory; computing gradients {self._fitting_nodes} at a time")
        return None

    def _compute_in_passes(self, rows: list[int] | None, inputs: Any, targets: Tensor, size: int) -> Tensor:
        count = targets.shape[0]
        if size >= count:
            return self._run_pass(rows, inputs, targets)
        losses = []
        for first in range(0, count, size):
            part = slice(first, first + size)
            part_rows = part if rows is None else rows[part]
            losses.append(self._run_pass(part_rows, inputs[part], targets[part]))
        return torch.cat(losses)

    def _nodes_per_pass(self, count: int) -> int:
        passes_for_gradients = min(ceil(count * self._values_per_node / MAX_VALUES_PER_PASS), MAX_PASSES)
        passes_for_activations = ceil(count / self._limits.nodes)
        return ceil(count / max(passes_for_gradients, passes_for_activations, 1))

    def _run_pass(self, rows: list[int] | slice | None, inputs: Any, targets: Tensor) -> Tensor:
        if self._layers.image_rules:
            try:
                return self._forward_and_backward(rows, inputs, targets)
            except RuntimeError as error:
                if is_out_of_memory(error):
                    raise
                # Some of PyTorch's vmap rules reject channels-last inputs. Other errors recur below.
                self._layers.image_rules = False
        return self._forward_and_backward(rows, inputs, targets)

    def _forward_and_backward(self, rows: list[int] | slice | None, inputs: Any, targets: Tensor) -> Tensor:
        if self._limits.changes_batch:  # a pass that fails is repeated
            inputs, targets = clone_tensors((inputs, targets))
        leaves, gradient_views = self._parameter_and_gradient_views()
        on_device = torch.tensor(rows, device=targets.device) if isinstance(rows, list) else rows
        if on_device is not None:
            leaves = [_select_rows(x.detach(), on_device).requires_grad_() for x in leaves]
        if isinstance(inputs, ModelArguments):
            inputs = inputs.values  # vmap maps over dictionaries, but not over `ModelArguments`
        # vmap loops over operators that have no batching rule, and `choose_engine` measures whether it still pays.
        with torch.enable_grad(), without_vmap_fallback_warnings(), self._refusing_draws():
            losses = self._compute_losses(leaves, inputs, targets)
        # Nodes share no parameters, so the gradient of the sum gives each node its own gradient.
        gradients = torch.autograd.grad(losses.sum(), leaves, allow_unused=True)
        index = ... if on_device is None else on_device
        for view, gradient in zip(gradient_views, gradients, strict=True):
            view[index] = 0 if gradient is None else gradient
        host_index = ... if rows is None else rows  # reading the index back from a GPU would wait for it
        self.stacks.is_used[host_index] = [gradient is not None for gradient in gradients]
        return losses.detach()

    def _parameter_and_gradient_views(self) -> tuple[list[Tensor], list[Tensor]]:
        """Return each parameter and its gradient for all rows. They are reused until the stacks move or change size."""
        stacks = self.stacks
        addresses = [(x.data_ptr(), x.shape[0]) for x in (*stacks.all_stacks, *stacks.all_gradients)]
        if addresses != self._stack_addresses:
            self._stack_addresses = addresses
            self._leaves = [x.detach().requires_grad_() for x in stacks.views(stacks.all_stacks).values()]
            self._gradient_views = list(stacks.views(stacks.all_gradients).values())
        return self._leaves, self._gradient_views

    def _compute_losses(self, leaves: list[Tensor], inputs: Any, targets: Tensor) -> Tensor:
        # `batched_mlp_forward` calls no hooks, and a script may register a global one at any step.
        if has_global_module_hooks():
            compute_losses = self._vmapped_losses
        else:
            compute_losses = self._losses
        losses: Tensor = compute_losses(inputs, targets, *leaves)
        return losses


def _select_rows(values: Tensor, rows: Tensor | slice) -> Tensor:
    if isinstance(rows, slice):
        return values[rows]
    return values.index_select(0, rows)  # it copies whole rows, and is several times faster than indexing


class CompiledGradients(VmapGradients):
    """Compute gradients with vmap and torch.compile. Batches that differ in shape from the first run uncompiled."""

    name = "compiled"
    _shapes: list[torch.Size] | None = None

    def _nodes_per_pass(self, count: int) -> int:
        return count  # a smaller last part would run uncompiled

    def _compute_losses(self, leaves: list[Tensor], inputs: Any, targets: Tensor) -> Tensor:
        from torch.fx.experimental.proxy_tensor import make_fx  # imported late, because it takes a second

        eager = super()._compute_losses
        input_tensors = inputs.values() if isinstance(inputs, dict) else [inputs]
        shapes = [x.shape for x in (targets, *input_tensors)]
        if self._shapes is None:
            # Clone the targets, because the same tensor may also be one of the model's inputs.
            traced = make_fx(lambda p, x, y: eager(p, x, y))(leaves, inputs, targets.clone())
            self._compiled = torch.compile(traced, dynamic=False)
            self._shapes = shapes
        try:
            if shapes == self._shapes:
                losses: Tensor = self._compiled(leaves, inputs, targets)
                return losses
            return eager(leaves, inputs, targets)
        except compile_error_class() as error:
            raise InputError(f"--gradients compiled failed ({str(error).splitlines()[0]}); use 'auto'") from error


class GradientEngine(Protocol):
    """Computes the nodes' gradients on their batches."""

    name: str

    def __call__(self, inputs: Any, targets: Tensor, step: int) -> Tensor:
        """Return the losses, and store the gradients in the stacks."""

    def some(self, rows: Sequence[int], inputs: Any, targets: Tensor, numbers: Sequence[int]) -> Tensor:
        """Do the same for the selected rows."""


def choose_engine(
    requested: str,
    stacks: NodeStacks,
    loss: LossFunction,
    traits: ModelTraits,
    batch: tuple[Any, Tensor],
    random_key: Callable[[int, int], int],
    closures: bool = False,
    autocast: bool = False,
) -> tuple[GradientEngine, str]:
    """Return the gradient engine for the ``--gradients`` option, and the reason for that choice.

    Set `closures` for optimizers that evaluate the loss themselves, such as LBFGS.
    """
    loop = LoopGradients(stacks, loss, random_key if traits.random else None, autocast)
    if requested == "loop":
        return loop, "asked for"
    if requested == "auto" and stacks.rows == 1:
        return loop, "one node on this rank"
    # Under vmap, its layers skip their own backward pass, and PyTorch warns that the gradients may be wrong.
    if any(type(parameter).__module__.startswith("bitsandbytes.") for parameter in stacks.template.parameters()):
        return loop, _explain_loop(requested, BITSANDBYTES_REASON)
    limits = None
    obstacle = _why_vmap_cannot_apply(stacks, traits, batch, closures)
    if obstacle is None:
        try:
            limits = _measure_pass_limits(stacks, loss, batch, autocast)
            if requested == "auto" and limits.nodes == 1:
                return loop, "one node at a time, because the activations of several would need much more memory"
            # The engines use different kernels, whose results differ by several percent with TF32.
            convolutions: AbstractContextManager[Any] = nullcontext()
            if stacks.stacks[0].is_cuda:
                convolutions = tf32(torch.backends.cudnn, is_allowed=False)
            with full_precision(), convolutions:
                obstacle = _why_vmap_fails(stacks, loss, batch, autocast)
        except (RuntimeError, MemoryError) as error:
            if not is_out_of_memory(error):
                raise
            return loop, _explain_loop(requested, OUT_OF_MEMORY_REASON)
    if obstacle is not None:
        if requested != "auto":
            raise InputError(f"--gradients {requested} does not work with this model: {obstacle}; use 'loop' or 'auto'")
        return loop, f"one node at a time, because {obstacle}"
    engine_class = CompiledGradients if requested == "compiled" else VmapGradients
    vmapped = engine_class(stacks, loss, autocast, limits)
    if requested != "auto":
        return vmapped, "asked for"
    seconds = _time_engines((vmapped, loop), batch)
    for gradient in stacks.all_gradients:
        gradient.zero_()
    if vmapped.lacks_memory:
        return loop, OUT_OF_MEMORY_REASON
    fastest: GradientEngine = vmapped if seconds["vmap"] < seconds["loop"] else loop
    return fastest, f"measured: vmap {1e3 * seconds['vmap']:.1f} ms, loop {1e3 * seconds['loop']:.1f} ms per step"


def _explain_loop(requested: str, reason: str) -> str:
    """Return the `reason` for using the loop, and log it if another engine was requested."""
    if requested != "auto":  # no error, because a resumed run asks for what 'auto' has chosen before
        logger.info(f"note: computing the gradients of {reason}")
    return reason


@torch.no_grad()
def _measure_pass_limits(
    stacks: NodeStacks, loss: LossFunction, batch: tuple[Any, Tensor], autocast: bool
) -> PassLimits:
    """Run one node's forward pass, and derive the limits from the sizes of its tensors."""
    original = batch[0][0], batch[1][0]
    inputs, targets = clone_tensors(original)
    model = stacks.copier.independent_copy()
    device = stacks.stacks[0].device
    sizes = ActivationSizes()
    sizes.record(lambda: loss(run_forward(model, inputs, device, autocast), targets))
    node_bytes = sizes.peak_bytes(with_gradients=True)
    budget = MAX_GPU_ACTIVATION_BYTES
    if device.type == "cpu":
        node_bytes += 2 * sizes.fused_scores  # the math backend holds them before and after the softmax
        budget = MAX_CPU_ACTIVATION_BYTES
    pairs = zip(tensors_in(original), tensors_in((inputs, targets)), strict=True)
    is_unchanged = all(old.layout == torch.strided and old.equal(new) for old, new in pairs)
    return PassLimits(nodes=max(1, budget // max(node_bytes, 1)), changes_batch=not is_unchanged)


def _why_vmap_cannot_apply(
    stacks: NodeStacks, traits: ModelTraits, batch: tuple[Any, Tensor], closures: bool
) -> str | None:
    if closures:
        return "the optimizer evaluates the loss itself"
    if traits.changing_buffers:
        return f"the model's forward pass changes the buffer {traits.changing_buffers[0]}"
    if traits.random:
        return "the model's forward pass draws random numbers, which need a separate seed per node"
    if stacks.copier.has_gradient_hooks or any(p.is_complex() for p in stacks.template.parameters()):
        return "the model's parameters are complex, or have hooks"
    if isinstance(stacks.template, torch.jit.ScriptModule | nn.DataParallel):
        return "vmap does not support TorchScript or DataParallel"
    inputs, _ = stack_batches([(batch[0][0], batch[1][0])])
    if isinstance(inputs, list):
        return "the model's arguments and targets are not all tensors"
    return None


def _why_vmap_fails(stacks: NodeStacks, loss: LossFunction, batch: tuple[Any, Tensor], autocast: bool) -> str | None:
    x, y = stack_batches([(batch[0][0], batch[1][0])] * 2)
    # Two nodes are enough to test vmap. They get different parameters, so that a mix-up between nodes is detected.
    copier = stacks.copier.for_trial()
    trial = NodeStacks(copier.template, 2, stacks.groups, copier=copier)
    with torch.no_grad():
        for stack in trial.stacks:
            stack[1].mul_(1.1)
    engine = VmapGradients(trial, loss, autocast)
    try:
        for _ in range(2):  # state that a model carries to its next call shows only then
            engine(clone_tensors(x), y, 0)
    except (RuntimeError, ValueError, NotImplementedError) as error:
        if is_out_of_memory(error):
            raise
        cause = textwrap.shorten(str(error).splitlines()[0].partition(". ")[0], 120, placeholder=" ...")
        return f"vmap does not support the model or its loss ({cause})"
    if engine.lacks_memory:  # it has used the loop, so nothing was tested
        raise MemoryError
    vmapped = [gradient.clone() for gradient in trial.gradients]
    LoopGradients(trial, loss, autocast=autocast)(x, y, 0)
    for a, b in zip(vmapped, trial.gradients, strict=True):
        is_half_precision = autocast or a.dtype in (torch.bfloat16, torch.float16)
        tolerance = 0.05 if is_half_precision else 1e-3
        difference = a.sub_(b).abs_().max()  # in place, because each copy is as large as two models
        largest = b.abs_().max()
        if not difference <= tolerance * largest + 1e-12:
            return "vmap computes different gradients than the plain model"
    return None


def _time_engines(engines: Sequence[GradientEngine], batch: tuple[Any, Tensor]) -> dict[str, float]:
    """Time each engine two to five times, and return its minimum in seconds, since noise only adds time."""
    times: dict[str, list[float]] = {engine.name: [] for engine in engines}
    started = time.perf_counter()
    for turn in range(5):
        if turn >= 2:
            fastest, *others = sorted(map(min, times.values()))
            is_decided = all(seconds > CLEAR_LEAD_FACTOR * fastest for seconds in others)
            if is_decided or time.perf_counter() - started > 3.0:  # seconds
                break
        for engine in engines:
            engine(*batch, 0)  # warm up the caches and allocate memory
            before = synchronized_time()
            engine(*batch, 0)
            times[engine.name].append(synchronized_time() - before)
    return {name: min(seconds) for name, seconds in times.items()}
