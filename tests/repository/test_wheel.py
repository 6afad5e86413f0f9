"""The wheel has all that a user gets, and both it and the editable install work from another folder."""

import os
import re
import shutil
import subprocess
import sys
import zipfile
from contextlib import chdir
from email import message_from_bytes
from pathlib import Path

import pytest
from hatchling.build import build_editable, build_wheel
from packaging.requirements import Requirement

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[2]
PACKAGES = [ROOT / "topokit", ROOT / "trainer" / "topokit_trainer", ROOT / "cli" / "topokit_cli"]

# In one process, as each would load the same.
JOURNEY = """
import runpy, shlex, sys, topokit
from topokit_cli.main import main
print(topokit.__file__)
for command in sys.argv[1:]:
    assert main(shlex.split(command)) == 0, command
sys.argv = ["topokit_trainer", "--help"]
runpy.run_module("topokit_trainer", run_name="__main__")
"""


FIND = """
import importlib.util, site, sys
site.addsitedir(sys.argv[1])
for name in sys.argv[2:]:
    print(importlib.util.find_spec(name).origin)
"""


def built(build, folder):
    with chdir(ROOT):  # as pip does
        return zipfile.ZipFile(folder / build(str(folder)))


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    with built(build_wheel, tmp_path_factory.mktemp("wheel")) as archive:
        yield archive


def test_it_has_three_packages_whole(wheel):
    names = wheel.namelist()
    roots = (ROOT, ROOT / "trainer", ROOT / "cli")
    modules = {str(path.relative_to(root)) for root in roots for path in root.glob("topokit*/**/*.py")}
    modules |= {str(path.relative_to(root)) for root in roots for path in root.glob("topokit*/**/*.pyi")}
    assert modules <= set(names)
    tops = {name.split("/")[0] for name in names}
    assert {top for top in tops if not top.endswith(".dist-info")} == {"topokit", "topokit_trainer", "topokit_cli"}
    assert {f"{package}/py.typed" for package in ("topokit", "topokit_trainer", "topokit_cli")} <= set(names)
    assert {"topokit/page/page.html", "topokit/page/page.css"} <= set(names)
    assert any(name.endswith(".schema.json") for name in names)
    (commands,) = (name for name in names if name.endswith("entry_points.txt"))
    assert "topokit = topokit_cli.main:run_program" in wheel.read(commands).decode()


def test_it_runs_the_commands_of_the_readme_elsewhere(wheel, tmp_path):
    readme = (ROOT / "README.md").read_text(encoding="utf-8").replace("\\\n", "")
    in_blocks = re.findall(r"^[$ ] topokit (.*)", readme, re.MULTILINE)
    in_table = re.findall(r"\| `topokit (.*)` \|", readme)
    assert in_blocks
    assert in_table
    shutil.copytree(ROOT / "docs" / "examples", tmp_path / "docs" / "examples")
    wheel.extractall(tmp_path / "installed")
    environment = os.environ | {"PYTHONPATH": str(tmp_path / "installed")}
    options = {"cwd": tmp_path, "env": environment, "capture_output": True, "text": True, "timeout": 280}
    done = subprocess.run([sys.executable, "-c", JOURNEY, *in_blocks, *in_table], **options)
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith(str(tmp_path / "installed"))
    assert "exact averaging" in done.stdout
    assert "usage: " in done.stdout


def test_the_extras_ask_for_torchft_only_where_it_has_wheels(wheel):
    (metadata,) = (name for name in wheel.namelist() if name.endswith("/METADATA"))
    requirements = [Requirement(line) for line in message_from_bytes(wheel.read(metadata)).get_all("Requires-Dist")]

    def needed(extra, system, machine):
        where = {"extra": extra, "sys_platform": system, "platform_machine": machine}
        return {(each.name, each.specifier) for each in requirements if each.marker and each.marker.evaluate(where)}

    assert needed("elastic", "linux", "x86_64") < needed("all", "linux", "x86_64")
    assert "torchft" in dict(needed("elastic", "linux", "x86_64"))
    for extra in ("elastic", "all", "dev"):
        for machine in (("darwin", "arm64"), ("win32", "AMD64"), ("linux", "aarch64")):
            names = dict(needed(extra, *machine))
            assert {"torch", "cryptography"} <= names.keys()
            assert not any(name.startswith(("torchft", "opentelemetry", "triton")) for name in names)
    assert "topokit" not in [each.name for each in requirements]


def test_a_folder_with_the_name_of_a_package_does_not_hide_the_editable_install(tmp_path):
    with built(build_editable, tmp_path) as archive:
        archive.extractall(tmp_path / "installed")
    names = [package.name for package in PACKAGES]
    for name in names:
        (tmp_path / name).mkdir()
    # -E and -S keep the installation that runs the tests out of sight.
    command = [sys.executable, "-E", "-S", "-c", FIND, tmp_path / "installed", *names]
    found = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=100)
    assert found.splitlines() == [str(package.resolve() / "__init__.py") for package in PACKAGES]
