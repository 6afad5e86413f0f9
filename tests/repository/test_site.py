"""The site of docs/: it builds without a warning, has every page, typesets equations, and needs no network."""

import re
import runpy
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[2]
LOADED = re.compile(r"<(?:script|img|iframe)[^>]*\bsrc=\"?([^\s\">]+)|<link[^>]*\bhref=\"?([^\s\">]+)")
CONFIGURATION = (ROOT / "mkdocs.yml").read_text(encoding="utf-8").partition("theme:")[0]  # ends with the navigation
NAVIGATION = re.findall(r": (\S+\.md)$", CONFIGURATION, re.MULTILINE)


def build(folder, reference):
    for name in ("mkdocs.yml", "CHANGELOG.md"):
        shutil.copy(ROOT / name, folder)
    shutil.copytree(ROOT / "docs", folder / "docs")
    for package in ("topokit", "trainer"):
        (folder / package).symlink_to(ROOT / package)
    if not reference:  # it takes three quarters of the time, and `make docs` refuses one that is broken
        for page in (folder / "docs" / "api").iterdir():
            page.write_text(page.read_text().partition(":::")[0])
    command = [sys.executable, "-m", "zensical", "build", "--strict"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stdout + done.stderr
    return folder / "build" / "site"


@pytest.mark.skipif(not all(map(find_spec, ["zensical", "math_core"])), reason="needs the extra dev")
@pytest.mark.parametrize("reference", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_the_site_is_whole_and_needs_no_network(tmp_path, reference):
    site = build(tmp_path, reference)
    for page in NAVIGATION:
        text = (site / page).with_suffix(".html").read_text(encoding="utf-8")
        loaded = ["".join(found) for found in LOADED.findall(text)]
        assert loaded
        assert not [address for address in loaded if re.match(r"(https?:)?//", address)]
        assert "arithmatex" not in text, f"{page} has an equation that is not typeset"
    assert '<math display="block">' in (site / "algorithms.html").read_text(encoding="utf-8")
    releases = re.findall(r"^## (\d\S+)", (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"), re.MULTILINE)
    assert releases[-1] in (site / "changelog.html").read_text(encoding="utf-8")
    assert not list(site.glob("*.py")), "build scripts are published"
    assert (site / "examples" / "gossip.py").exists()
    papers = (site / "papers.html").read_text(encoding="utf-8")
    assert 'href="../' not in papers, "a link leaves the site"
    assert "<code>tests/support/oracles/equations.py</code>" in papers
    assert "builds this page" not in (site / "api" / "topokit.html").read_text(encoding="utf-8")


def test_the_reference_links_to_its_docstrings_in_a_clone():
    script = runpy.run_path(str(ROOT / "docs" / "generate_api.py"))
    for page in script["PAGES"]:
        text = page.read_text(encoding="utf-8")
        assert script["with_links"](text) == text, "run python docs/generate_api.py"
        links = re.findall(r"\[`([\w.]+)`\]\((\S+\.py)\)", text)
        assert links
        for name, file in links:
            source = (page.parent / file).read_text(encoding="utf-8")
            assert re.search(rf"^(def|class) {name.split('.')[-1]}\b", source, re.MULTILINE), (name, file)


def test_every_page_for_users_is_in_the_navigation():
    pages = {page.relative_to(ROOT / "docs").as_posix() for page in (ROOT / "docs").rglob("*.md")}
    assert sorted(NAVIGATION) == sorted(pages - {"architecture.md"})
