"""The package itself: its names, loaded when used, and its version."""

import importlib
import tomllib
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import get_type_hints

import pytest

import topokit


def test_every_public_name_exists():
    assert set(topokit.__all__) <= set(dir(topokit))
    for name in topokit.__all__:
        assert getattr(topokit, name) is not None
    assert topokit.Schedule is importlib.import_module("topokit.schedule").Schedule


def test_the_annotations_of_every_public_dataclass_can_be_evaluated():
    for name in topokit.__all__:
        public = getattr(topokit, name)
        if is_dataclass(public):
            assert get_type_hints(public).keys() >= {field.name for field in fields(public)}


def test_unknown_names_are_attribute_errors():
    with pytest.raises(AttributeError, match=r"topokit.* attribute .*analyse"):
        topokit.analyse  # noqa: B018


def test_the_version_is_that_of_the_distribution():
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert topokit.__version__ == project["version"]
