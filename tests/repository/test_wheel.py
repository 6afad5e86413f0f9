"""The wheel, unpacked and used from another folder, has all that a user gets."""

import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FILES, FOLDERS = ("pyproject.toml", "README.md", "LICENSE"), ("topokit", "trainer", "cli")

# In one process, as each would load the same.
JOURNEY = """
import runpy, sys, topokit
from topokit_cli.main import main
print(topokit.__file__)
main(["design", "--topology", "ring", "--nodes", "4", "-o", "ring.json"])
main(["analyze", "ring.json"])
sys.argv = ["topokit_trainer", "--help"]
runpy.run_module("topokit_trainer", run_name="__main__")
"""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    folder = tmp_path_factory.mktemp("wheel")
    build = "from setuptools.build_meta import build_wheel; build_wheel('dist')"  # as pip does
    # Built from a copy, so that no build folder is left behind, nor an old one found.
    for name in FILES:
        shutil.copy(ROOT / name, folder)
    for name in FOLDERS:
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__", "*.egg-info"))
    subprocess.run([sys.executable, "-c", build], cwd=folder, stdout=subprocess.DEVNULL, check=True)
    (built,) = folder.glob("dist/*.whl")
    return zipfile.ZipFile(built)


def test_it_has_three_packages_whole(wheel):
    names = wheel.namelist()
    roots = (ROOT, ROOT / "trainer", ROOT / "cli")
    modules = {str(path.relative_to(root)) for root in roots for path in root.glob("topokit*/**/*.py")}
    assert modules <= set(names)
    tops = {name.split("/")[0] for name in names}
    assert {top for top in tops if not top.endswith(".dist-info")} == {"topokit", "topokit_trainer", "topokit_cli"}
    assert {f"{package}/py.typed" for package in ("topokit", "topokit_trainer", "topokit_cli")} <= set(names)
    assert {"topokit/page/page.html", "topokit/page/page.css"} <= set(names)
    assert any(name.endswith(".schema.json") for name in names)
    (commands,) = (name for name in names if name.endswith("entry_points.txt"))
    assert "topokit = topokit_cli.main:main" in wheel.read(commands).decode()


def test_it_works_elsewhere(wheel, tmp_path):
    wheel.extractall(tmp_path / "installed")
    environment = os.environ | {"PYTHONPATH": str(tmp_path / "installed")}
    options = {"cwd": tmp_path, "env": environment, "capture_output": True, "text": True, "timeout": 100}
    done = subprocess.run([sys.executable, "-c", JOURNEY], **options)
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith(str(tmp_path / "installed"))
    assert "exact averaging" in done.stdout
    assert "usage: " in done.stdout
