"""Train with a block of docs/ddp.md, in a plain loop or with a library."""

import os
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn

from topokit_trainer import ddp

STEPS = 12
INPUTS = torch.randn(256, 128, generator=torch.Generator().manual_seed(0))


class Regression(nn.Linear):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(128, 128)

    def forward(self, x):
        return {"loss": (super().forward(x) - x).square().mean() * 16}


def with_block(train, block, folder):
    os.chdir(folder)
    model = Regression()
    states = []
    register = ddp.register_hook
    with mock.patch.object(ddp, "register_hook", lambda *a, **k: states.append(register(*a, **k))):
        train(model, block)
    return model(INPUTS)["loss"].item(), model.weight.tolist(), states[0].bytes_sent


def plain(model, block):
    dist.init_process_group("gloo")
    names = {"model": model}
    exec(block, names)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    for _ in range(STEPS):
        optimizer.zero_grad()
        names["model"](INPUTS[dist.get_rank() :: 2])["loss"].backward()
        optimizer.step()


def transformers(model, block):
    from transformers import Trainer, TrainingArguments

    quiet = {"save_strategy": "no", "report_to": [], "disable_tqdm": True}
    steps = {"max_steps": STEPS, "per_device_train_batch_size": 64, "gradient_accumulation_steps": 2}
    arguments = TrainingArguments(".", use_cpu=True, optim="sgd", learning_rate=2.0, **steps, **quiet)
    trainer = Trainer(model, arguments, train_dataset=[{"x": x} for x in INPUTS])
    exec(block, {"trainer": trainer})
    trainer.train()


def lightning(model, block):
    from lightning.pytorch import LightningModule, Trainer

    class Module(LightningModule):
        def training_step(self, x):
            return self.model(x)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=1.0)

    module = Module()
    module.model = model
    names = {}
    exec(block, names)
    callbacks = [names["CompressGradients"]()]
    trainer = Trainer(
        accelerator="cpu", devices=2, strategy="ddp", max_steps=STEPS, callbacks=callbacks, barebones=True
    )
    trainer.fit(module, torch.utils.data.DataLoader(INPUTS, batch_size=128))
