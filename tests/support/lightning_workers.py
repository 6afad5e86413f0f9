"""What ranks do in the tests of gossip under the Trainer of Lightning."""

import os
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from ranks import error_of
from recorded_regression import (
    ACCUMULATED,
    BATCH,
    LEARNING_RATE,
    LOADED,
    SCHEDULE,
    STEPS,
    Regression,
    SkippingSGD,
    examples,
    more_options,
)
from torch.utils.data import DataLoader


def module_of(optimizer: type[torch.optim.Optimizer], manual: bool) -> Any:
    from lightning.pytorch import LightningModule

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.model, self.automatic_optimization = Regression(), not manual

        def configure_optimizers(self):
            return optimizer(self.parameters(), lr=LEARNING_RATE)

        def training_step(self, batch, number):
            loss = self.model(**batch)["loss"]
            if manual:
                self.manual_backward(loss / ACCUMULATED)
                if (number + 1) % ACCUMULATED == 0:
                    self.optimizers().step()
                    self.optimizers().zero_grad()
            return loss

        def validation_step(self, batch, number):
            self.model(**batch)

    return Module()


def fit(
    folder: Path,
    *callbacks: Any,
    ranks: int = 2,
    optimizer: type[torch.optim.Optimizer] = torch.optim.SGD,
    manual: bool = False,
    resume: Path | None = None,
    saves: bool = False,
    logger: Any = False,
) -> dict[str, Any]:
    from lightning.pytorch import Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.plugins.environments import TorchElasticEnvironment

    savers = [
        ModelCheckpoint(folder, "{step}", every_n_train_steps=2, save_top_k=-1),
        ModelCheckpoint(folder, "weights-{step}", every_n_train_steps=1, save_top_k=-1, save_weights_only=True),
    ]
    trainer = Trainer(
        accelerator="cpu",
        devices=ranks,
        strategy="ddp" if ranks > 1 else "auto",
        plugins=TorchElasticEnvironment(),
        accumulate_grad_batches=1 if manual else ACCUMULATED,
        max_steps=STEPS,
        val_check_interval=4,
        check_val_every_n_epoch=None,
        logger=logger,
        log_every_n_steps=2,
        enable_progress_bar=False,
        enable_model_summary=False,
        enable_checkpointing=saves,
        callbacks=[*callbacks, *(savers if saves else [])],
    )
    torch.manual_seed(0)  # of the batches
    module, data = module_of(optimizer, manual), examples()
    trainer.fit(module, DataLoader(data, BATCH, shuffle=True), DataLoader(data[:12], BATCH), ckpt_path=resume)
    if saves:
        trainer.save_checkpoint(folder / "step=end.ckpt")
    return module.model.outcome()


def train(folder: Path) -> dict[str, Any]:
    """Train, again from a checkpoint on, and with manual optimization; give what models saw and became."""
    found: dict[str, Any] = {"loaded": LOADED}
    from lightning.pytorch import Trainer
    from lightning.pytorch.loggers import Logger

    from topokit_trainer.gossip.lightning import GossipCallback

    class Notes(Logger):
        name, version, lines = "notes", 0, []

        def log_hyperparams(self, *_):
            pass

        def log_metrics(self, metrics, step=None):
            self.lines += [{**metrics, "step": step + 1}] if "gossip_waited" in metrics else []

    own = folder / os.environ["RANK"]
    with mock.patch.dict(os.environ, WORLD_SIZE="1"):
        found["alone"] = [fit(own / "plain", ranks=1), fit(own / "gossip", GossipCallback("ring"), ranks=1)]
    unwrapped = Trainer(accelerator="cpu", devices=2, strategy="ddp")
    found["refusal"] = error_of(GossipCallback(SCHEDULE).on_fit_start, unwrapped, None)
    logger = Notes()
    found["runs"] = {
        "first": fit(folder, GossipCallback(SCHEDULE), optimizer=SkippingSGD, saves=True, logger=logger),
        "manual": fit(folder / "manual", GossipCallback(SCHEDULE), manual=True),
    }
    for name, options in more_options().items():
        schedule, resume = (SCHEDULE, folder / "step=2.ckpt") if name == "resumed" else ("ring", None)
        found["runs"][name] = fit(folder / name, GossipCallback(schedule, **options), resume=resume)
    found["logs"] = logger.lines
    found["files"] = {
        path.stem.replace("step=", ""): torch.load(path, weights_only=False)["state_dict"]["model.weight"].numpy()
        for path in folder.glob("*.ckpt")
    }
    return found
