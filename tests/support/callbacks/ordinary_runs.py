"""The task of `support.gossip.ordinary_loops` under each Trainer, with accumulation, a scheduler and checkpoints."""

import torch
import torch.distributed as dist
from torch.optim.lr_scheduler import StepLR
from torch.utils.data import DataLoader

from support.callbacks.recorded_regression import SCHEDULE
from support.gossip.ordinary_loops import BAD, HALVED, LOADED, STEPS, Distance, optimizer_of
from support.gossip.workers import rank

DATA = [{"labels": 0.0}] * 100


def overflow_once(case, model, step):
    if "overflow" in case.special and rank() == 1:
        model.x.register_hook(lambda gradient: gradient * (torch.inf if step() == BAD else 1))


def transformers(case, folder, resumes):
    from transformers import Trainer, TrainingArguments

    from topokit_trainer.callbacks.hugging_face import GossipCallback

    arguments = TrainingArguments(
        str(folder),
        use_cpu=True,
        disable_tqdm=True,
        report_to=[],
        max_steps=STEPS,
        per_device_train_batch_size=1,
        gradient_accumulation_steps=2,
        max_grad_norm=0,
        save_steps=LOADED,
    )
    model = Distance()
    optimizer = optimizer_of(case, model)
    trainer = Trainer(model, arguments, train_dataset=DATA, optimizers=(optimizer, StepLR(optimizer, HALVED, 0.5)))
    trainer.accelerator.scaler = torch.amp.GradScaler("cpu")
    overflow_once(case, model, lambda: trainer.state.global_step)
    trainer.add_callback(GossipCallback(trainer, SCHEDULE, **case.options()))
    trainer.train(resume_from_checkpoint=resumes and str(folder / f"checkpoint-{LOADED}"))
    dist.barrier()
    return model.x.tolist()


def lightning(case, folder, resumes):
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.plugins import MixedPrecision
    from lightning.pytorch.plugins.environments import TorchElasticEnvironment

    from topokit_trainer.callbacks.lightning import GossipCallback

    class Module(Distance, LightningModule):
        def configure_optimizers(self):
            optimizer = optimizer_of(case, self)
            return [optimizer], [{"scheduler": StepLR(optimizer, HALVED, 0.5), "interval": "step"}]

        def training_step(self, batch):
            return self()

    trainer = Trainer(
        accelerator="cpu",
        devices=2,
        strategy="ddp",
        plugins=[TorchElasticEnvironment(), MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu"))],
        accumulate_grad_batches=2,
        max_steps=STEPS,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[
            GossipCallback(SCHEDULE, **case.options()),
            ModelCheckpoint(folder, "{step}", save_top_k=-1, every_n_train_steps=LOADED),
        ],
    )
    model = Module()
    overflow_once(case, model, lambda: trainer.global_step)
    trainer.fit(model, DataLoader(DATA), ckpt_path=folder / f"step={LOADED}.ckpt" if resumes else None)
    return model.x.tolist()
