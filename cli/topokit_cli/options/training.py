"""The settings of `TrainConfig` as command-line options."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import fields, make_dataclass
from typing import get_type_hints

from topokit_cli.options.shared import option
from topokit_trainer.runner.config import CHOICES, TYPES, TrainConfig, help_of
from topokit_trainer.runner.settings import flag


def settings_options(only: Collection[str] = ()) -> type:
    """Build a dataclass with one command-line option per field of `TrainConfig`.

    If `only` is given, the class has just those fields, and each defaults to None.
    """
    hints = get_type_hints(TrainConfig)
    made = []
    for f in fields(TrainConfig):
        if only and f.name not in only:
            continue
        text = help_of(f)
        text = f"{text[0].upper()}{text[1:]}."
        heading = f.metadata["group"] or None
        if only:
            made.append((f.name, hints[f.name] | None, option(None, flag(f.name), text)))
        elif TYPES[f.name] is bool:
            made.append((f.name, bool, option(False, flag(f.name), text, heading=heading)))
        else:  # declared as a string, because a sweep passes several values
            default = None if f.default is None else str(f.default)
            metavar = "|".join(CHOICES.get(f.name, [TYPES[f.name].__name__.lower()]))
            flags = "--out -o" if f.name == "out" else flag(f.name)
            made.append((f.name, str | None, option(default, flags, text, f"<{metavar}>", heading)))
    return make_dataclass("Settings", made)
