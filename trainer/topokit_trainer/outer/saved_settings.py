"""The settings that a mixer's state records, and what may differ when the state is loaded."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from dataclasses import asdict
from hashlib import sha256
from typing import Any

from topokit.errors import InputError
from topokit_trainer.outer import OuterStep
from topokit_trainer.parameters.rows import ParameterRows
from topokit_trainer.specs import parse_compressor, parse_sparsity

# With these changed, the saved tensors keep their meaning.
ADJUSTABLE = frozenset({"every", "outer lr", "outer momentum", "overlap"})


def settings_of(
    every: int, outer: OuterStep | None, compressor: str | None, rows: ParameterRows | None = None
) -> dict[str, Any]:
    """Return settings as plain values, which ``torch.load`` accepts; pass `rows` to record the model's layout too.

    Examples
    --------
    >>> settings_of(4, None, "top-k:0.10")
    {'every': 4, 'outer': None, 'compressor': 'top-k:0.1'}
    """
    settings: dict[str, Any] = {
        "every": every,
        "outer": None if outer is None else outer.method,
        "compressor": None if compressor is None else _normalized(compressor),
    }
    if outer is not None:
        assert outer.lr is not None
        if outer.is_sparse:  # with the defaults filled in
            settings["compressor"] = str(parse_sparsity(compressor))
        settings["outer lr"] = float(outer.lr)
        settings["outer momentum"] = None if outer.momentum is None else float(outer.momentum)
        settings["fragments"] = int(outer.fragments)
        settings["overlap"] = int(outer.overlap)
        settings["mix_momentum"] = bool(outer.mix_momentum)
    if rows is not None:
        places = [(slot.stack, slot.columns.start, slot.place.shape, slot.place.stride()) for slot in rows.slots]
        layout = sha256(repr(places).encode()).hexdigest()[:8]
        values = sum(slot.place.numel() for slot in rows.slots)
        settings["parameters"] = f"{values} values in {len(places)} tensors, layout {layout}"
    return settings


def step_settings(every: int, outer: OuterStep | None, compressor: str | None) -> dict[str, Any]:
    """Return the settings of rounds that all sites or ranks must have in common, for a `Description`."""
    fields = {"method": None} if outer is None else asdict(outer)
    normalized = settings_of(every, outer, compressor)["compressor"]
    return {"number of local steps": every, **outer_settings(fields), "compressor": normalized}


def outer_settings(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Name the fields of an `OuterStep` for a `Description`. Where the state is kept may differ."""
    compared = {name: value for name, value in fields.items() if name != "offload"}
    return {"outer step" if name == "method" else f"outer {name}": value for name, value in compared.items()}


def _normalized(compressor: str) -> str:
    stages = []
    for stage in parse_compressor(compressor, "compressor"):
        numbers = ",".join(f"{number:g}" for number in stage.numbers)
        stages.append(f"{stage.name}:{numbers}" if numbers else stage.name)
    return "+".join(stages)


def check_settings(saved: Mapping[str, Any] | None, own: Mapping[str, Any]) -> None:
    """Compare the settings of a saved state with the current ones.

    Warn if only `ADJUSTABLE` settings differ, and raise `InputError` if others do. `saved` is None for old states,
    which are accepted.

    Examples
    --------
    >>> check_settings({"outer": "diloco"}, {"outer": "gasloc"})  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    topokit.errors.InputError: the state was saved with other settings: outer was 'diloco' and is 'gasloc'; ...
    """
    if saved is None:
        return
    changed = [name for name in own if name in saved and saved[name] != own[name]]
    if not changed:
        return
    differences = ", ".join(f"{name} was {saved[name]!r} and is {own[name]!r}" for name in changed)
    problem = f"the state was saved with other settings: {differences}"
    if not ADJUSTABLE.issuperset(changed):
        raise InputError(f"{problem}; use the settings of the saved run, or load only the model and start a new mixer")
    warnings.warn(f"{problem}; the run resumes with the new settings", RuntimeWarning, stacklevel=3)
