"""What ranks do in the tests of gossip under the Trainer of Lightning."""

import os
import time
import warnings
from contextlib import nullcontext, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch.utils.data import DataLoader, DistributedSampler

from support.callbacks import invariants
from support.callbacks.recorded_regression import (
    ACCUMULATED,
    BATCH,
    LEARNING_RATE,
    SCHEDULE,
    STEPS,
    Regression,
    SkippingSGD,
    examples,
    more_options,
)
from support.processes.ranks import error_of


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
    found: dict[str, Any] = {}
    from lightning.pytorch import Trainer
    from lightning.pytorch.loggers import Logger

    from topokit_trainer.callbacks.lightning import GossipCallback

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
    found["invariants"] = {case: invariants.measure(__name__, folder, *case) for case in DIAGONAL}
    return found


def resume_in_many_ways(folder: Path) -> dict[str, Any]:
    """Resume from incomplete checkpoints, and from those that were saved at odd times."""
    return {"cases": invariants.cases(__name__, folder / "cases"), "odd": checkpoints_at_odd_times(folder / "odd")}


def checkpoints_at_odd_times(folder: Path) -> dict[str, Any]:
    """Save after the first epoch in several ways; return what the resumed runs became."""
    from lightning.pytorch.callbacks import LambdaCallback, OnExceptionCheckpoint

    def resumed(name, **more):
        return invariants.resumed(__name__, folder, folder / f"{name}.ckpt", **more)

    def save_as(name):
        return lambda trainer, _: trainer.save_checkpoint(folder / f"{name}.ckpt")

    def drop_base(trainer, module, checkpoint):
        del checkpoint["state_dict"]["model.base"]

    def fail(trainer, module):
        raise KeyError("label")

    def fail_first_on_rank_0(trainer, module):
        while trainer.global_rank and not (folder / "one.ckpt").exists():
            time.sleep(0.01)
        fail(trainer, module)

    found = {}
    epoch = invariants.EPOCH
    saver = LambdaCallback(on_validation_epoch_end=save_as("validation"), on_fit_end=save_as("end"))
    fit_run(invariants.Run(folder, steps=epoch), saver, validates=True)
    found["in validation"] = resumed("validation", validates=True)
    found["after fit"] = resumed("end")

    saver = LambdaCallback(on_train_epoch_end=save_as("adapter"), on_save_checkpoint=drop_base)
    fit_run(invariants.Run(folder, steps=epoch), saver)
    found["without the base"] = resumed("adapter", strict=False)

    with suppress(KeyError), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "to save a checkpoint after SIGTERM")
        failure = LambdaCallback(on_train_epoch_end=fail)
        fit_run(invariants.Run(folder), failure, OnExceptionCheckpoint(folder, "all"))
    found["all fail"] = resumed("all")

    run = invariants.Run(folder)
    impatient = mock.patch("topokit_trainer.callbacks.checkpoint_transfer.PATIENCE", timedelta(seconds=0.1))
    with suppress(KeyError), impatient, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        fit_run(run, LambdaCallback(on_train_epoch_end=fail_first_on_rank_0), OnExceptionCheckpoint(folder, "one"))
    *at_start, warning = (str(each.message) for each in caught if each.category is RuntimeWarning)
    found["one fails"] = resumed("one") | {"own": run.model.flat(), "warning": warning, "at start": at_start}
    return found


# What invariants.py needs of a library

DIAGONAL = [("overlapped isotropic", "float32")]


def fit_run(run: Any, *callbacks: Any, validates: bool = False, strict: bool = True) -> Any:
    """Train as an `invariants.Run` says; return the mixer."""
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.loggers import Logger
    from lightning.pytorch.plugins.environments import TorchElasticEnvironment

    from topokit_trainer.callbacks.lightning import GossipCallback

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.model = run.model
            self.strict_loading = strict

        def configure_optimizers(self):
            return run.optimizer()

        def training_step(self, batch):
            run.before_step()
            return self.model(**batch)["loss"]

        def validation_step(self, batch):
            pass

        def on_train_batch_end(self, *_):
            run.after_step()
            # Not max_steps: with it, Lightning ends the first epoch of a resumed run after one batch.
            self.trainer.should_stop = self.global_step == run.steps

    class Notes(Logger):
        name, version = "notes", 0

        def log_hyperparams(self, *_):
            pass

        def log_metrics(self, metrics, step=None):
            run.log(metrics)

    gossip = GossipCallback(run.schedule, **run.options)
    saver = ModelCheckpoint(run.folder, "{step}", save_top_k=-1, save_on_train_epoch_end=True)
    trainer = Trainer(
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        strategy="ddp",
        plugins=TorchElasticEnvironment(),
        max_epochs=-1,
        logger=Notes(),
        log_every_n_steps=run.steps,
        enable_progress_bar=False,
        enable_model_summary=False,
        enable_checkpointing=run.saves or any(hasattr(each, "ckpt_path") for each in callbacks),
        limit_val_batches=int(validates),
        callbacks=[gossip, *callbacks, *([saver] if run.saves else [])],
    )
    # Not shuffled: Lightning restores the order of the data only from some of its checkpoints.
    sampler = DistributedSampler(run.examples(), trainer.world_size, int(os.environ["RANK"]), shuffle=False)
    data = DataLoader(run.examples(), invariants.BATCH, sampler=sampler)
    trainer.fit(Module(), data, data, ckpt_path=run.resume)
    return gossip.mixer


def checkpoint_in(folder: Path, step: int = invariants.EPOCH) -> Path:
    return folder / f"step={step}.ckpt"


def weights_in(checkpoint: Path) -> dict[str, torch.Tensor]:
    return {name.removeprefix("model."): value for name, value in torch.load(checkpoint)["state_dict"].items()}


def replace_weights(checkpoint: Path, weights: dict[str, torch.Tensor]) -> None:
    state = {f"model.{name}": value for name, value in weights.items()}
    torch.save(torch.load(checkpoint) | {"state_dict": state}, checkpoint)


def remove_states(checkpoint: Path) -> int:
    """Make a checkpoint one without the states of ranks; return how many bytes they had."""
    size = checkpoint.stat().st_size
    contents = torch.load(checkpoint)
    del contents["gossip_ranks"]
    torch.save(contents, checkpoint)
    return size - checkpoint.stat().st_size


def on_separate_machines() -> Any:
    return nullcontext()  # rank 0 alone writes, wherever the others are
