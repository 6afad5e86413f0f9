"""The callbacks do not resume from a state whose bytes have changed."""

import struct

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from topokit.errors import InputError

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore")]

MARK = 1234.5


def change_a_value(content):
    content[content.index(struct.pack("f", MARK))] ^= 1


def change_the_compression(content):
    content[content.index(b"PK\x01\x02", content.rindex(b"PK\x03\x04")) + 10] ^= 8


def damage(file, change):
    content = bytearray(file.read_bytes())
    change(content)
    file.write_bytes(content)


@pytest.mark.parametrize("change", [change_a_value, change_the_compression])
def test_the_state_of_a_rank_or_a_site_in_a_folder_of_transformers(tmp_path, change):
    pytest.importorskip("transformers")
    from topokit_trainer.callbacks.trainer_site import read_state, write_state

    file = tmp_path / "gossip_state_1.pt"
    write_state(file, {"weights": torch.tensor(MARK)})
    assert read_state(file) == {"weights": MARK}
    damage(file, change)
    with pytest.raises(InputError, match=r"gossip_state_1\.pt cannot be read"):
        read_state(file)


def test_the_checkpoint_of_lightning(tmp_path):
    lightning = pytest.importorskip("lightning.pytorch")
    from topokit_trainer.callbacks.lightning import GossipCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = nn.Parameter(torch.tensor(MARK))

        def training_step(self, x):
            return 0 * self.weight

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    def fit(steps, checkpoint=None):
        callback = GossipCallback("ring")
        trainer = lightning.Trainer(accelerator="cpu", callbacks=callback, max_steps=steps, barebones=True)
        trainer.fit(Module(), DataLoader(torch.ones(1)), ckpt_path=checkpoint)
        return trainer

    file = tmp_path / "last.ckpt"
    fit(1).save_checkpoint(file)
    assert fit(2, file).global_step == 2
    damage(file, change_a_value)
    with pytest.raises(InputError, match=r"last\.ckpt is damaged \(Bad CRC"):
        fit(2, file)
