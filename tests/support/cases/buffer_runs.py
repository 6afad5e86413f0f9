"""Train a layer of `buffer_models` in each place. The functions return the final weights.

With `evaluates`, an evaluation follows each step. With `resumes`, a new model continues from a checkpoint.
"""

import io
import warnings
from contextlib import nullcontext
from functools import partial

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from topokit_trainer import train
from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.gossip import GossipMixer

from support.cases.buffer_models import LENGTHS, SAVED_AT, STEPS, evaluation_samples, model_with, samples_of, weights_of

LR = 0.01


def take_step(model, step, rank=0):
    x, y = samples_of(LENGTHS, seed=rank)
    model.train().zero_grad()
    nn.functional.cross_entropy(model(x[step : step + 1]), y[step : step + 1]).backward()
    with torch.no_grad():
        for parameter in model.parameters():
            parameter -= LR * parameter.grad


def in_a_plain_loop(layer, steps=range(STEPS)):
    model = model_with(layer)
    for step in steps:
        take_step(model, step)
    return weights_of(model)


def through_a_file(state):
    file = io.BytesIO()
    torch.save(state, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def fixed_rank(model, **options):
    return GossipMixer(model, "ring", **options)


def site(model, every=1):
    return ElasticMixer(model, "complete", state=[], outer="average", every=every, site="a")


def with_a_mixer(create, layer, *, evaluates=False, resumes=False):
    saved = None
    for steps in [range(SAVED_AT), range(SAVED_AT, STEPS)] if resumes else [range(STEPS)]:
        model = model_with(layer)
        mixer = create(model)
        if saved:
            mixer.load_state_dict(saved["mixer"])
            model.load_state_dict(saved["model"])
        with mixer if create is site else nullcontext():
            for step in steps:
                take_step(model, step, getattr(mixer, "rank", 0))
                mixer.mix()
                if evaluates:
                    with torch.inference_mode(), mixer.averaged():
                        model.eval()(evaluation_samples()[0])
            saved = through_a_file({"model": model.state_dict(), "mixer": mixer.state_dict()})
    return weights_of(model)


def with_train(layer, folder, *, evaluates=False, resumes=False, topology="ring", **options):
    """Train three nodes. Return the buffers of the averaged model too."""
    data = TensorDataset(*samples_of(3 * LENGTHS)), TensorDataset(*evaluation_samples())
    options |= {"lr": LR, "batch_size": 1, "gradients": "loop", "eval_every": 1 if evaluates else STEPS, "out": folder}
    for steps in [SAVED_AT, STEPS] if resumes else [STEPS]:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "the averaged model takes 0.mean from the first node")
            result = train(topology, nodes=3, steps=steps, data=data, model=partial(model_with, layer), **options)
    return weights_of(result.model), [buffer.tolist() for buffer in result.model.buffers()]


def with_a_trainer(library, layer, folder, *, evaluates=False, resumes=False):
    fit = _fit_with_transformers if library == "transformers" else _fit_with_lightning
    model = model_with(layer)
    checkpoint = fit(model, folder, evaluates, None)
    if resumes:
        model = model_with(layer)
        fit(model, folder / "resumed", evaluates, str(checkpoint))
    return weights_of(model)


def _fit_with_transformers(model, folder, evaluates, checkpoint):
    from transformers import Trainer, TrainingArguments

    from topokit_trainer.callbacks.hugging_face import GossipCallback

    class WithLoss(nn.Module):
        def __init__(self):
            super().__init__()
            self.model = model

        def forward(self, x, labels):
            return {"loss": nn.functional.cross_entropy(self.model(x), labels)}

    def records(samples):
        return [{"x": x, "labels": y} for x, y in zip(*samples, strict=True)]

    quiet = {"use_cpu": True, "disable_tqdm": True, "report_to": [], "dataloader_pin_memory": False}
    evaluation = {"eval_strategy": "steps" if evaluates else "no", "eval_steps": 1}
    steps = {"max_steps": STEPS, "save_steps": SAVED_AT, "per_device_train_batch_size": 1}
    arguments = TrainingArguments(str(folder), learning_rate=LR, **quiet, **evaluation, **steps)
    data = {"train_dataset": records(samples_of(2 * LENGTHS)), "eval_dataset": records(evaluation_samples())}
    trainer = Trainer(WithLoss(), arguments, **data)
    trainer.add_callback(GossipCallback(trainer, "ring"))
    trainer.train(checkpoint)
    return folder / f"checkpoint-{SAVED_AT}"


def _fit_with_lightning(model, folder, evaluates, checkpoint):
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.plugins.environments import TorchElasticEnvironment

    from topokit_trainer.callbacks.lightning import GossipCallback

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=LR)

        def training_step(self, batch):
            return nn.functional.cross_entropy(self.model(batch[0]), batch[1])

        def validation_step(self, batch):
            self.model(batch[0])

    saver = ModelCheckpoint(folder, "{epoch}", save_top_k=-1)
    ranks = {"devices": 2, "strategy": "ddp", "plugins": TorchElasticEnvironment()}
    quiet = {"accelerator": "cpu", "logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    evaluation = {"val_check_interval": 1} if evaluates else {"limit_val_batches": 0}
    trainer = Trainer(max_epochs=2, callbacks=[GossipCallback("ring"), saver], **ranks, **quiet, **evaluation)
    loaders = [DataLoader(TensorDataset(*samples)) for samples in (samples_of(LENGTHS), evaluation_samples())]
    with warnings.catch_warnings(action="ignore", category=UserWarning):  # Lightning's advice on workers and folders
        trainer.fit(Module(), *loaders, ckpt_path=checkpoint)
    return folder / "epoch=0.ckpt"


def with_a_bad_round(create, layer, *, has_bad_passes):
    """Spoil the weights in the second round, so that it is discarded. Its steps have run the model, or have not."""
    model = model_with(layer)
    mixer = create(model, every=2) if create is site else create(model, every=2, outer="average")
    rank = getattr(mixer, "rank", 0)
    with mixer if create is site else nullcontext(), warnings.catch_warnings(action="ignore"):
        for step in range(STEPS):
            if step not in (2, 3) or has_bad_passes:
                take_step(model, step, rank)
            if step == 3:
                model[1].weight.data.fill_(torch.nan)
            mixer.mix()
    return weights_of(model)
