"""Files that replace or copy private ones are private, and a copy is whole or absent."""

import os
import stat
import sys
from functools import partial

import pytest

from topokit.errors import InputError
from topokit_cli.main import main
from topokit_trainer import train
from topokit_trainer.runner.folder.modes import copy_with_mode

pytestmark = [pytest.mark.integration, pytest.mark.skipif(sys.platform == "win32", reason="it has no such modes")]

run = partial(train, "ring", nodes=2, problem="quadratic:dimension=2", lr=0.01, steps=2)


@pytest.fixture(autouse=True)
def usual_mask():
    before = os.umask(0o022)
    yield
    os.umask(before)


def readable_by_others(folder):
    """Return the files that others could read, if they could enter `folder`."""
    found = []
    for path in folder.iterdir():
        if path.stat().st_mode & (stat.S_IRGRP | stat.S_IROTH):
            found += readable_by_others(path) if path.is_dir() else [path.name]
    return found


@pytest.mark.parametrize("closes_folders", [True, False])
def test_overwriting_opens_no_file(tmp_path, closes_folders):
    words = f"train ring -n 2 --problem quadratic --steps 2 --overwrite --out {tmp_path}".split()
    assert main(words) == 0
    names = sorted(tmp_path.rglob("*"))
    for path in names:
        if path.is_file() or closes_folders:
            path.chmod(0o600 if path.is_file() else 0o700)
    assert main(words) == 0
    assert readable_by_others(tmp_path) == []
    assert sorted(tmp_path.rglob("*")) == names


def test_one_private_model_stays_so_after_an_interruption_and_an_extension(tmp_path):
    def fail(step):
        raise RuntimeError("killed")

    run(out=tmp_path)
    for name in ("averaged-model.pt", "summary.json"):
        (tmp_path / name).chmod(0o600)
    with pytest.raises(RuntimeError, match="killed"):
        run(out=tmp_path, overwrite=True, on_step=fail)
    assert not (tmp_path / "averaged-model.pt").exists()
    run(out=tmp_path)
    run(out=tmp_path, steps=4)
    readable = set(readable_by_others(tmp_path))
    assert readable.isdisjoint({"averaged-model.pt", "summary.json", "step-00000002.pt"})
    assert "metrics.csv" in readable
    assert os.listdir(tmp_path / "earlier-models") == ["step-00000002.pt"]


@pytest.mark.parametrize("mode", [0o600, 0o644])
def test_a_copy_that_fails_leaves_no_file_under_its_name(tmp_path, monkeypatch, mode):
    def fill_disk(source, target):
        target.write(source.read(2))
        raise OSError(28, "No space left on device")

    model = tmp_path / "model.pt"
    model.write_bytes(b"weights")
    model.chmod(mode)
    copy = tmp_path / "copy.pt"
    with monkeypatch.context() as patch:
        patch.setattr("shutil.copyfileobj", fill_disk)
        with pytest.raises(InputError, match="No space left"):
            copy_with_mode(model, copy)
    assert not copy.exists()
    copy_with_mode(model, copy)
    assert (copy.read_bytes(), stat.S_IMODE(copy.stat().st_mode)) == (b"weights", mode)
    assert sorted(tmp_path.iterdir()) == [copy, model]
