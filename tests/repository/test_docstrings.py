"""The main entry points have complete docstrings, by numpydoc's validator."""

import inspect
from pathlib import Path
from pkgutil import resolve_name

import pytest

import topokit

pytestmark = pytest.mark.integration

NAMES = [f"topokit.{name}" for name in topokit.__all__ if inspect.isfunction(getattr(topokit, name))]
NAMES += [f"topokit_trainer.{name}" for name in ("train", "sweep", "GossipMixer")]
IGNORED = {"ES01"}  # it asks for an extended summary, which for simple functions would repeat the other sections
BIBLIOGRAPHY = (Path(__file__).parents[2] / "docs" / "bibliography.md").read_text(encoding="utf-8")


def sections_of(name):
    from numpydoc.docscrape import NumpyDocString  # only the extra dev has it, and `make test` collects this file

    return NumpyDocString(inspect.getdoc(resolve_name(name)))


@pytest.mark.parametrize("name", NAMES)
def test_the_validator_finds_no_error(name):
    from numpydoc.validate import validate

    assert [(code, message) for code, message in validate(name)["errors"] if code not in IGNORED] == []


@pytest.mark.parametrize("name", NAMES)
def test_no_section_is_missing(name):
    sections = sections_of(name)
    result = "Attributes" if inspect.isclass(resolve_name(name)) else "Returns"
    assert [title for title in ("Parameters", result, "Raises", "See Also", "Examples") if not sections[title]] == []


@pytest.mark.parametrize("name", NAMES)
def test_related_functions_exist_and_papers_are_in_the_bibliography(name):
    sections = sections_of(name)
    for [(related, _)], _ in sections["See Also"]:
        assert callable(resolve_name(related))
    for reference in " ".join(sections["References"]).split(".. [")[1:]:
        assert f"]({reference.split()[-1]})" in BIBLIOGRAPHY
