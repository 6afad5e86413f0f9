"""Find out which buffers and frozen parameters of a replica change. `common.parameters.untrained` has their rule.

A change through ``.data`` shows only in the values, so these are hashed. The longer a tensor has been constant, the
less often it is hashed: 1, 2, 4, 8 ... rounds after its last change, and at least every `LONGEST_PAUSE` steps.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim.swa_utils import AveragedModel

from topokit.errors import InputError, join_with_and
from topokit_trainer.common.logger import logger, warn
from topokit_trainer.common.parameters.rows import local_part
from topokit_trainer.common.parameters.untrained import (
    MAX_LISTED_TENSORS,
    NORM_STATISTIC_NAMES,
    Kind,
    classify_untrained_tensors,
    is_far_from_mean,
    warn_state_may_not_fit_mean,
)
from topokit_trainer.common.ranks.raw_bytes import ordered_fingerprints
from topokit_trainer.common.torch_private import names_of_unset_buffers
from topokit_trainer.mixer.fingerprints import plain_tensors
from topokit_trainer.mixer.model_tensors import ModelTensors

LONGEST_PAUSE = 256  # steps; hashing reads the frozen weights once, as each forward pass does
LARGE = 1 << 24  # bytes; frozen parameters beyond this size, and beyond that of the trained ones, are a base model
FAR = 0.5  # relative distance from the mean; two unrelated matrices are at 0.7 from theirs


class UntrainedState:
    """The saved buffers and the frozen parameters of a replica, by name, and the rounds in which they last changed.

    Buffers that the model does not save are not included, because rounds never send them.

    Parameters
    ----------
    frozen : callable
        Returns the parameters that have never been trained.
    """

    def __init__(self, tensors: ModelTensors, frozen: Callable[[], list[nn.Parameter]], steps_per_round: int) -> None:
        self._tensors = tensors
        self._frozen = frozen
        self._longest_pause = max(LONGEST_PAUSE // steps_per_round, 2)
        self._names = {parameter: name for name, parameter in tensors.named_parameters().items()}
        self._kinds: dict[str, Kind] = {}
        self._buffers: dict[str, tuple[nn.Module, str]] = {}  # by attribute, because modules may replace their buffers
        self._seen: dict[str, str] = {}  # the last fingerprint of each tensor
        self._changed_in: dict[str, int] = {}
        self._first_round = 0
        self._has_stepped = False
        self._copied: dict[str, bool] = {}  # for each tensor that has travelled, whether a warning may still name it

    # The tensors

    def _known(self) -> dict[str, Tensor]:
        found: dict[str, Any] = {self._names[parameter]: parameter for parameter in self._frozen()}
        found |= {name: getattr(module, attribute, None) for name, (module, attribute) in self._buffers.items()}
        return {name: x for name, x in found.items() if x is not None and not is_lazy(x) and x.layout == torch.strided}

    def _search(self) -> dict[str, Tensor]:
        """Return `_known`, after looking through the model for new buffers. In a large model, that takes a while."""
        owner = self._tensors.with_buffers
        buffers = self._tensors.named_buffers(saved=True)
        if buffers.keys() != self._buffers.keys():
            places = {x: (one, name) for one in owner.modules() for name, x in one.named_buffers(recurse=False)}
            self._buffers = {name: places[x] for name, x in buffers.items()}
        found = self._known()
        if not found.keys() <= self._kinds.keys():
            self._tensors.reshard()
            kinds = classify_untrained_tensors(owner, set(self._names) - set(self._frozen()))
            self._kinds |= {name: kinds.get(x, Kind.FOLLOWED) for name, x in found.items()}
        return found

    def names(self, *kinds: Kind) -> list[str]:
        """Return the names of the tensors of some kinds."""
        return [name for name in self._search() if self._kinds[name] in kinds]

    def may_be_followed(self) -> bool:
        """Return whether there is a tensor of the kind `Kind.FOLLOWED`, or a buffer that may be set to one later."""
        model = self._tensors.model
        modules = [] if model is None else model.modules()
        unset = {name for module in modules for name in names_of_unset_buffers(module)}
        return bool(self.names(Kind.FOLLOWED) or unset.difference(NORM_STATISTIC_NAMES))

    def kind(self, name: str) -> Kind:
        """Return the kind of a tensor that `names` or `values` has returned."""
        return self._kinds[name]

    def values(self, names: Iterable[str]) -> dict[str, Tensor]:
        """Return writable views of this rank's part of some tensors. Call `after_write` after changing them.

        Tensors that are unknown, empty or quantized are left out.
        """
        names = list(names)
        found = self._known() if all(name in self._kinds for name in names) else self._search()
        parts = {name: plain_tensors([found[name]]) for name in names if name in found}
        return {name: views[0] for name, views in parts.items() if len(views) == 1}

    def after_write(self) -> None:
        """Make FSDP2 use the frozen parameters that were just written."""
        self._tensors.reshard()

    @torch.no_grad()
    def write(self, values: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Overwrite tensors, and return the `values` of those that were written.

        A tensor with another shape is a cache that has grown, and is left alone.
        """
        written = {name: x for name, x in self.values(values).items() if x.shape == values[name].shape}
        for name, tensor in written.items():
            tensor.copy_(values[name])
        self.after_write()
        return written

    def is_buffer(self, name: str) -> bool:
        """Return whether a tensor that `names` or `values` has returned is a buffer."""
        return name in self._buffers

    def parameters(self, names: Collection[str]) -> list[nn.Parameter]:
        """Return the frozen parameters among some tensors."""
        return [parameter for parameter in self._frozen() if self._names[parameter] in names]

    def fingerprints(self, names: Iterable[str]) -> dict[str, str]:
        """Return the present fingerprints of `values`."""
        values = self.values(names)
        return dict(zip(values, ordered_fingerprints(values.values()), strict=True))

    # Changes

    def restart(self, round_number: int) -> None:
        """Treat the present values as given, and not as a change. Use this after the model was set from outside."""
        self._first_round = round_number
        self._has_stepped = False
        self._seen = self.fingerprints(filter(self.is_buffer, self._watched()))

    def after_step(self) -> None:
        """Hash the frozen parameters after the first step. Until then, a script may load or quantize them."""
        if not self._has_stepped:
            self._has_stepped = True
            new = [name for name in self._watched() if name not in self._seen and not self.is_buffer(name)]
            self._seen |= self.fingerprints(new)

    def compare_frozen(self, gather: Callable[[dict[str, str]], list[dict[str, str]]]) -> None:
        """Count the frozen parameters that differ between replicas as changed. Call this after the first step.

        This finds a change in the first step, which `after_step` cannot tell from a load.
        """
        self.after_step()
        own = {name: found for name, found in self._seen.items() if not self.is_buffer(name)}
        for theirs in gather(own):
            self._seen |= {name: "" for name, found in own.items() if theirs.get(name, found) != found}

    def _watched(self) -> list[str]:
        return self.names(Kind.MOVING_AVERAGE, Kind.FOLLOWED)

    def is_due(self, round_number: int, name: str | None = None) -> bool:
        """Return whether a tensor is hashed in a round. Without a `name`, return this for a constant tensor."""
        return self.is_due_since(round_number, max(self._changed_in.get(name or "", 0), self._first_round))

    def is_due_since(self, round_number: int, last_change: int) -> bool:
        """Return whether a tensor that last changed in round `last_change` is hashed in a round."""
        pause = min(max(round_number - last_change, 1), self._longest_pause)
        # With powers of two, a tensor is due whenever one with an earlier change is.
        return round_number % (1 << pause.bit_length() - 1) == 0

    def changes(self, names: Iterable[str]) -> dict[str, str]:
        """Return the fingerprints of those of the tensors that have changed since they were last recorded."""
        # A buffer without a fingerprint is new, whereas such a parameter has only not been hashed yet.
        now = self.fingerprints(name for name in names if name in self._seen or self.is_buffer(name))
        changes = {name: found for name, found in now.items() if found != self._seen.get(name)}
        frozen = [name for name in changes if not self.is_buffer(name) and self._kinds[name] is Kind.FOLLOWED]
        if self._is_base_model(frozen):
            warn(
                f"the frozen {join_with_and(frozen, MAX_LISTED_TENSORS)} changed, "
                "as when an adapter is merged and unmerged. They are too "
                "large to copy in every round, so each model keeps its own, as with DistributedDataParallel"
            )
            for name in frozen:  # they are not hashed again
                del self._seen[name], changes[name]
        return changes

    def _is_base_model(self, names: list[str]) -> bool:
        size = sum(x.nbytes for x in self.values(names).values()) if names else 0
        return size > LARGE and size > sum(local_part(x).nbytes for x in self._names if x.requires_grad)

    def record(self, changes: Mapping[str, str], round_number: int) -> None:
        """Record the fingerprints that some tensors have got in a round."""
        if new := changes.keys() - self._changed_in.keys():
            self._warn_if_trained(new)
        self._seen |= changes
        self._changed_in |= dict.fromkeys(changes, round_number)

    def _warn_if_trained(self, changed: Collection[str]) -> None:
        if names := [self._names[p] for p in self.parameters(changed) if p.grad is not None]:
            warn(
                f"the frozen {join_with_and(names, MAX_LISTED_TENSORS)} got gradients and changed, "
                "but not in an optimizer's step, so "
                "rounds do not average them. If they are trained, set requires_grad before you create the mixer"
            )

    def known_to_change(self) -> set[str]:
        """Return the names of the tensors of which a change has been recorded."""
        return set(self._changed_in)

    def changed(self) -> set[str]:
        """Return `known_to_change`, and the names of other tensors that have changed. This hashes all of those."""
        return {*self._changed_in, *self.changes(name for name in self._watched() if name not in self._changed_in)}

    # Messages for the user

    def note_copied(self, values: Mapping[str, Tensor], *, tell: bool) -> None:
        """Record that tensors differed between replicas, and were copied. If `tell` is set, log their names once."""
        new = {name: x for name, x in values.items() if name not in self._copied}
        self._copied |= {name: x.is_floating_point() for name, x in new.items()}
        if new and tell:
            size = sum(x.nbytes for x in new.values())
            logger.info(
                f"rounds also copy {join_with_and(new, MAX_LISTED_TENSORS)} from one model to the others ({size:,} "
                "bytes)"
            )

    def warn_of_misfit(self, source: str, own: Sequence[Tensor], means: Sequence[Tensor]) -> None:
        """Warn once of the floating-point tensors that rounds copy, if the `own` parameters are far from the mean."""
        names = [name for name, is_new in self._copied.items() if is_new]
        if names and is_far_from_mean(own, means):
            self._copied = dict.fromkeys(self._copied, False)
            warn_state_may_not_fit_mean(names, source)

    def warn_of_distant_means(self, means: Mapping[str, Tensor], own: Mapping[str, Tensor]) -> None:
        """Warn of the matrices that count as moving averages, although this replica's `own` are far from the mean."""
        # Vectors are left out, because a bias near zero may be far from its mean without harm.
        matrices = [name for name, x in own.items() if self._kinds[name] is Kind.MOVING_AVERAGE and x.ndim > 1]
        if distant := [name for name in matrices if _is_far(means[name], own[name])]:
            warn(
                f"the averaged model has the mean of {join_with_and(distant, MAX_LISTED_TENSORS)}, "
                "which looks like a moving average of "
                "the weights, but differs widely between the models. If it is other state, such as a codebook, keep "
                "it in a buffer with a name of its own, so that rounds copy it from one model"
            )

    # Checkpoints

    def state_dict(self) -> dict[str, Any]:
        """Return the record of changes. A constant parameter has no entry, as a resumed run may quantize it anew."""
        changed = self.changed()
        seen = {name: found for name, found in self._seen.items() if name in changed or self.is_buffer(name)}
        return {"seen": seen, "changed in": dict(self._changed_in), "first round": self._first_round}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the record of changes."""
        self._seen = dict(state["seen"])
        self._changed_in = dict(state["changed in"])
        self._first_round = state["first round"]
        self._has_stepped = False


def _is_far(mean: Tensor, own: Tensor) -> bool:
    if not own.is_floating_point():
        return False
    own = own.float()
    return bool(torch.dist(mean.to(own), own) > FAR * own.norm())


def has_nan(tensors: Iterable[Tensor]) -> bool:
    """Return whether any value is NaN. Infinite values are allowed, as in masks and in the bounds of ranges."""
    flags = [x.isnan().any() for x in tensors if x.is_floating_point() or x.is_complex()]
    return bool(flags) and bool(torch.stack([flag.to(flags[0].device) for flag in flags]).any())


def refuse_unfrozen_average(model: nn.Module | None) -> None:
    """Refuse an `AveragedModel` whose parameters look trained, so that outer steps would move them."""
    for name, module in () if model is None else model.named_modules():
        if isinstance(module, AveragedModel) and any(parameter.requires_grad for parameter in module.parameters()):
            raise InputError(
                f"the parameters of the AveragedModel {name} require gradients, so outer steps would move them "
                "away from the average; call requires_grad_(False) on it before you create the mixer"
            )
