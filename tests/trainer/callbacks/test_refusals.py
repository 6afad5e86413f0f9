"""Settings of the trainers that a split batch refuses by name, and what repeated runs leave behind."""

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from topokit.errors import InputError

from support.callbacks.sites import QUIET
from support.callbacks.split_workers import has_one_group_for_all_runs
from support.processes.ranks import run_ranks

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore")]


def fit(lengths, *, averages=False):
    """Return the samples of a run whose epochs have `lengths` batches."""
    lightning = pytest.importorskip("lightning.pytorch")
    from topokit_trainer.callbacks.lightning import GossipCallback

    seen = []

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = nn.BatchNorm1d(1)

        def train_dataloader(self):
            return DataLoader(torch.arange(2.0 * lengths[self.current_epoch]), 2)

        def training_step(self, x):
            assert not averages, "the refusal must precede the first step"
            seen.extend(x.tolist())
            return self.layer(x[:, None]).mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    callbacks = [lightning.callbacks.StochasticWeightAveraging(0.1)] if averages else []
    callbacks.append(GossipCallback("tree-packing", split_batch=True))
    options = {"max_epochs": len(lengths), "reload_dataloaders_every_n_epochs": 1, "barebones": True}
    lightning.Trainer(accelerator="cpu", callbacks=callbacks, **options).fit(Module())
    return seen


def test_reloaded_data_is_refused_only_if_it_would_begin_within_an_epoch():
    assert fit([2, 2, 1]) == [0, 1, 2, 3, 0, 1, 2, 3, 0, 1]
    for lengths in ([2, 3], [3, 2]):
        with pytest.raises(InputError, match="reload_dataloaders_every_n_epochs"):
            fit(lengths)


def test_weight_averaging_with_batch_normalization_is_refused_before_the_first_step():
    with pytest.raises(InputError, match="StochasticWeightAveraging adds an epoch"):
        fit([2, 2], averages=True)


def test_auto_find_batch_size_is_refused_only_when_it_would_change_the_batch(tmp_path):
    transformers = pytest.importorskip("transformers")
    from topokit_trainer.callbacks.hugging_face import GossipCallback

    class SmallMemory(nn.Linear):
        def forward(self, x):
            if len(x) > 4:
                raise RuntimeError("CUDA out of memory.")
            return {"loss": super().forward(x).mean()}

    def train(size):
        options = {"max_steps": 2, "per_device_train_batch_size": size, "auto_find_batch_size": True}
        arguments = transformers.TrainingArguments(str(tmp_path), **QUIET | options)
        trainer = transformers.Trainer(SmallMemory(1, 1), arguments, train_dataset=[{"x": torch.ones(1)}] * 16)
        trainer.add_callback(GossipCallback(trainer, "tree-packing", split_batch=True))
        return trainer.train().global_step

    assert train(4) == 2
    with pytest.raises(InputError, match="auto_find_batch_size cannot change"):
        train(8)


@pytest.mark.dist
def test_repeated_runs_share_their_process_group():
    assert all(run_ranks(has_one_group_for_all_runs, 2))
