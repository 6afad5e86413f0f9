"""The files of released commits, from git's history."""

import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
LAST_RELEASE = "dc1b5662"  # 0.19.0
PACKAGES = ("topokit", "trainer", "cli")


def code_of(commit, folder, paths=PACKAGES):
    """Extract some paths of a commit into a new folder inside `folder`, and return it."""
    archive = ["git", "-C", ROOT, "archive", "-o", folder / "code.zip", commit, *paths]
    if not shutil.which("git") or subprocess.run(archive, check=False).returncode:
        pytest.skip(f"needs the commit {commit}; use a git clone with its history (git fetch --unshallow)")
    shutil.unpack_archive(folder / "code.zip", folder / commit)
    return folder / commit


def import_paths(code):
    """Return the folders from which the three packages in `code` are imported."""
    return [code, code / "trainer", code / "cli"]
