"""Support optimizers that update their own copies of the parameters, and then overwrite the model with them.

Such an optimizer undoes every gossip round, unless its master copies are mixed too. `masters_of` finds the copies for
`ParameterRows`, and `UndoneRounds` warns if the user has not passed them to the mixer.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TypeAlias

import torch
from torch import Tensor, nn

from topokit.errors import InputError
from topokit_trainer.common.messages import warn
from topokit_trainer.common.parameters.rows import Masters, sample_of

MasterWeights: TypeAlias = Iterable[Tensor] | Mapping[nn.Parameter, Tensor] | Masters

# An optimizer step has undone a gossip round if less than this fraction of the round's change remains after the step.
LEFT = 0.25
LEFT_OF_ONE_STEP = 0.1  # replaces LEFT if a round follows every step
LARGER = 3  # a round's change must be this many times an ordinary step, or a step could undo it by chance


def masters_of(given: MasterWeights | None, parameters: Sequence[nn.Parameter]) -> Masters | None:
    """Return a function that maps a parameter to its master copy or None, and rejects copies of the wrong shape.

    Examples
    --------
    >>> weight = nn.Parameter(torch.ones(2, dtype=torch.bfloat16))
    >>> masters_of([weight.detach().float()], [weight])(weight)
    tensor([1., 1.])
    """
    if given is None:
        return None
    find = _as_function(given, parameters)

    def checked(parameter: nn.Parameter) -> Tensor | None:
        master = find(parameter)
        if master is None or (isinstance(master, Tensor) and master.shape == parameter.shape):
            return master
        found = f"has shape {tuple(master.shape)}" if isinstance(master, Tensor) else f"is a {type(master).__name__}"
        raise InputError(
            f"in master_weights, the copy of a parameter of shape {tuple(parameter.shape)} {found}; pass tensors of "
            "the parameters' shapes, in the order of model.parameters()"
        )

    for parameter in parameters:
        checked(parameter)
    return checked


def _as_function(given: MasterWeights, parameters: Sequence[nn.Parameter]) -> Masters:
    if isinstance(given, Mapping):
        if not all(isinstance(key, Tensor) for key in given):
            raise InputError("the keys of master_weights must be the parameters themselves, not their names")
        return given.get
    if not isinstance(given, Iterable):
        if not callable(given):
            raise InputError(f"master_weights must be tensors, a dict or a function; got {type(given).__name__}")
        return given
    copies = list(given)
    trained = [parameter for parameter in parameters if parameter.requires_grad]
    for owners in (parameters, trained):
        if len(copies) == len(owners):
            return dict(zip(owners, copies, strict=True)).get
    raise InputError(
        f"master_weights has {len(copies)} tensors, but the model trains {len(trained)} parameters; pass one copy for "
        "each, or a dict from parameters to their copies"
    )


class UndoneRounds:
    """Warns once if an optimizer step restores the parameters to their values from before a gossip round.

    It samples a few values in rounds 1, 2, 4, 8 and so on, so its cost is negligible in a long run.

    Parameters
    ----------
    every_step : bool
        Whether a round follows every step. On very heterogeneous data, a normal step can then reverse a round's whole
        change. In that case, only half-precision parameters are checked, because they are the usual reason for master
        copies.
    """

    def __init__(self, parameters: Sequence[nn.Parameter], *, every_step: bool) -> None:
        self._parameters = [p for p in parameters if not every_step or p.element_size() <= 2]
        self._every_step = every_step
        self._rounds = 0
        self._before: Tensor | None = None
        self._after: Tensor | None = None
        # After a step that seems to have undone a round: the sampled values, and the size of the round's change.
        self._suspect: tuple[Tensor, float] | None = None

    def before_round(self) -> None:
        """Call this before a round changes the parameters."""
        watched = bool(self._parameters) and (self._rounds + 1).bit_count() == 1
        self._before = sample_of(self._parameters) if watched else None

    def after_round(self) -> None:
        """Call this when a round has changed the parameters."""
        self._rounds += 1
        if self._before is not None:
            self._after = sample_of(self._parameters)

    def after_step(self) -> None:
        """Call this after every optimizer step, before `before_round`."""
        if self._suspect is not None:
            values, change = self._suspect
            self._suspect = None
            if change > LARGER * torch.dist(sample_of(self._parameters), values):
                self._warn()
        if self._before is None or self._after is None:
            return
        values = sample_of(self._parameters)
        if values.shape != self._before.shape:  # the next round refuses the resized parameter
            return
        change = float(torch.dist(self._after, self._before))
        left = float(torch.dist(values, self._before))
        self._after = None
        if self._every_step and left < LEFT_OF_ONE_STEP * change:
            self._warn()
        elif not self._every_step and left < LEFT * change:
            # Decide after the next step, which follows no round and so shows the size of an ordinary step.
            self._suspect = values, change

    def _warn(self) -> None:
        self._parameters = []
        self._before = None
        warn(
            "an optimizer step has undone a round of gossip: the parameters are back at their values from before "
            "the round. If the optimizer keeps its own copies of the parameters, such as float32 master weights, pass "
            "the copies to the mixer as master_weights=..."
        )
