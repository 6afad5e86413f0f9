"""Files keep all names of a tied weight, and those of torch.save store it once."""

import pytest
import torch
from safetensors.torch import load_file, save
from torch import nn

from topokit_trainer import train
from topokit_trainer.common.parameters import state_dicts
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


def test_safetensors_files_equal_those_of_the_library(tmp_path, monkeypatch):
    monkeypatch.setattr(state_dicts, "WRITE_CHUNK_BYTES", 7)
    state = {
        "mask": torch.tensor([True, False, True]),
        "größe": torch.arange(15.0).view(3, 5).bfloat16(),
        "steps": torch.tensor(7),
        "weight": torch.arange(24.0).view(2, 3, 4),
        "empty": torch.zeros(0, 3),
    }
    write_state_dict(tmp_path / "model.safetensors", state)
    assert (tmp_path / "model.safetensors").read_bytes() == save(state)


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
