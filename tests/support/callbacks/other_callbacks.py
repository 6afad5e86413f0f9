"""Runs in which a second callback edits, evaluates or stops the model."""

import copy
import warnings
from inspect import signature

import torch
import torch.distributed as dist
from torch import nn

from support.processes.ranks import error_of

STEPS = 6
EVERY = 4  # so the ranks differ at the first evaluation
EVALUATED_STEP = 3
OPTIONS = {"every": EVERY, "outer": "diloco"}


class Classifier(nn.Linear):
    """Records its parameters in each training step, and counts all its forward passes in a buffer."""

    def __init__(self):
        super().__init__(4, 2)
        self.register_buffer("passes", torch.tensor(0))
        self.seen = []

    def forward(self, x, labels):
        self.passes += 1
        if self.training:
            self.seen.append((self.weight.tolist(), self.bias.abs().sum().item()))
        return {"loss": nn.functional.cross_entropy(super().forward(x), labels)}

    def after_edit(self):
        weight, bias = self.seen[EVALUATED_STEP]
        return {"weight after the edit": weight, "bias after the edit": bias}


def examples():
    torch.manual_seed(0)
    return [{"x": x, "labels": x[:2].argmax()} for x in torch.randn(96, 4)]


def with_transformers(folder):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from topokit_trainer.callbacks.hugging_face import GossipCallback

    warnings.filterwarnings("error", "the run does not resume exactly")

    def train(name, hooks, *, resume=None, options=OPTIONS, **settings):
        """Train with a callback whose `hooks` are functions of the trainer."""
        quiet = {"use_cpu": True, "disable_tqdm": True, "report_to": []}
        arguments = TrainingArguments(str(folder / name), max_steps=STEPS, learning_rate=0.1, **quiet, **settings)
        data = examples()
        other = TrainerCallback()
        trainer = Trainer(Classifier(), arguments, train_dataset=data, eval_dataset=data[:16], callbacks=[other])
        for hook, function in hooks.items():
            setattr(other, hook, lambda *_, function=function, **__: function(trainer))
        trainer.add_callback(GossipCallback(trainer, "ring", **options))
        trainer.train(resume)
        dist.barrier()
        return trainer

    def edit(trainer):
        if trainer.state.global_step == EVALUATED_STEP:
            trainer.model.bias.data.zero_()

    def evaluate(trainer):
        control = copy.copy(trainer.control)  # evaluate() would cancel the Trainer's own evaluation
        if trainer.state.global_step in (2, EVERY):
            trainer.evaluate(metric_key_prefix="own")
        return control

    def receive_sigterm(trainer):
        if dist.get_rank() == 1 and trainer.state.global_step == 1:
            (callback,) = (each for each in trainer.callback_handler.callbacks if hasattr(each, "jit_manager"))
            callback.jit_manager.is_checkpoint_requested = True

    found = {"undisturbed": train("undisturbed", {}).model.weight.tolist()}
    often = {"eval_strategy": "steps", "eval_steps": EVALUATED_STEP, "save_steps": EVALUATED_STEP}
    model = train("edited", {"on_evaluate": edit}, **often).model
    found |= model.after_edit() | {"edited": model.weight.tolist()}
    checkpoint = str(folder / "edited" / f"checkpoint-{EVALUATED_STEP}")
    found["resumed after the edit"] = train("resumed", {}, resume=checkpoint, **often).model.weight.tolist()

    trainer = train("evaluated", {"on_step_end": evaluate}, eval_strategy="steps", eval_steps=2)
    logs = [log for log in trainer.state.log_history if log["step"] <= EVERY]
    found["own losses"] = [log["own_loss"] for log in logs if "own_loss" in log]
    found["losses"] = [log["eval_loss"] for log in logs if "eval_loss" in log]
    found["evaluated"] = trainer.model.weight.tolist()

    if "enable_jit_checkpoint" in signature(TrainingArguments).parameters:
        stopped = train("stopped", {"on_step_end": receive_sigterm}, enable_jit_checkpoint=True)
        found["stopped at"] = stopped.state.global_step
        found["resumed after SIGTERM"] = train("stopped", {}, resume=True).model.weight.tolist()
    return found


def with_lightning():
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelPruning

    from topokit_trainer.callbacks.lightning import GossipCallback

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = Classifier()
            self.validated = []

        def training_step(self, batch):
            return self.layer(**batch)["loss"]

        def validation_step(self, batch):
            self.layer(**batch)

        def on_validation_epoch_end(self):
            self.layer.bias.data.zero_()
            self.validated.append(self.layer.passes.item())

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    def trainer_with(*others):
        quiet = dict.fromkeys(["logger", "enable_progress_bar", "enable_model_summary", "enable_checkpointing"], False)
        checks = {"val_check_interval": EVALUATED_STEP, "num_sanity_val_steps": 0}
        callbacks = [*others, GossipCallback("ring", **OPTIONS)]
        return Trainer(
            accelerator="cpu", devices=2, strategy="ddp", max_steps=STEPS, callbacks=callbacks, **quiet, **checks
        )

    loader = torch.utils.data.DataLoader(examples(), batch_size=4)
    module = Module()
    trainer_with().fit(module, loader, loader)
    pruning = trainer_with(ModelPruning("l1_unstructured", amount=0.3))
    error = error_of(pruning.fit, Module(), loader, loader)
    passes = {"passes": module.layer.passes.item(), "passes in the hook": module.validated[0]}
    return module.layer.after_edit() | passes | {"pruning": (error, pruning.global_step)}
