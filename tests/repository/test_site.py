"""The site of docs/: it builds without a warning, has every page, and loads nothing from elsewhere."""

import re
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
LOADED = re.compile(r"<(?:script|img|iframe)[^>]*\bsrc=\"?([^\s\">]+)|<link[^>]*\bhref=\"?([^\s\">]+)")


@pytest.mark.skipif(find_spec("zensical") is None, reason="needs zensical, which comes with the extra dev")
@pytest.mark.parametrize("reference", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_the_site_is_whole_and_needs_no_network(tmp_path, reference):
    shutil.copy(ROOT / "mkdocs.yml", tmp_path)
    shutil.copytree(ROOT / "docs", tmp_path / "docs")
    for package in ("topokit", "trainer"):
        (tmp_path / package).symlink_to(ROOT / package)
    if not reference:  # it takes three quarters of the time, and `make docs` refuses one that is broken
        page = tmp_path / "docs" / "python.md"
        page.write_text(re.sub("^::: .*", "", page.read_text(), flags=re.MULTILINE))
    command = [sys.executable, "-m", "zensical", "build", "--strict"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stdout + done.stderr
    for page in (ROOT / "docs").rglob("*.md"):
        built = tmp_path / "build" / "site" / page.relative_to(ROOT / "docs").with_suffix(".html")
        text = built.read_text(encoding="utf-8")
        loaded = ["".join(found) for found in LOADED.findall(text)]
        assert loaded
        assert not [address for address in loaded if re.match(r"(https?:)?//", address)]
