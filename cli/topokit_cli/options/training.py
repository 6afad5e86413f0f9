"""The settings of `TrainConfig` as command-line options."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import fields, make_dataclass
from typing import get_type_hints

from topokit_cli.options.shared import option
from topokit_trainer.runner.config.settings import option_flag
from topokit_trainer.runner.config.train_config import (
    DEFAULTS,
    SETTING_CHOICES,
    SETTING_TYPES,
    TIMING_SETTINGS,
    TrainConfig,
    setting_help_text,
)


def make_settings_dataclass(only: Collection[str] = ()) -> type:
    """Build a dataclass with one command-line option per field of `TrainConfig`.

    If `only` is given, the class has just those fields, and each defaults to None.
    """
    hints = get_type_hints(TrainConfig)
    option_fields = []
    for field in fields(TrainConfig):
        if only and field.name not in only:
            continue
        if field.name in TIMING_SETTINGS:  # `TimingOptions` has them
            continue
        text = setting_help_text(field)
        text = f"{text[0].upper()}{text[1:]}."
        if field.name == "lr" and not only:  # only a sweep can tune it
            text += " Pass 'tune' to search for it."
        heading = field.metadata["group"] or None
        if only:
            option_fields.append((field.name, hints[field.name] | None, option(None, option_flag(field.name), text)))
        elif SETTING_TYPES[field.name] is bool:
            option_fields.append((field.name, bool, option(False, option_flag(field.name), text, heading=heading)))
        else:  # declared as a string, because a sweep passes several values
            default = None if DEFAULTS[field.name] is None else str(DEFAULTS[field.name])
            metavar = "|".join(SETTING_CHOICES.get(field.name, [SETTING_TYPES[field.name].__name__.lower()]))
            flags = "--out -o" if field.name == "out" else option_flag(field.name)
            option_fields.append((field.name, str | None, option(default, flags, text, f"<{metavar}>", heading)))
    return make_dataclass("Settings", option_fields)
