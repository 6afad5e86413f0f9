"""Files keep all names of a tied weight, and those of torch.save store it once."""

import os
import sys

import pytest
import torch
from safetensors.torch import load_file, save
from torch import nn

from topokit.errors import InputError
from topokit_trainer import train
from topokit_trainer.common.parameters.state_dicts import full_state_dict, write_state_dict
from topokit_trainer.gossip import GossipMixer

from support.cases.problems import CLASSES, FEATURES, blobs, settings
from support.mixer.pretrained_state import gather_tied_shards
from support.processes.ranks import run_ranks


def tied():
    model = nn.Sequential(nn.Linear(FEATURES, FEATURES), nn.Linear(FEATURES, FEATURES), nn.Linear(FEATURES, CLASSES))
    model[1].weight = model[0].weight
    return model


def is_tied(state):
    return state["0.weight"].data_ptr() == state["1.weight"].data_ptr()


def test_the_average_is_saved_with_all_keys(tmp_path):
    model = tied()
    mixer = GossipMixer(model, "ring")
    mixer.save_average(tmp_path / "model.pt")
    mixer.save_average(tmp_path / "model.safetensors")
    assert is_tied(torch.load(tmp_path / "model.pt"))
    for state in (torch.load(tmp_path / "model.pt"), load_file(tmp_path / "model.safetensors")):
        torch.testing.assert_close(state, dict(model.state_dict()), rtol=0, atol=0)


def test_safetensors_files_equal_those_of_the_library(tmp_path):
    state = {
        "mask": torch.tensor([True, False, True]),
        "größe": torch.arange(15.0).view(3, 5).bfloat16(),
        "steps": torch.tensor(7),
        "weight": torch.arange(24.0).view(2, 3, 4),
        "empty": torch.zeros(0, 3),
    }
    write_state_dict(tmp_path / "model.safetensors", state)
    assert (tmp_path / "model.safetensors").read_bytes() == save(state, {"format": "pt"})


@pytest.mark.skipif(sys.platform == "win32", reason="needs modes and symbolic links")
def test_a_safetensors_file_gets_the_mode_of_any_other_and_keeps_it(tmp_path):
    file = tmp_path / "model.safetensors"
    link = tmp_path / "link.safetensors"
    link.symlink_to(file)
    (tmp_path / "plain").touch()
    write_state_dict(file, {"x": torch.ones(1)})
    assert file.stat().st_mode == (tmp_path / "plain").stat().st_mode
    file.chmod(0o440)
    write_state_dict(link, {"x": torch.zeros(1)})
    assert file.stat().st_mode & 0o777 == 0o440
    assert load_file(file)["x"] == 0
    assert len(list(tmp_path.iterdir())) == 3


@pytest.mark.parametrize("name", ["model.safetensors", "model.pt"])
def test_the_file_that_takes_the_name_was_flushed_to_disk(tmp_path, monkeypatch, name):
    flushed = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: flushed.append(os.fstat(descriptor)))
    write_state_dict(tmp_path / name, {"x": torch.ones(100)})
    final = (tmp_path / name).stat()
    assert [(file.st_ino, file.st_size) for file in flushed] == [(final.st_ino, final.st_size)]


def test_a_failed_write_leaves_the_old_safetensors_file(tmp_path):
    resource = pytest.importorskip("resource")
    file = tmp_path / "model.safetensors"
    file.write_text("old")
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1000, limits[1]))
    try:
        with pytest.raises(InputError, match=r"cannot write .*model\.safetensors"):
            write_state_dict(file, {"x": torch.ones(10_000)})
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert [each.read_text() for each in tmp_path.iterdir()] == ["old"]


def test_safetensors_files_have_the_values_of_views(tmp_path):
    model = nn.Module()
    values = torch.arange(4.0).view(2, 2)
    views = {"all": values, "transposed": values.T, "row": values[0], "expanded": values[0].expand(3, 2)}
    for name, view in (views | {"conjugate": torch.tensor([1 + 2j]).conj()}).items():
        model.register_buffer(name, view)
    write_state_dict(tmp_path / "model.safetensors", full_state_dict(model))
    torch.testing.assert_close(load_file(tmp_path / "model.safetensors"), dict(model.state_dict()), rtol=0, atol=0)


@pytest.mark.parametrize("state", [{"__metadata__": torch.ones(1)}, {"x": torch.ones(1, dtype=torch.complex128)}])
def test_what_safetensors_cannot_hold_is_saved_with_torch(tmp_path, state):
    with pytest.warns(RuntimeWarning, match="__metadata__|complex128"):
        write_state_dict(tmp_path / "model.safetensors", state)
    torch.testing.assert_close(torch.load(tmp_path / "model.safetensors.pt"), state)


def test_safetensors_accepts_the_average_state_dict():
    assert save(GossipMixer(tied(), "ring").average_state_dict())


def test_other_views_of_one_storage_keep_their_values():
    model = nn.Module()
    values = torch.arange(4.0).view(2, 2)
    for name, view in {
        "all": values,
        "transposed": values.T,
        "row": values[0],
        "bits": values.view(torch.int32),
    }.items():
        model.register_buffer(name, view)
    state = full_state_dict(model)
    torch.testing.assert_close(state, dict(model.state_dict()), rtol=0, atol=0)
    assert state["all"].data_ptr() != values.data_ptr()


@pytest.mark.integration
def test_a_run_stores_a_tied_weight_once(tmp_path):
    train("ring", settings(steps=2, checkpoint_every=2, out=tmp_path), nodes=3, data=blobs(), model=tied)
    assert is_tied(torch.load(tmp_path / "averaged-model.pt"))


@pytest.mark.integration
@pytest.mark.dist
def test_a_sharded_tied_weight_is_gathered_once():
    assert run_ranks(gather_tied_shards, 2, timeout=120) == [(["0.weight", "1.weight"], 0.0)] * 2


class Versioned(nn.Linear):
    """Refuses a state dict without its version, as torchvision's MNASNet does."""

    _version = 7

    def _load_from_state_dict(self, state, prefix, metadata, *others):
        assert metadata["version"] == self._version
        super()._load_from_state_dict(state, prefix, metadata, *others)


def test_the_average_keeps_the_versions_of_modules(tmp_path):
    model = nn.Sequential(Versioned(2, 2))
    mixer = GossipMixer(model, "ring")
    mixer.save_average(tmp_path / "model.pt")
    for state in (torch.load(tmp_path / "model.pt"), mixer.average_state_dict()):
        assert state._metadata == model.state_dict()._metadata
        model.load_state_dict(state)


@pytest.mark.filterwarnings("ignore:Sparse")
@pytest.mark.parametrize("layout", [torch.sparse_coo, torch.sparse_csr])
def test_a_sparse_buffer_is_saved(tmp_path, layout):
    model = nn.Linear(2, 2)
    model.register_buffer("adjacency", torch.eye(2).to_sparse(layout=layout))
    mixer = GossipMixer(model, "ring")
    mixer.save_average(tmp_path / "model.pt")
    with pytest.warns(RuntimeWarning, match="adjacency is sparse"):
        mixer.save_average(tmp_path / "model.safetensors")
    for name in ("model.pt", "model.safetensors.pt"):
        saved = torch.load(tmp_path / name)["adjacency"]
        assert saved.layout == layout
        assert torch.equal(saved.to_dense(), torch.eye(2))


def test_a_model_that_safetensors_cannot_hold_replaces_no_other_file(tmp_path):
    other = tmp_path / "model.safetensors.pt"
    other.write_text("not topokit's")
    with pytest.warns(RuntimeWarning, match=r"saved to .*model\.safetensors\.2\.pt"):
        write_state_dict(tmp_path / "model.safetensors", {"name": "text"})
    assert other.read_text() == "not topokit's"
    assert torch.load(tmp_path / "model.safetensors.2.pt") == {"name": "text"}
