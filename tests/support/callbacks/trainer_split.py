"""Hugging Face's Trainer with a split batch on a simulated clock: alone, on fixed ranks, and as sites in processes."""

import os
import warnings
from contextlib import suppress
from dataclasses import dataclass, field
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn

from topokit_trainer.common.ranks.run_store import open_store
from topokit_trainer.elastic.quorum.replay import REPLAY
from topokit_trainer.elastic.quorum.reports import SiteReport
from topokit_trainer.elastic.routing import schedules

from support.callbacks.sites import QUIET, Killed, tiny_sft_trainer
from support.elastic.threads import seeded, vector
from support.mixer.split import CLOCK

STEPS = 30
SAMPLES = 100  # the last step of an epoch has one batch, and that has 4 samples
TOKENS = [[2 + (start + place) % 20 for place in range(2 + start**2 % 23)] for start in range(42)]
CHANGING = (0.001, 0.002, 0.004)  # seconds per sample; so few that no run gives up the exact way
LOADED = ["support.callbacks.trainer_split", "transformers.trainer"]


@dataclass
class Case:
    """A script. The seconds per sample of each machine are `costs`, or else they change places in every round."""

    kind: str = "regression"
    costs: tuple = ()
    arguments: dict = field(default_factory=dict)
    options: dict = field(default_factory=dict)
    killed_at: int = -1  # the step in which the last machine is killed
    overflows_at: int = -1
    patience: int = 0  # of early stopping
    resume: str = ""  # a checkpoint
    on_cpu: tuple = ()  # the machines that use no GPU, and no fp16, although there is one


class Regression(nn.Sequential):
    def __init__(self, dtype):
        super().__init__(nn.Linear(4, 8, dtype=dtype), nn.Tanh(), nn.Linear(8, 1, dtype=dtype))
        self.factor = lambda: 1.0

    def forward(self, input_ids, labels):
        x = torch.sin(input_ids[:, :1] * torch.arange(1, 5, device=labels.device)).to(self[0].weight.dtype)
        return {"loss": (super().forward(x)[:, 0] - labels).square().mean() * self.factor()}


class Unigram(nn.Module):
    """Divides by the tokens of the whole step, as language models do."""

    def __init__(self):
        super().__init__()
        self.logits = nn.Parameter(torch.zeros(2))

    def forward(self, input_ids, labels, num_items_in_batch=None, **_):
        logits = self.logits.expand(labels.numel(), 2)
        return {"loss": nn.functional.cross_entropy(logits, labels.flatten(), reduction="sum") / num_items_in_batch}


def collate(rows):
    return {
        name: torch.tensor([row[name][:1] if name == "input_ids" else row[name] for row in rows]) for name in rows[0]
    }


def trainer_of(case, folder, machine):
    """Return the trainer, and the module whose first argument is a batch."""
    from transformers import Trainer, TrainingArguments

    arguments = QUIET | {"output_dir": str(folder), "max_steps": STEPS, "logging_steps": 4, "save_strategy": "no"}
    arguments |= {"learning_rate": 0.02, "max_grad_norm": 0.5, "seed": 7, "dataloader_pin_memory": False}
    size, accumulation = (8, 3) if case.kind == "regression" else (1, 4)
    arguments |= {"per_device_train_batch_size": size, "gradient_accumulation_steps": accumulation} | case.arguments
    if machine in case.on_cpu:
        arguments |= {"use_cpu": True, "fp16": False}
    if case.kind == "sft":
        trainer = tiny_sft_trainer(TOKENS, arguments | {"gradient_checkpointing": False})
        return trainer, trainer.model.get_input_embeddings()
    if case.kind == "unigram":
        model = Unigram()
        data = [{"input_ids": [0], "labels": labels} for labels in ([0] + [-100] * 30, [1] * 31)] * 60
    else:
        model = seeded(Regression(torch.float32 if "fp16" in case.arguments else torch.float64))
        data = [{"input_ids": [n] * (1 + n % 7), "labels": n % 3 - 1.0} for n in range(SAMPLES + 24)]
    trainer = Trainer(model, TrainingArguments(**arguments), collate, data[:SAMPLES], data[SAMPLES:])
    if trainer.accelerator.scaler is not None:  # at the default scale, it depends on the shares which steps overflow
        trainer.accelerator.scaler = torch.amp.GradScaler(init_scale=256.0)
    return trainer, model


def train(case, folder, machine=None, **options):
    """Run a case, and return what it has seen. Without the number of a `machine`, use a plain Trainer."""
    from transformers import EarlyStoppingCallback, PrinterCallback, TrainerCallback

    from topokit_trainer.callbacks.hugging_face import GossipCallback

    trainer, first_layer = trainer_of(case, folder, machine)
    seen = {"shares": [], "epochs": [], "metrics": None}

    class Watcher(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            seen["shares"].append(repr(callback.mixer.shares) if machine is not None else "")

        def on_epoch_end(self, args, state, control, **_):
            seen["epochs"].append(state.global_step)

    def spend_time(module, inputs, named):
        if machine == 2 and trainer.state.global_step == case.killed_at:
            raise Killed
        cost = case.costs[machine] if case.costs else CHANGING[(machine + callback.mixer.rounds) % len(CHANGING)]
        CLOCK.advance(cost * len(inputs[0] if inputs else named["input_ids"]))

    trainer.model.factor = lambda: 1e30 if trainer.state.global_step == case.overflows_at else 1.0
    trainer.remove_callback(PrinterCallback)
    trainer.add_callback(Watcher())
    if case.patience:
        trainer.add_callback(EarlyStoppingCallback(case.patience))
    if machine is not None:
        callback = GossipCallback(trainer, "tree-packing", split_batch=True, **case.options | options)
        trainer.add_callback(callback)
        first_layer.register_forward_pre_hook(spend_time, with_kwargs=True)
    with warnings.catch_warnings(record=True) as warned, suppress(Killed, SystemExit), CLOCK.installed():
        warnings.simplefilter("always")
        seen["metrics"] = trainer.train(case.resume or None).metrics
    return seen | {
        "weights": vector(parameter.cpu() for parameter in trainer.model.parameters() if parameter.requires_grad),
        "device": next(trainer.model.parameters()).device.type,
        "step": trainer.state.global_step,
        "logs": trainer.state.log_history,
        "scheduler": trainer.lr_scheduler.last_epoch,
        "way": None if machine is None else callback.mixer.way,
        "warnings": [str(each.message) for each in warned if each.category is RuntimeWarning],
    }


def leave_group():
    """Make this process one without a launcher, and return the rank that it had."""
    rank = int(os.environ["RANK"])
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "TORCHELASTIC_USE_AGENT_STORE"):
        del os.environ[name]
    return rank


def alone(folder, cases):
    leave_group()
    return {name: train(case, folder / name) for name, case in cases.items()}


def on_ranks(folder, cases):
    return {name: train(case, folder / name, int(os.environ["RANK"])) for name, case in cases.items()}


class Lighthouse:
    """Every site attends every quorum, until it leaves or is killed."""

    def __init__(self, store, site, sites):
        self._store = store
        self._site = site
        self._sites = sites
        self._number = 0

    def quorum(self, report):
        self._store.set(f"{self._number} {self._site}", report.model_dump_json())
        texts = [self._store.get(f"{self._number} {site}") for site in self._sites]
        reports = [SiteReport.model_validate_json(text) for text in texts if text]
        self._sites = [report.site for report in reports if not report.leaves]
        self._number += 1
        return reports

    def close(self):
        self._store.set(f"{self._number} {self._site}", "")


def as_sites(folder, cases, sites="abc", replayed=None):
    """Run each case on the site that `sites` names for this process. Processes with one name form a site with DDP."""
    schedules.PREPARED = 3
    store = open_store(100)
    rank = leave_group()
    site = sites[rank]
    if (size := sites.count(site)) > 1:
        own = rank - sites.index(site)
        os.environ.update(RANK=str(own), LOCAL_RANK=str(own), WORLD_SIZE=str(size), LOCAL_WORLD_SIZE=str(size))
        dist.init_process_group("gloo", store=dist.PrefixStore(site, store), rank=own, world_size=size)
    results = {}
    for name, case in cases.items():
        if replayed:
            os.environ.update({REPLAY: str(replayed), "TOPOKIT_SITE": site})
        lighthouse = Lighthouse(dist.PrefixStore(name, store), site, sorted(set(sites)))
        options = {"lighthouse": "127.0.0.1:9", "site": site, "timeout": 100, "log": folder / name / "log"}
        with mock.patch("topokit_trainer.elastic.site_group.Lighthouse", return_value=lighthouse):
            results[name] = train(case, folder / name / site, "abc".index(site), **options)
    return results
