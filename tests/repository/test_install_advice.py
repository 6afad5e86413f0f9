"""On PyPI, the name topokit belongs to another project. Nothing may advise installing it from there."""

import json
import re
from importlib import metadata
from pathlib import Path
from types import SimpleNamespace

import pytest

from topokit.errors import how_to_install

ROOT = Path(__file__).parents[2]
FOLDERS = ("topokit", "trainer", "cli", "docs")
SUFFIXES = {".py", ".md", ".ipynb", ".html", ".toml", ".yml", ".yaml", ".sh"}
# An extra of the name is wrong wherever it stands, also if the command is split over lines.
FROM_PYPI = re.compile(r"""(pipx? install|uv add)( -\S+)* ['"]?topokit\b|topokit\[""")


@pytest.mark.parametrize("text", ["pip install topokit", "pip install -U 'topokit[plot]'", "uv add topokit==0.3"])
def test_the_advice_is_recognized(text):
    assert FROM_PYPI.search(text)


def test_no_message_or_page_installs_from_pypi():
    files = [*ROOT.glob("*.md"), *(file for folder in FOLDERS for file in (ROOT / folder).rglob("*"))]
    texts = {file: file.read_text(encoding="utf-8") for file in files if file.suffix in SUFFIXES}
    assert ROOT / "README.md" in texts
    assert [file for file, text in texts.items() if FROM_PYPI.search(text)] == []


@pytest.mark.parametrize(
    ("origin", "advice"),
    [
        ({"url": "file:///src", "dir_info": {"editable": True}}, 'pip install -e ".[plot]" in your clone'),
        ({"url": "file:///t.whl", "archive_info": {}}, '[plot] @ file:///t.whl"'),
        (
            {"url": "https://example.org/t", "vcs_info": {"vcs": "git", "commit_id": "1a"}},
            '[plot] @ git+https://example.org/t@1a"',
        ),
        (None, "again from the same source, with the extra [plot]"),
    ],
)
def test_the_advice_for_an_extra_fits_the_installation(monkeypatch, origin, advice):
    installed = SimpleNamespace(read_text=lambda _: origin and json.dumps(origin))
    monkeypatch.setattr(metadata, "distribution", lambda _: installed)
    assert advice in how_to_install("plot")
