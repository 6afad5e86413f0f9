"""Both Trainers with a split batch on fixed ranks, with plain SGD and a simulated clock."""

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

from topokit_trainer.callbacks.fixed_ranks import ranks_beside
from topokit_trainer.gossip import init_process_group

from support.callbacks.sites import QUIET
from support.mixer.split import CLOCK, LR, Centre

SAMPLES = 96
BATCH = 8
ACCUMULATION = 2
EVERY = 2
STEPS = 12
COSTS = (1, 3)


class Recorded(Centre):
    """`step` returns the Trainer's step."""

    def __init__(self):
        super().__init__()
        self.batches = []

    def forward(self, number):
        self.batches.append((self.step(), number.tolist()))
        CLOCK.advance(COSTS[dist.get_rank()] * len(number))
        return {"loss": super().forward(number)}


def with_transformers(model, data, folder, options, resume):
    from transformers import Trainer, TrainingArguments

    from topokit_trainer.callbacks.hugging_face import GossipCallback

    arguments = TrainingArguments(
        str(folder),
        num_train_epochs=2,
        learning_rate=LR,
        optim="sgd",
        lr_scheduler_type="constant",
        max_grad_norm=0,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATION,
        save_steps=3,
        **QUIET,
    )
    trainer = Trainer(model, arguments, train_dataset=data)
    trainer.add_callback(GossipCallback(trainer, **options))
    model.step = lambda: trainer.state.global_step
    trainer.train(str(folder / "checkpoint-3") if resume else None)
    if resume:
        trainer.train(str(folder / f"checkpoint-{STEPS}"))  # a finished run must take no further step


def with_lightning(model, data, folder, options, resume):
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.plugins.environments import TorchElasticEnvironment

    from topokit_trainer.callbacks.lightning import GossipCallback

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def configure_optimizers(self):
            assert self.trainer.estimated_stepping_batches == STEPS
            return torch.optim.SGD(self.parameters(), LR)

        def training_step(self, batch):
            return self.model(**batch)["loss"]

    saver = ModelCheckpoint(folder, "{step}", auto_insert_metric_name=False, every_n_train_steps=3, save_top_k=-1)
    trainer = Trainer(
        accelerator="cpu",
        devices=2,
        strategy="ddp",
        plugins=TorchElasticEnvironment(),
        max_epochs=2,
        accumulate_grad_batches=ACCUMULATION,
        callbacks=[GossipCallback(**options), saver],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    model.step = lambda: trainer.global_step
    trainer.fit(Module(), DataLoader(data, BATCH, shuffle=True), ckpt_path=folder / "3.ckpt" if resume else None)


def train_and_resume(library, folder):
    """Return the batches and the last weights of a whole run, and of one that resumes from step 3."""
    train = {"transformers": with_transformers, "lightning": with_lightning}[library]
    options = {"schedule": "tree-packing", "every": EVERY, "split_batch": True}
    results = []
    for resume in (False, True):
        model = Recorded()
        with CLOCK.installed():
            train(model, [{"number": number} for number in range(SAMPLES)], folder, options, resume)
        results.append((model.batches, model.weight.detach().numpy()))
        dist.barrier()
    return results


def has_one_group_for_all_runs():
    init_process_group()
    return ranks_beside(None) is ranks_beside(None)
