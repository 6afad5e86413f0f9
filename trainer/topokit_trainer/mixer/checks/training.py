"""Observe what a script trains, through PyTorch's hook for the steps of all optimizers.

``requires_grad`` does not tell: a script may switch it within a step, replace its optimizer, or train other tensors.
Rounds need to know that of frozen layers, and if they keep state. Only then is the hook installed without the checks.

The hook also finds the trained tensors that no mixer averages.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass
from threading import RLock
from typing import Any, ClassVar
from weakref import WeakKeyDictionary, WeakValueDictionary, finalize, ref

import torch
from torch import Tensor, nn
from torch.optim import Adagrad, Optimizer
from torch.utils.hooks import RemovableHandle

from topokit.errors import join_with_and
from topokit_trainer.common.logger import logger
from topokit_trainer.common.parameters.closeness import equal_up_to_rounding
from topokit_trainer.common.parameters.rows import MasterWeightLookup, sample_parameter_values
from topokit_trainer.common.parameters.untrained import MAX_LISTED_TENSORS
from topokit_trainer.common.torch_private import exclude_from_compile, observe_all_optimizers
from topokit_trainer.mixer.checks.missed_rounds import PATIENCE, MissedRounds
from topokit_trainer.mixer.checks.switch import checks_are_on
from topokit_trainer.mixer.model_tensors import ModelTensors, living_modules
from topokit_trainer.mixer.weak_hooks import WeakHook, remove_lone_hooks

LONGEST_PAUSE = 64  # the most calls of the mixer between two inspections of an optimizer's tensors


@dataclass
class Seen:
    """An optimizer that has stepped. `key` identifies the model's parameters in it, and is None if it has none."""

    key: Hashable = None
    last_call: int = 0
    next_inspection: int = 0
    pause: int = 1


class Training:
    """The optimizers of a replica, and what they train. It warns only between `begin` and `end`.

    Attributes
    ----------
    stepped : set of nn.Parameter
        The parameters that were frozen at the start, and that an optimizer has updated since.
    unmixed : list of Tensor
        The tensors that optimizers keep updating, and that were given to no mixer.
    mistake : str
        A mistake in the script, for which the mixer's next step stops the run, or an empty string.
    steps, plain_steps : int
        The optimizer steps on the model, and those that had no closure, and so used gradients that existed before.
    paused, suspended : bool
        Whether the script trains without rounds on purpose, and whether the model holds temporary weights.
    on_step : WeakHook or None
        Is called with any optimizer that is about to step.
    """

    _all: ClassVar[list[ref[Training]]] = []  # replaced and never changed, because other threads may be reading it
    _hook: ClassVar[RemovableHandle | None] = None
    _lock = RLock()  # a finalizer takes it too, at any time

    def __init__(self, tensors: ModelTensors, masters: MasterWeightLookup | None, *, keeps_state: bool) -> None:
        self.stepped: set[nn.Parameter] = set()
        self.unmixed: list[Tensor] = []
        self.mistake = ""
        self.steps = 0
        self.plain_steps = 0
        self.missed = MissedRounds()
        self.paused = False
        self.suspended = False
        self.on_step: WeakHook | None = None
        self._tensors = tensors
        self._masters = masters
        self._given: set[Tensor] = set(tensors.given)
        self._mixed: set[Tensor] = set(tensors.parameters)
        self._frozen = tensors.frozen
        self._seen: WeakKeyDictionary[Optimizer, Seen] = WeakKeyDictionary()
        self._suspects: WeakValueDictionary[int, Tensor] = WeakValueDictionary()
        self._outside: WeakValueDictionary[int, Tensor] = WeakValueDictionary()  # found since the last call
        self._declared: Sequence[Optimizer] = ()
        self._calls = 0
        self._last_round = 0
        self._warns = False
        self._is_superseded = False
        self._gradient_hook: RemovableHandle | None = None
        self._on_next_step: list[WeakHook] = []
        self._passes = 0
        self._samples: list[Tensor] = []  # of the weights, which all differ by more than rounding
        with self._lock:
            others = self._living()
            Training._all = [ref(each) for each in (*others, self)]
            if checks_are_on() or keeps_state or tensors.frozen:
                self._observe_steps()
        finalize(self, self._uninstall_after_last)
        for other in others:  # a script may keep its old mixer, and go on with a new one
            other._is_superseded |= not other._given.isdisjoint(self._given)

    @classmethod
    def _observe_steps(cls) -> None:
        with cls._lock:
            if cls._hook is None:
                cls._hook = _install_hook()

    @classmethod
    def _living(cls) -> list[Training]:
        return [each for reference in cls._all if (each := reference()) is not None]

    @classmethod
    def _uninstall_after_last(cls) -> None:
        with cls._lock:
            if not cls._living() and (hook := cls._hook) is not None:
                remove_lone_hooks(hook)
                if not hook.hooks_dict_ref():  # otherwise the next mixer uses it again
                    cls._hook = None

    # The mixer's side

    def begin(self, declared: Sequence[Optimizer] = ()) -> None:
        """Turn the warnings on. `declared` has the optimizers whose state or learning rate the rounds use."""
        if not checks_are_on():
            return
        self._warns = True
        self._declared = declared
        trained = [parameter for parameter in self._tensors.parameters if parameter.requires_grad]
        if trained:
            self._gradient_hook = trained[-1].register_post_accumulate_grad_hook(WeakHook(self._after_backward))
            finalize(self, remove_lone_hooks, self._gradient_hook)

    def end(self) -> None:
        """Warn of any last steps without rounds, and turn the warnings off."""
        self._warns = False
        self.missed.end()

    @property
    def is_mixed(self) -> bool:
        """Whether the optimizers' present steps are meant to be followed by this replica's rounds."""
        return not (self.paused or self.suspended or self._is_superseded)

    def call_before_next_step(self, callback: Callable[[], None]) -> None:
        """Run the method `callback` once, before the next step of any optimizer, if its object still exists."""
        self._on_next_step.append(WeakHook(callback))

    def count_call(self) -> None:
        """Count a step that the mixer was told of."""
        self._calls += 1
        self._is_superseded = False
        self.missed.count_call()
        if self._gradient_hook is not None:
            self._gradient_hook.remove()
            self._gradient_hook = None
        if self._outside:
            self._report_outside()
        if self._declared and self._calls % PATIENCE == 0:
            self._check_declared()

    def count_round(self) -> None:
        """Count a round."""
        self._last_round = self._calls
        self.missed.count_round()

    def optimizers(self, *, since: int = 0) -> list[Optimizer]:
        """Return the model's optimizers that have stepped `since` a call."""
        # Iterate over a copy, because another thread's optimizer may step meanwhile.
        living = [(each, self._seen[each]) for key in self._seen.keyrefs() if (each := key()) is not None]
        return [each for each, seen in living if seen.last_call >= since and seen.key]

    def reset_optimizers(self, others: Iterable[Optimizer] = ()) -> None:
        """Clear the state of the model's optimizers and of `others`, because a bad update has reached it too."""
        # Without the checks, no optimizer may be known yet. It then spoils one more round, and is reset after that.
        self._observe_steps()
        for optimizer in {*self.optimizers(), *others}:
            _reset_state(optimizer)

    def idle(self, parameters: Iterable[nn.Parameter]) -> set[nn.Parameter]:
        """Return the parameters that are frozen, have a learning rate of 0, or are in no optimizer of this round."""
        groups = [group for each in self.optimizers(since=self._last_round) for group in each.param_groups]
        held = {x for group in groups if _has_learning_rate(group) for x in group["params"]}
        return {p for p in parameters if not p.requires_grad or (held and held.isdisjoint((p, self._master(p))))}

    # The optimizers' side

    def _before_step(self, optimizer: Optimizer, *, has_closure: bool) -> None:
        callbacks, self._on_next_step = self._on_next_step, []
        for callback in callbacks:
            callback()
        if (on_step := self.on_step) is not None and not self.suspended:
            on_step(optimizer)
        if self.suspended or self._is_superseded:
            return
        if self._frozen:
            self._find_stepped(optimizer)
        if self.paused:
            return
        seen = self._seen.get(optimizer) or self._seen.setdefault(optimizer, Seen())
        seen.last_call = self._calls
        if self._calls >= seen.next_inspection:
            self._inspect(optimizer, seen)
        if not seen.key:
            return
        self.steps += 1
        if not has_closure:
            self.plain_steps += 1
        if self._warns:
            self.missed.count_step(seen.key)

    def _master(self, parameter: nn.Parameter) -> Tensor:
        master = None if self._masters is None else self._masters(parameter)
        return parameter if master is None else master

    def _with_masters(self, parameters: set[Any]) -> set[Tensor]:
        return parameters if self._masters is None else parameters | set(map(self._master, parameters))

    def _find_stepped(self, optimizer: Optimizer) -> None:
        gradients = {p: p.grad for p in self._frozen if p.grad is not None or p.requires_grad}
        if not gradients:
            return
        held = set(held_by(optimizer))
        for parameter, gradient in gradients.items():
            # zero_grad(set_to_none=False) leaves zeros in a layer that was trained before the mixer was created.
            if not held.isdisjoint((parameter, self._master(parameter))) and (
                parameter.requires_grad or (gradient is not None and gradient.any())
            ):
                self.stepped.add(parameter)
        self._frozen = [parameter for parameter in self._frozen if parameter not in self.stepped]

    def _inspect(self, optimizer: Optimizer, seen: Seen) -> None:
        held = held_by(optimizer)
        mixed = self._with_masters(self._mixed)
        own = [id(x) for x in held if x in mixed]
        seen.key = (own[0], own[-1]) if own else None  # a new optimizer of the same parameters counts on
        if len(own) < len(held) and self._warns:
            outside = [x for x in held if x.grad is not None]
            for each in self._living():
                known = each._with_masters(each._given)
                outside = [x for x in outside if x not in known]
            self._outside |= {id(x): x for x in outside}
        seen.next_inspection = self._calls + seen.pause
        seen.pause = min(2 * seen.pause, LONGEST_PAUSE)

    def _report_outside(self) -> None:
        """Report the tensors that are found for the second time. Others, such as adversarial inputs, are temporary."""
        reported = set(self.unmixed)
        new = [x for key, x in self._outside.items() if key in self._suspects and x not in reported]
        self._suspects.update(self._outside)
        self._outside.clear()
        self.unmixed += new
        if new and len(reported) < PATIENCE:  # a script may have a tensor for each sample
            held = {x for optimizer in self.optimizers() for x in held_by(optimizer)}
            if mistake := judge_unmixed(new, self._tensors.parameters, shares_optimizer=not held.isdisjoint(new)):
                self.mistake = mistake

    def _check_declared(self) -> None:
        recent = self.optimizers(since=self._calls - PATIENCE)
        declared = {id(x) for each in self._declared for x in (each, *vars(each).values())}
        if recent and declared.isdisjoint(map(id, recent)):
            self._declared = ()
            self.mistake = (
                f"another optimizer ({type(recent[-1]).__name__}) now trains the model, but the rounds still use the "
                "state or the learning rate of the one that the mixer was given; create a new mixer with it"
            )

    def _after_backward(self, _: Tensor) -> None:
        """Until the mixer is first called, look for weights that change without any optimizer's ``step``."""
        if not self._warns or not self.is_mixed or self.optimizers():
            return
        trained = (p for p in self._tensors.parameters if p.requires_grad)
        if self._passes % (PATIENCE // 2) == 0 and (watched := changed_only_by_steps(self._tensors, trained)):
            sample = sample_parameter_values(watched)
            if len(self._samples) <= 2 and not any(equal_up_to_rounding(each, sample) for each in self._samples):
                self._samples.append(sample)
        self._passes += 1
        if len(self._samples) > 2:  # one change may be a load, or the first half of a step of SAM
            self.missed.warn(f"the weights changed during {self._passes} backward passes without a call of the mixer")


def changed_only_by_steps(tensors: ModelTensors, parameters: Iterable[nn.Parameter]) -> list[nn.Parameter]:
    """Return `parameters`, without those that a forward pass rescales to a ``max_norm``."""
    modules = [] if tensors.model is None else tensors.model.modules()
    rescaled = {p for module in modules if getattr(module, "max_norm", None) is not None for p in module.parameters()}
    return [p for p in parameters if p not in rescaled]


def held_by(optimizer: Optimizer) -> list[Tensor]:
    """Return the tensors in all parameter groups of an optimizer."""
    return [x for group in optimizer.param_groups for x in group["params"]]


def _reset_state(optimizer: Optimizer) -> None:
    optimizer.state.clear()
    if isinstance(optimizer, Adagrad):  # older versions of PyTorch create its state only in the constructor
        options = {name: optimizer.defaults[name] for name in ("initial_accumulator_value", "fused")}
        optimizer.state.update(Adagrad(held_by(optimizer), **options).state)


def _has_learning_rate(group: dict[str, Any]) -> bool:
    return isinstance(group.get("lr"), Tensor) or group.get("lr") != 0  # reading a tensor would wait for the GPU


def _install_hook() -> RemovableHandle:
    def notify(optimizer: Optimizer, has_closure: bool) -> None:
        for reference in Training._all:
            if (training := reference()) is not None:
                training._before_step(optimizer, has_closure=has_closure)

    uncompiled = exclude_from_compile(notify)

    def before_step(optimizer: Optimizer, arguments: Sequence[Any], keywords: dict[str, Any]) -> None:
        has_closure = callable(arguments[1] if len(arguments) > 1 else keywords.get("closure"))
        # Turning the compiler off takes longer than the checks do.
        (uncompiled if torch.compiler.is_compiling() else notify)(optimizer, has_closure)

    return observe_all_optimizers(before_step)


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
    """Return whether the mixer was given a part of a model, which is no mistake."""
    return any(tensors.issubset(p for _, p in nn.Module.named_parameters(x)) for x in living_modules(tensors))
