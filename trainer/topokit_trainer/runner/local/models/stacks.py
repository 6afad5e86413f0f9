"""Node-stacked parameters: the models of the nodes on this rank, as rows of a few contiguous tensors.

Every algorithm works on these stacks, so the same code runs with one node per rank or with a thousand. A stack holds
the parameters of one optimizer group and one dtype, and the parameters are views into it. Tied parameters appear once,
and frozen ones not at all. Buffers and frozen parameters that change in training, such as BatchNorm's statistics, also
have one row per node; `common.parameters.untrained` has their rule. Non-persistent buffers have no rows, because they
go with their module's attributes; see `common.parameters.buffers`. Each node also has its own `attributes`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cached_property, partial
from itertools import chain, product
from operator import attrgetter
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from topokit.errors import InputError, join_with_and
from topokit_trainer.common.batches import group_by
from topokit_trainer.common.logger import warn
from topokit_trainer.common.parameters.buffers import (
    Copies,
    UnsavedBuffers,
    have_same_values,
    modules_with_unsaved_buffers,
)
from topokit_trainer.common.parameters.layout import Layout, MatrixClassifier
from topokit_trainer.common.parameters.rows import real_values
from topokit_trainer.common.parameters.untrained import (
    MAX_LISTED_TENSORS,
    NORM_STATISTIC_NAMES,
    Kind,
    classify_untrained_tensors,
    is_far_from_mean,
    warn_state_may_not_fit_mean,
)
from topokit_trainer.common.seeding import CPU, generator_states, has_drawn, seeded_global_rngs
from topokit_trainer.common.torch_private import copy_each_, persistent_buffers
from topokit_trainer.runner.local.calls import call_model, clone_tensors
from topokit_trainer.runner.local.models.activations import ActivationSizes
from topokit_trainer.runner.local.models.attributes import Attributes, require_complete
from topokit_trainer.runner.local.models.copies import ModelCopier
from topokit_trainer.runner.local.models.late_tensors import LateTensors

LossFunction = Callable[[Any, Tensor], Tensor]
NUMPY_DTYPES = (torch.float32, torch.float64)
MAX_ARRAY_VALUES = 10_000  # for more, NumPy's BLAS would start threads beside those of PyTorch
MAX_COPIED_BYTES = 1 << 16  # nodes share a larger non-persistent buffer, unless the first pass changes it


class ModelTraits(NamedTuple):
    """Whether a model's forward pass draws random numbers, and which buffers and frozen parameters it changes.

    Attributes
    ----------
    statistics : tuple of str
        The running statistics of all layers in training mode, even if the pass has skipped a layer, as LayerDrop does.
    activation_bytes : int
        The size of the tensors that the pass creates.
    changes_attributes : bool
        Whether the pass changes a plain attribute.
    """

    random: bool
    changing_buffers: tuple[str, ...]
    statistics: tuple[str, ...] = ()
    activation_bytes: int = 0
    changes_attributes: bool = False

    @property
    def state_of_nodes(self) -> list[str]:
        """The names of the tensors of which each node needs its own."""
        return list(dict.fromkeys(self.changing_buffers + self.statistics))


def detect_model_traits(model: nn.Module, inputs: Any, copier: ModelCopier | None = None) -> ModelTraits:
    """Detect a model's side effects by running a forward pass of a copy in training mode."""
    copier = copier or ModelCopier(model)
    trial = copier.independent_copy()
    copier.set_training_mode(trial)
    for parameter in trial.parameters():
        if parameter.requires_grad:
            parameter.detach().add_(0.01)  # a moving average of the weights changes only once they have changed
    device = next((p.device for p in trial.parameters()), CPU)
    sizes = ActivationSizes()

    def forward() -> None:
        call_model(trial, clone_tensors(inputs))

    with seeded_global_rngs(0, device), torch.no_grad():
        states = generator_states(device)
        sizes.record(forward)
        is_random = has_drawn(states, forward, device)
    before = _untrained_tensors(model)
    after = _untrained_tensors(trial)
    changed = tuple(name for name, x in before.items() if name in after and not _are_equal(x, after[name]))
    changed += tuple(name for name in _unsaved_buffers(trial) if name not in before)
    return ModelTraits(
        random=is_random,
        changing_buffers=changed,
        statistics=tuple(name for name in _updated_statistics(trial) if name in before),
        activation_bytes=sizes.total,
    )


def _updated_statistics(model: nn.Module) -> Iterator[str]:
    """Yield the names of the running statistics that a layer updates whenever it is called."""
    for path, module in model.named_modules():
        if module.training and getattr(module, "track_running_stats", False):
            yield from (f"{path}.{name}".removeprefix(".") for name in NORM_STATISTIC_NAMES)


def _untrained_tensors(model: nn.Module) -> dict[str, Tensor]:
    frozen = {name: parameter for name, parameter in model.named_parameters() if not parameter.requires_grad}
    return {name: x for name, x in (dict(model.named_buffers()) | frozen).items() if not is_lazy(x)}


def _saved_untrained_tensors(model: nn.Module) -> dict[str, Tensor]:
    saved = {x for module in model.modules() for x in persistent_buffers(module)}
    return {name: x for name, x in _untrained_tensors(model).items() if x in saved or isinstance(x, nn.Parameter)}


def _unsaved_buffers(model: nn.Module) -> dict[str, Tensor]:
    saved = _saved_untrained_tensors(model)
    return {name: x for name, x in _untrained_tensors(model).items() if name not in saved}


def _are_equal(one: Tensor, other: Tensor) -> bool:
    if one.layout != torch.strided:  # a sparse tensor cannot be compared, and counts as constant
        return True
    return have_same_values(one, other)


def _rebind_tensor(model: nn.Module, name: str, values: Tensor) -> None:
    """Make a buffer or frozen parameter of `model` use the memory of `values`."""
    path, _, attribute = name.rpartition(".")
    module = model.get_submodule(path)
    parameter = getattr(module, attribute, None)
    if isinstance(parameter, nn.Parameter):
        parameter.data = values
    elif hasattr(module, attribute):
        setattr(module, attribute, values)
    else:
        module.register_buffer(attribute, values)


def _mark_as_used(is_used: np.ndarray, index: int, _: Tensor) -> None:
    is_used[index] = True


class StackSlot(NamedTuple):
    """The location of a parameter: a range of columns in a stack."""

    name: str
    shape: torch.Size
    stack: int
    columns: slice


class NodeStacks:
    """The parameters, gradients and changing buffers of several nodes, initialized from a template model.

    Attributes
    ----------
    stacks, slots, group_of, wide : list
        These cover the parameters that nodes share, which is all that algorithms see.
    all_stacks, all_slots, all_group_of : list
        The same, followed by the rank-local parameters. Gradient engines, optimizers and checkpoints use these.
    values : list of Tensor
        The `all_stacks`, detached from autograd.
    arrays : list of ndarray
        NumPy's views of them, if they are small and NumPy can have them. Its calls take less time than PyTorch's.
    is_used : ndarray of bool
        For each row and each of `all_slots`, whether the parameter got a gradient in the row's last backward pass.
    buffers : dict
        The rows of each persistent buffer or frozen parameter that the forward pass changes.
    kinds : dict
        The `Kind` of each of them.
    followed : list of str
        The names of those that all nodes copy from the first node in every round.
    unsaved_names : set of str
        The names of the template's non-persistent buffers.
    changing_unsaved : list of str
        The names of the non-persistent buffers that the first forward pass has changed.
    changes_attributes : bool
        Whether the first forward pass has changed a plain attribute, or a node has loaded such a change.
    """

    def __init__(
        self,
        model: nn.Module,
        rows: int,
        groups: Sequence[Sequence[str]],  # parameter names per optimizer group; all other parameters are frozen
        changing_buffers: Sequence[str] = (),
        copies: int = 1,
        copier: ModelCopier | None = None,  # of `model`; the default makes deep copies
        local: Collection[str] = (),  # the names of the parameters and buffers that each node keeps to itself
    ) -> None:
        self.template = model
        self.rows = rows
        self.groups = groups
        self.copier = copier or ModelCopier(model)
        parameters = dict(model.named_parameters())
        self.all_slots: list[StackSlot] = []
        self.all_stacks: list[nn.Parameter] = []  # each of shape (rows, columns), with its `grad`
        self.all_group_of: list[int] = []  # the optimizer group of each stack
        self._all_wide: list[Tensor] = []
        self._full_gradients: list[Tensor] = []
        if empty := [name for name in chain(*groups) if not parameters[name].numel()]:
            raise InputError(f"parameter {empty[0]} has no elements; remove it, or freeze it")
        for is_local, (group, names) in product((False, True), enumerate(groups)):
            chosen = [name for name in names if (name in local) == is_local]
            for same_dtype in group_by(chosen, lambda name: (parameters[name].dtype, parameters[name].device)):
                self._add_stack({name: real_values(parameters[name]) for name in same_dtype}, group, copies)
        if not self.all_stacks:
            raise InputError("the model has no parameters to train")
        self.slots = [slot for slot in self.all_slots if slot.name not in local]
        shared = slice(len({slot.stack for slot in self.slots}))
        self.stacks = self.all_stacks[shared]
        self.group_of = self.all_group_of[shared]
        # Each of shape (copies * rows, columns): a stack's rows, followed by the rows of the nodes' other model copies.
        self.wide = self._all_wide[shared]
        self._detach_stacks()
        self._add_buffers(changing_buffers, local)
        self.is_used = np.ones((rows, len(self.all_slots)), dtype=bool)
        self._modules: list[nn.Module] = []
        # Each module's parameters, and their views of the stacks.
        self._bindings: list[list[tuple[Tensor, Tensor]]] = []
        self._changed_late: set[str] = set()
        self._late: LateTensors | None = None
        self._unsaved: list[UnsavedBuffers] = []  # of each module
        self._initial_unsaved: Copies = {}
        self._attributes: list[Attributes] = []  # of each module
        self.changes_attributes = False

    def _add_stack(self, members: dict[str, Tensor], group: int, copies: int) -> None:
        offset = 0
        for name, p in members.items():
            self.all_slots.append(StackSlot(name, p.shape, len(self.all_stacks), slice(offset, offset + p.numel())))
            offset += p.numel()
        wide = torch.cat([p.reshape(-1) for p in members.values()]).repeat(copies * self.rows, 1)
        stack = nn.Parameter(wide[: self.rows])
        stack.grad = torch.zeros_like(stack)
        self.all_stacks.append(stack)
        self._all_wide.append(wide)
        self._full_gradients.append(stack.grad)
        self.all_group_of.append(group)

    def _detach_stacks(self) -> None:
        self.values = [stack.detach() for stack in self.all_stacks]
        has_arrays = all(x.is_cpu and x.dtype in NUMPY_DTYPES and x.numel() <= MAX_ARRAY_VALUES for x in self.values)
        self.arrays = [x.numpy() for x in self.values] if has_arrays else []

    def _add_buffers(self, names: Sequence[str], local: Collection[str]) -> None:
        model = self.template
        untrained = _untrained_tensors(model)
        kinds = classify_untrained_tensors(model, {attrgetter(slot.name)(model) for slot in self.all_slots})
        saved = _saved_untrained_tensors(model)
        self.unsaved_names = set(_unsaved_buffers(model))
        self.changing_unsaved = [name for name in names if name not in saved]
        names = [name for name in names if name in saved]
        self.buffers = {name: torch.stack([untrained[name].detach()] * self.rows) for name in names}
        self.kinds = {name: kinds[untrained[name]] for name in names}
        self.followed = [name for name in names if self.kinds[name] is Kind.FOLLOWED and name not in local]

    @property
    def gradients(self) -> list[Tensor]:
        """The gradient stacks, in the order of `stacks`."""
        return [stack.grad for stack in self.stacks if stack.grad is not None]

    @property
    def all_gradients(self) -> list[Tensor]:
        """The gradient stacks, in the order of `all_stacks`."""
        return [stack.grad for stack in self.all_stacks if stack.grad is not None]

    @contextmanager
    def restoring_buffers(self) -> Iterator[None]:
        """Undo the block's changes of `buffers`, for passes that are no part of the training."""
        saved = [rows.clone() for rows in self.buffers.values()]
        try:
            yield
        finally:
            copy_each_(list(self.buffers.values()), saved)

    @contextmanager
    def restoring_rows(self, rows: slice) -> Iterator[None]:
        """Undo the block's changes of the parameters, the gradients and the buffers in some rows."""
        tensors = [x.detach()[rows] for x in (*self.all_stacks, *self.all_gradients, *self.buffers.values())]
        saved = [x.clone() for x in tensors]
        is_used = self.is_used[rows].copy()
        try:
            yield
        finally:
            copy_each_(tensors, saved)
            self.is_used[rows] = is_used

    @contextmanager
    def restoring_attributes(self, modules: Collection[nn.Module]) -> Iterator[None]:
        """Undo the block's changes of the attributes of those `modules` that are nodes."""
        chosen = set(modules)
        with ExitStack() as restoring:
            for module, attributes in zip(self._modules, self._attributes, strict=True):
                if module in chosen:
                    restoring.enter_context(attributes.restoring())
            yield

    @torch.no_grad()
    def reset_rows(self, rows: slice) -> None:
        """Give some rows the parameters and the buffers of the template."""
        parameters = dict(self.template.named_parameters())
        for name, values in self.views(self.all_stacks).items():
            values[rows] = real_values(parameters[name])
        untrained = _untrained_tensors(self.template)
        for name, values in self.buffers.items():
            values[rows] = untrained[name]

    def occupy(self, rows: int) -> None:
        """Use only the first `rows` rows, at most the initial number. The unused rows stay allocated."""
        self.rows = rows
        for stack, wide, gradients in zip(self.all_stacks, self._all_wide, self._full_gradients, strict=True):
            stack.grad = None
            stack.data = wide[:rows]
            stack.grad = gradients[:rows]
        self._detach_stacks()

    @cached_property
    def bytes_per_node(self) -> int:
        """Bytes of one node's parameters: the size of one message of uncompressed gossip."""
        return sum(stack.shape[1] * stack.element_size() for stack in self.stacks)

    def start(self) -> list[Tensor]:
        """Return the initial parameters that all nodes share: one tensor of shape (columns,) per stack."""
        parameters = dict(self.template.named_parameters())
        rows: list[list[Tensor]] = [[] for _ in self.stacks]
        for slot in self.slots:
            rows[slot.stack].append(real_values(parameters[slot.name]).reshape(-1))
        return [torch.cat(parts) for parts in rows]

    def layout(self) -> Layout:
        """Return the layout of the virtual nodes' parameters."""
        roles = MatrixClassifier(self.template)
        entries = []
        for slot in self.slots:
            parameter = attrgetter(slot.name)(self.template)  # scripted modules lack `get_parameter`
            entries.append(roles.entry(parameter, slot.stack, slot.columns, torch.empty(slot.shape, device="meta")))
        return Layout(entries)

    def views(self, tensors: Sequence[Tensor]) -> dict[str, Tensor]:
        """Split stack-shaped tensors into one view per parameter name, of shape (rows, *parameter shape)."""
        if len(tensors) > len(self.stacks):
            slots = self.all_slots
        else:
            slots = self.slots
        return {s.name: tensors[s.stack].detach()[:, s.columns].view(-1, *s.shape) for s in slots}

    @property
    def modules(self) -> list[nn.Module]:
        """One module per row in use. Its parameters, gradients and changing buffers are views of the stacks."""
        return [self.module(row) for row in range(self.rows)]

    def module(self, row: int) -> nn.Module:
        """Return the module of a row. Modules are created when they are first needed."""
        while len(self._modules) <= row:
            self._add_module(len(self._modules))
        return self._modules[row]

    def attributes(self, row: int) -> Attributes:
        """Return the attributes of a row's module."""
        self.module(row)
        return self._attributes[row]

    def _add_module(self, row: int) -> None:
        values = self._views_of_row(self.all_stacks, row)
        buffers = {name: rows[row] for name, rows in self.buffers.items()}
        unsaved = {
            name: x.clone()
            for name, x in _unsaved_buffers(self.template).items()
            if x.layout == torch.strided and (name in self.changing_unsaved or x.nbytes <= MAX_COPIED_BYTES)
        }
        module = self.copier.copy_sharing(values | buffers | unsaved)
        self._unsaved.append(UnsavedBuffers(modules_with_unsaved_buffers(module), copies=self._initial_unsaved))
        self._attributes.append(Attributes(module, self.template))
        parameters = dict(module.named_parameters())
        for name, gradient in self._views_of_row(self.all_gradients, row).items():
            parameters[name].grad = gradient
        for index, slot in enumerate(self.all_slots):  # the gradients always exist, so only a hook shows their use
            parameters[slot.name].register_post_accumulate_grad_hook(partial(_mark_as_used, self.is_used[row], index))
        self._modules.append(module)
        self._bindings.append([(parameters[name], view) for name, view in values.items()])

    def _views_of_row(self, tensors: Sequence[Tensor], row: int) -> dict[str, Tensor]:
        """Return one node's views of stack-shaped tensors, with the dtypes of the model's parameters."""
        parameters = dict(self.template.named_parameters())
        views = {name: rows[row] for name, rows in self.views(tensors).items()}
        return {name: torch.view_as_complex(x) if parameters[name].is_complex() else x for name, x in views.items()}

    def unsaved_state(self, row: int) -> dict[str, Any]:
        """Return the changes of a node's non-persistent buffers; see `UnsavedBuffers`."""
        return self._unsaved[row].state_dict() if row < len(self._modules) else {}

    def load_unsaved_state(self, row: int, state: dict[str, Any]) -> None:
        """Restore the result of `unsaved_state`."""
        if state or row < len(self._modules):
            self.module(row)
            self._unsaved[row].load_state_dict(state)

    def attribute_state(self, row: int) -> dict[str, Any]:
        """Return the changes of a node's plain attributes; see `Attributes`."""
        return self._attributes[row].state_dict() if row < len(self._modules) else {}

    def load_attribute_state(self, row: int, state: dict[str, Any]) -> None:
        """Restore the result of `attribute_state`. Call this before `load_unsaved_state`, which sets attributes too."""
        require_complete(state)
        if state:
            self.changes_attributes = True
        if state or row < len(self._modules):
            self.attributes(row).load_state_dict(state)

    def watch_late_tensors(self) -> None:
        """Note the values of the tensors without rows, so that `late_states` can tell which of them change."""
        self._late = LateTensors(self._tensors_without_rows(self.template))

    def _tensors_without_rows(self, model: nn.Module) -> dict[str, Tensor]:
        tensors = _saved_untrained_tensors(model)
        return {name: x for name, x in tensors.items() if name not in self.buffers and x.layout == torch.strided}

    def late_states(self) -> list[dict[str, Any]]:
        """Return each node's changes of the tensors that have no rows, because the first pass did not change them."""
        if self._late is None:
            return [{} for _ in range(self.rows)]
        written = self._late.written()
        assigned = [self._late.assigned(self._tensors_without_rows(module)) for module in self._modules[: self.rows]]
        assigned += [{}] * (self.rows - len(assigned))
        return [{"written": written, "assigned": own} if written or own else {} for own in assigned]

    def load_late_state(self, row: int, state: dict[str, Any]) -> None:
        """Restore an entry of `late_states`."""
        if not state or self._late is None:
            return
        self._late.load_written(state["written"])
        for name, values in state["assigned"].items():
            _rebind_tensor(self.module(row), name, values.to(self.all_stacks[0].device, copy=True))

    def reattach(self) -> None:
        """After an evaluation, return all parameters to the stacks, and drop the values that it has given them."""
        for parameter, view in chain.from_iterable(self._bindings):
            if parameter.data_ptr() != view.data_ptr():
                parameter.data = view

    def gather_replaced(self, row: int) -> None:
        """After a training pass, move into the stacks the tensors that a node's module has replaced by new ones."""
        module = self._modules[row]
        for parameter, view in self._bindings[row]:
            if parameter.data_ptr() != view.data_ptr():  # max-norm constraints assign to `weight.data`
                parameter.data = view.copy_(parameter.detach())
        for name, rows in self.buffers.items():
            if self.kinds[name] is not Kind.STATISTIC:  # those are numerous, and change in place
                now = attrgetter(name)(module)
                if now.data_ptr() != rows[row].data_ptr() and now.shape == rows[row].shape:
                    _rebind_tensor(module, name, rows[row].copy_(now.detach()))

    @torch.no_grad()
    def load_average(self, module: nn.Module, means: Sequence[Tensor], buffers: dict[str, Tensor]) -> None:
        """Write averaged parameters (one flat tensor per stack) and buffers into a copy of the template model."""
        parameters = dict(module.named_parameters())
        own = _untrained_tensors(module)
        for slot in self.all_slots:
            real_values(parameters[slot.name]).copy_(means[slot.stack][slot.columns].view(slot.shape))
        for name, value in buffers.items():
            own[name].copy_(value)
        self._copy_untracked_changes(module, own)

    def warn_of_misfit(self, first: Sequence[Tensor], average: nn.Module) -> None:
        """Warn if `average` has state of the first node, whose row of each stack, `first`, is far from the mean."""
        names = [name for name in self.followed if self.buffers[name].is_floating_point()]
        parameters = dict(average.named_parameters())
        own = [first[slot.stack].detach().flatten()[slot.columns] for slot in self.slots]
        means = [real_values(parameters[slot.name]).detach().flatten() for slot in self.slots]
        if names and is_far_from_mean(own, means):
            warn_state_may_not_fit_mean(names, "the first node")

    def _copy_untracked_changes(self, module: nn.Module, own: dict[str, Tensor]) -> None:
        """Give `module` the first node's values of the tensors that have changed, although they have no rows."""
        first_module = self._modules[0] if self._modules else self.template
        first = _saved_untrained_tensors(first_module)
        late = [name for name in first if name not in self.buffers]
        late = [name for name in late if name not in own or not _are_equal(first[name], own[name])]
        for name in late:
            _rebind_tensor(module, name, first[name].detach().clone())
        if new := [name for name in late if name not in self._changed_late]:
            self._changed_late.update(new)
            warn(
                f"training has changed {join_with_and(new, MAX_LISTED_TENSORS)}, which the first forward pass did not. "
                "The nodes of a process share such state, and other processes do not get it; the averaged model has "
                "the values of the first node. To give each node its own, train in your own loop, with GossipMixer"
            )
