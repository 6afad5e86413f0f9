"""Checkpoints that released commits have written under the Trainers of transformers and Lightning.

Like `runs.py`, this uses the public interface only. The model is in float64, and is pulled towards targets
that depend on its samples, so that a lost state or another order of the data shows far above any rounding.
"""

import json
import os
import shutil
import warnings

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

MODULES = {"transformers": "transformers.trainer", "lightning": "lightning.pytorch"}
SAVED_AT = 6  # between two rounds
STEPS = 12
BATCH = 2
DATA = [{"number": number} for number in range(200)]
OPTIONS = {"schedule": "tree-packing", "every": 4, "outer": "auto", "compressor": "int:4"}
CHECKPOINT = {"transformers": f"checkpoint-{SAVED_AT}", "lightning": f"checkpoint-{SAVED_AT}.ckpt"}


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.base = nn.Parameter(torch.arange(4.0).double(), requires_grad=False)
        self.weight = nn.Parameter(torch.zeros(3, 4).double())
        self.batches = []

    def forward(self, number):
        self.batches.append(number.tolist())
        targets = ((number[:, None] + torch.arange(12)).square() % 17).view(-1, 3, 4)
        return {"loss": (self.base + self.weight - targets).square().mean()}


def optimizer_of(model):
    optimizer = torch.optim.SGD([model.weight], lr=0.5, momentum=0.6)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)


def with_transformers(model, folder, checkpoint, options):
    from transformers import Trainer, TrainingArguments

    from topokit_trainer.callbacks.hugging_face import GossipCallback

    arguments = TrainingArguments(
        str(folder),
        use_cpu=True,
        disable_tqdm=True,
        report_to=[],
        max_steps=STEPS,
        max_grad_norm=0,
        per_device_train_batch_size=BATCH,
        dataloader_pin_memory=False,
        save_steps=SAVED_AT,
    )
    trainer = Trainer(model, arguments, train_dataset=DATA, optimizers=optimizer_of(model))
    trainer.add_callback(GossipCallback(trainer, **options))
    trainer.train(checkpoint and str(checkpoint))


def with_lightning(model, folder, checkpoint, options):
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.plugins.environments import TorchElasticEnvironment

    from topokit_trainer.callbacks.lightning import GossipCallback

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def configure_optimizers(self):
            optimizer, scheduler = optimizer_of(model)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

        def training_step(self, batch):
            return self.model(**batch)["loss"]

    several = {"devices": 2, "strategy": "ddp", "plugins": TorchElasticEnvironment()} if "RANK" in os.environ else {}
    saver = ModelCheckpoint(
        folder, "checkpoint-{step}", auto_insert_metric_name=False, every_n_train_steps=SAVED_AT, save_top_k=-1
    )
    trainer = Trainer(
        accelerator="cpu",
        default_root_dir=folder,
        max_steps=STEPS,
        callbacks=[GossipCallback(**options), saver],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **several,
    )
    trainer.fit(Module(), DataLoader(DATA, BATCH), ckpt_path=checkpoint)


def fit(library, folder, checkpoint=None, **options):
    """Train to the end; return the weights, the batches, and topokit's warnings."""
    model = Model()
    train = with_transformers if library == "transformers" else with_lightning
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        train(model, folder, checkpoint, OPTIONS | options)
    said = [str(each.message) for each in warned if each.category is RuntimeWarning]
    return {"weights": model.weight.flatten().tolist(), "batches": model.batches, "warnings": said}


def resume(library, stored, folder, **options):
    return fit(library, folder, stored / CHECKPOINT[library], **options)


def resume_site(library, stored, folder, address):
    """Continue the run of two sites with site a alone."""
    become_site()
    return resume(library, stored, folder, site="a", lighthouse=address, timeout=100)


def become_site():
    """Turn this rank into a site of its own; return its name."""
    site = "ab"[int(os.environ.get("RANK", "0"))]
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "TORCHELASTIC_USE_AGENT_STORE"):
        os.environ.pop(name, None)
    return site


def keep_checkpoint(library, folder, stored):
    stored.mkdir(parents=True)
    source = folder / CHECKPOINT[library]
    if source.is_dir():  # the Trainer never reads its pickled arguments
        shutil.copytree(source, stored / source.name, ignore=shutil.ignore_patterns("training_args.bin"))
    else:
        shutil.copy(source, stored)


def store_ranks(library, stored, scratch):
    fit(library, scratch)
    if dist.get_rank() == 0:
        keep_checkpoint(library, scratch, stored)
    dist.barrier()
    result = resume(library, stored, scratch / "resumed")
    (stored / f"{dist.get_rank()}.json").write_text(json.dumps(result))


def store_site(library, stored, scratch, address):
    site = become_site()
    fit(library, scratch / site, site=site, lighthouse=address, min_sites=2, timeout=100)
    if site == "a":
        keep_checkpoint(library, scratch / site, stored)


def store_resumed_site(library, stored, scratch, address):
    (stored / "a.json").write_text(json.dumps(resume_site(library, stored, scratch, address)))
