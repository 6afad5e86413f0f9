"""Check that all ranks or sites have the same model, optimizer and settings."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from hashlib import sha256
from numbers import Real
from typing import Any, NamedTuple

from pydantic import BaseModel, JsonValue

from topokit.errors import join_with_and

# At most this many frozen parameters may differ and be copied, such as the embeddings and the head with a new token.
MAX_COPIED_PARAMETERS = 4
ABSENT = "absent"
SKETCH_TOLERANCE = 10  # the most by which rounding changes a number of a sketch; see `description.sketch`
SHOWN = 4  # the number of names that a message lists


class Description(BaseModel):
    """What sites or ranks must have in common to train one model.

    Attributes
    ----------
    tensors : dict
        The dtype and shape of each tensor. The names and their order must be equal.
    settings : dict
        Values from `plain`. A setting that only one side has is not compared, because libraries add settings.
    quantized : dict
        A sketch of each quantized parameter, as integers between spaces; logs of protocol 4 have a hash instead. These
        parameters are never copied.
    frozen : dict
        A fingerprint of each other frozen parameter. A few may differ; see `copied_parameters`.
    unsaved : dict
        A fingerprint of each buffer that the model does not save. These may differ; see `unequal_buffers`.
    """

    tensors: dict[str, str] = {}
    settings: dict[str, JsonValue] = {}
    quantized: dict[str, str] = {}
    frozen: dict[str, str] = {}
    unsaved: dict[str, str] = {}

    def with_settings(self, settings: Mapping[str, Any]) -> Description:
        """Return a copy that also has `settings`."""
        return self.model_copy(update={"settings": self.settings | {name: plain(x) for name, x in settings.items()}})


class Difference(NamedTuple):
    """The first entry in which two descriptions differ, with both values as text."""

    subject: str
    here: str
    there: str
    advice: str = ""

    def between(self, here: Sequence[str], there: Sequence[str]) -> str:
        """Return a sentence that names the sites or ranks on each side."""
        return self._advised(
            f"the {self.subject} is {self.here} on {join_with_and(here, SHOWN)}, "
            f"and {self.there} on {join_with_and(there, SHOWN)}"
        )

    def against(self, there: Sequence[str]) -> str:
        """Return a sentence about one site that differs from the sites `there`, which are right."""
        return self._advised(
            f"its {self.subject} is {self.here}, and must be {self.there}, as on {join_with_and(there, SHOWN)}"
        )

    def _advised(self, sentence: str) -> str:
        return f"{sentence}; {self.advice}" if self.advice else sentence


def first_difference(here: Description, there: Description) -> Difference | None:
    """Return the first difference that keeps two sites or ranks from training together, or None.

    Examples
    --------
    >>> one, same, other = (Description().with_settings({"lr": lr}) for lr in (1, 1.0, 0.1))
    >>> first_difference(one, same)
    >>> first_difference(other, one).between(["bonn"], ["lima", "oslo"])
    'the lr is 0.1 on bonn, and 1 on lima and oslo'
    """
    return next(_differences(here, there), None)


def _differences(here: Description, there: Description) -> Iterator[Difference]:
    for name in there.tensors | here.tensors:
        forms = here.tensors.get(name, ABSENT), there.tensors.get(name, ABSENT)
        if forms[0] != forms[1]:
            yield Difference(name, *forms)
    for number, names in enumerate(zip(here.tensors, there.tensors, strict=False)):
        if names[0] != names[1]:
            yield Difference(f"tensor number {number}", *names)
    for name in _unequal(here.settings, there.settings):
        yield Difference(name, _shown(here.settings[name]), _shown(there.settings[name]))
    for name in _unequal(here.quantized, there.quantized):
        sketches = here.quantized[name], there.quantized[name]
        if not _differ_by_rounding(*sketches):
            advice = "quantized weights are never copied, so load the same base model and quantize it in the same way"
            yield Difference(f"fingerprint of {name}", short_hash(sketches[0]), short_hash(sketches[1]), advice)
    copied = copied_parameters(here, there)
    common = len(here.frozen.keys() & there.frozen.keys())
    if len(copied) > min(MAX_COPIED_PARAMETERS, common / 2):
        advice = (
            f"{len(copied)} of {common} frozen parameters differ, so this is another base model. Load the same "
            "pretrained weights, and set the same seed before you create random frozen layers"
        )
        yield Difference(f"fingerprint of {copied[0]}", here.frozen[copied[0]], there.frozen[copied[0]], advice)


def _differ_by_rounding(one: str, other: str) -> bool:
    try:
        return all(abs(int(x) - int(y)) <= SKETCH_TOLERANCE for x, y in zip(one.split(), other.split(), strict=True))
    except ValueError:  # a hash
        return False


def copied_parameters(here: Description, there: Description) -> list[str]:
    """Return the names of the frozen parameters that one side has to copy from the other."""
    return _unequal(here.frozen, there.frozen)


def unequal_buffers(here: Description, there: Description) -> list[str]:
    """Return the names of the unsaved buffers that both sides have, with different values."""
    return _unequal(here.unsaved, there.unsaved)


def _unequal(here: Mapping[str, Any], there: Mapping[str, Any]) -> list[str]:
    return [name for name, value in there.items() if here.get(name, value) != value]


def _shown(value: JsonValue) -> str:
    return "none" if value is None else str(value)


def plain(value: Any) -> JsonValue:
    """Convert a setting to a JSON value that does not depend on how the setting was written.

    Examples
    --------
    >>> plain((1.0, 3 * 1e-4, float("inf"))), plain({"b", "a"})
    ([1, 0.0003, 'inf'], ['a', 'b'])
    """
    if hasattr(value, "tolist"):  # tensors, and NumPy's arrays and numbers
        value = value.tolist()
    if value is None or isinstance(value, bool | int | str):
        return value
    if isinstance(value, Real):
        number = float(f"{float(value):.12g}")
        if not math.isfinite(number):
            return str(number)
        return int(number) if number.is_integer() and abs(number) < 2**53 else number
    if isinstance(value, Mapping):
        return {str(key): plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set):
        items = [plain(item) for item in value]
        return sorted(items, key=str) if isinstance(value, set) else items
    # The text of other objects may contain their address, which differs between processes.
    return str(value) if type(value).__module__ == "torch" else type(value).__name__


def short_hash(data: str | bytes) -> str:
    """Return 16 hexadecimal digits that depend on `data`. Checkpoints and logs store them, so they must not change."""
    return sha256(data.encode() if isinstance(data, str) else data).hexdigest()[:16]
