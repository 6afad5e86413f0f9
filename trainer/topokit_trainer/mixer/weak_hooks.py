"""Hooks that do not keep a mixer alive, and that copies and pickles of the model do not have."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Any
from weakref import WeakMethod

from torch import nn
from torch.utils.hooks import RemovableHandle

from topokit_trainer.common.torch_private import exclude_from_compile, register_load_pre_hook


class WeakHook:
    """Wraps a method as a hook that does not keep its object alive."""

    __slots__ = ("_method",)

    def __init__(self, method: Callable[..., None]) -> None:
        self._method = WeakMethod(method)

    @exclude_from_compile
    def __call__(self, *arguments: Any) -> None:
        """Call the method, if its object still exists."""
        method = self._method()
        if method is not None:
            method(*arguments)


def register_before_load(module: nn.Module, hook: WeakHook) -> RemovableHandle:
    """Call `hook` before each ``load_state_dict`` of a module, which may be TorchScript, but not of its copies."""
    return never_copied(register_load_pre_hook(module, hook))


def register_after_load(module: nn.Module, hook: WeakHook) -> RemovableHandle:
    """Call `hook` after each ``load_state_dict`` of a module, which may be TorchScript, but not of its copies."""
    # A ScriptModule calls these hooks, but its own method refuses to register them.
    return never_copied(nn.Module.register_load_state_dict_post_hook(module, hook))


def remove_lone_hooks(*handles: RemovableHandle) -> None:
    """Remove each hook that is the only one of its kind. Call this in a finalizer, for hooks that do nothing any more.

    A finalizer may run while PyTorch iterates over the hooks, which fails if one of several is removed.
    """
    for handle in handles:
        if len(handle.hooks_dict_ref() or ()) == 1:
            handle.remove()


def never_copied(handle: RemovableHandle) -> RemovableHandle:
    """Leave a module's hook out of pickles and deep copies, as PyTorch does with those of tensors and optimizers.

    Examples
    --------
    >>> import copy, torch
    >>> model = torch.nn.Identity()
    >>> handle = never_copied(model.register_forward_hook(lambda *_: "hooked"))
    >>> model("plain"), copy.deepcopy(model)("plain")
    ('hooked', 'plain')
    """
    # pickle and copy look this method up on the instance. Replacing the dict would break the script's own handles.
    reducer = vars(handle.hooks_dict_ref()).setdefault("__reduce_ex__", _HooksReducer(handle.hooks_dict_ref))
    reducer.left_out.add(handle.id)
    return handle


class _HooksReducer:
    def __init__(self, hooks: Callable[[], Any]) -> None:
        self.left_out: set[int] = set()
        self._hooks = hooks

    def __call__(self, protocol: int) -> Any:
        kept = OrderedDict(item for item in list(self._hooks().items()) if item[0] not in self.left_out)
        return kept.__reduce_ex__(protocol)
