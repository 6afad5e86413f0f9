"""Two elastic sites under the Trainers of transformers and Lightning: site a is one process, and b has two ranks.

A stand-in for the lighthouse admits b at the quorums that a test names, so no timing decides who takes part.
"""

import os
import shutil
import time
import warnings
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from topokit.errors import InputError
from topokit_trainer.elastic.protocol import joining
from topokit_trainer.elastic.protocol.admission import lack_descriptions
from topokit_trainer.elastic.quorum.reports import SiteReport
from topokit_trainer.elastic.quorum.roles import Quorum
from topokit_trainer.elastic.routing import schedules

from support.mixer.split import CLOCK

SAMPLES = 400
BATCH = 2
EVERY = 3
SAVE_EVERY = 4
LR = 0.1
DECAY = 0.5  # per epoch, in Lightning's runs whose length is in epochs
QUIET = {"use_cpu": True, "disable_tqdm": True, "report_to": []}


class Killed(BaseException):
    """Ends a site without a word to the others."""


class Lighthouse:
    """Site a attends every quorum. Site b begins at each of `entries`, and stays until it leaves or is killed."""

    def __init__(self, store, site, entries):
        self._store = store
        self._site = site
        self._entries = list(entries)
        self.number = self._entries.pop(0) if site == "b" else 0
        self._is_expected = False
        self._again = ""  # sites that differ meet again for their descriptions, which counts as the same quorum

    def quorum(self, report):
        self._store.set(f"{self.number} {self._site}{self._again}", report.model_dump_json())
        reports = [report]
        if self._site == "b":
            reports.append(self._read("a"))
        elif self._entries and self.number >= self._entries[0]:
            other = self._read("b")
            reports += [other] if other else []
            is_gone = other is None or other.leaves or other.replica in Quorum(reports).refused
            if is_gone and not lack_descriptions(reports):
                self._entries.pop(0)
        self._again = " again" if lack_descriptions(reports) else ""
        if self._again:
            return reports
        self.number += 1
        self._is_expected = not report.leaves and report.replica not in Quorum(reports).refused
        return reports

    def _read(self, site):
        text = self._store.get(f"{self.number} {site}{self._again}")
        return SiteReport.model_validate_json(text) if text else None

    def close(self):
        if self._site == "b":
            if self._is_expected:
                self._store.set(f"{self.number} b", "")
            self.number = self._entries.pop(0) if self._entries else None


class Model(nn.Module):
    """Records the step, the learning rate and the samples of each batch. `look` returns the first two."""

    def __init__(self, job):
        super().__init__()
        self.base = nn.Parameter(torch.arange(20000.0), requires_grad=False)
        self.weight = nn.Parameter(torch.zeros(4))
        self.job = job
        self.batches = []

    def record(self, number):
        step, rate = self.look()
        if self.training:
            if step == self.job.killed_at:
                raise Killed
            if step == self.job.fails_at:
                raise KeyError("label")
            CLOCK.advance(self.job.cost * len(number))
            self.batches.append((step, rate, number.tolist()))

    def forward(self, number):
        self.record(number)
        targets = torch.sin(number[:, None] * torch.arange(1.0, 5.0))
        return {"loss": (self.weight - targets).square().mean() + 1}


class Stream(IterableDataset):
    def __iter__(self):
        return ({"number": number} for number in range(SAMPLES))


@dataclass
class Job:
    """One start of a site's script. `samples` is the length of the dataset, or None for a stream."""

    steps: int = -1
    epochs: int = 1
    samples: int | None = SAMPLES
    batch: int = BATCH
    accumulation: int = 1
    workers: int = 0
    killed_at: int = -1
    fails_at: int = -1
    stops_at: int = -1
    resume: int = 0
    download_until: int = 0  # the quorum before which the download of the run's state does not end
    manual: bool = False  # Lightning's manual optimization
    cost: float = 0.0  # the seconds per sample on `CLOCK`
    library: str | None = None  # if it is not the same in all stories
    options: dict = field(default_factory=dict)

    def data(self):
        return Stream() if self.samples is None else [{"number": number} for number in range(self.samples)]


def tiny_sft_trainer(rows, arguments, kind=None):
    """Return TRL's trainer for a LoRA adapter of a tiny Llama, on rows of token numbers below 24."""
    import datasets
    from peft import LoraConfig
    from tokenizers import Tokenizer, models
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast
    from trl import SFTConfig, SFTTrainer

    datasets.disable_progress_bars()
    words = Tokenizer(models.WordLevel({str(number): number for number in range(24)}, unk_token="0"))
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    data = datasets.Dataset.from_list([{"input_ids": row} for row in rows])
    return (kind or SFTTrainer)(
        LlamaForCausalLM(LlamaConfig(vocab_size=24, pad_token_id=0, eos_token_id=1, **sizes)),
        SFTConfig(bf16=False, **arguments),
        train_dataset=data,
        eval_dataset=data.select([0]),
        processing_class=PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="1"),
        peft_config=LoraConfig(r=1, target_modules=["v_proj"]),
    )


def plain_trainer(job, model, arguments):
    from transformers import Trainer, TrainingArguments

    return Trainer(model, TrainingArguments(**arguments), train_dataset=job.data(), eval_dataset=[{"number": 0}])


def sft_trainer(job, model, arguments):
    """`model` only records the batches here, and its weight is a part of the adapter that starts at zero."""
    trainer = tiny_sft_trainer([[2 + number, 22, 23] for number in range(job.samples)], arguments)

    def record(embedding, inputs):
        model.train(embedding.training).record(inputs[0][:, 0] - 2)

    trainer.model.get_input_embeddings().register_forward_pre_hook(record)
    (model.weight,) = (value for name, value in trainer.model.named_parameters() if "lora_B" in name)
    return trainer


def with_transformers(job, model, folder, options, seen, make_trainer=plain_trainer):
    from transformers import TrainerCallback

    from topokit_trainer.callbacks.hugging_face import GossipCallback

    class Watcher(TrainerCallback):
        def on_log(self, args, state, control, logs, **_):
            if "loss" in logs:
                seen["losses"].append(logs["loss"])

        def on_evaluate(self, args, state, control, **_):
            control.should_training_stop |= state.global_step == job.stops_at

        def on_epoch_end(self, args, state, control, **_):
            seen["epochs"].append((state.global_step, int(state.epoch)))

    arguments = dict(
        **QUIET,
        output_dir=str(folder),
        max_steps=job.steps,
        num_train_epochs=job.epochs,
        learning_rate=LR,
        per_device_train_batch_size=job.batch,
        gradient_accumulation_steps=job.accumulation,
        dataloader_num_workers=job.workers,
        dataloader_persistent_workers=job.workers > 0,
        dataloader_pin_memory=False,
        eval_strategy="steps",
        eval_steps=SAVE_EVERY,
        save_steps=SAVE_EVERY,
        logging_steps=2,
    )
    trainer = make_trainer(job, model, arguments)
    trainer.add_callback(Watcher())
    seen["callback"] = GossipCallback(trainer, **options)
    trainer.add_callback(seen["callback"])
    model.look = lambda: (trainer.state.global_step, trainer.optimizer.param_groups[0]["lr"])
    trainer.train(str(folder / f"checkpoint-{job.resume}") if job.resume else None)
    return trainer.state.global_step


def with_lightning(job, model, folder, options, seen):
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.plugins.environments import TorchElasticEnvironment

    from topokit_trainer.callbacks.lightning import GossipCallback

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model
            self.automatic_optimization = not job.manual

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW([model.weight], lr=LR)
            scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, DECAY if job.steps < 0 else 0.95)
            return [optimizer], [{"scheduler": scheduler, "interval": "epoch" if job.steps < 0 else "step"}]

        def training_step(self, batch):
            loss = self.model(**batch)["loss"]
            if job.manual:
                self.optimizers().zero_grad()
                self.manual_backward(loss)
                self.optimizers().step()
                self.lr_schedulers().step()
            return loss

        def validation_step(self, batch):
            self.model(**batch)

        def on_train_batch_end(self, *_):
            self.trainer.should_stop |= self.global_step == job.stops_at

        def on_train_epoch_end(self):
            seen["epochs"].append((self.global_step, self.current_epoch + 1))

    several = {"devices": 2, "strategy": "ddp", "plugins": TorchElasticEnvironment()} if dist.is_initialized() else {}
    seen["callback"] = GossipCallback(**options)
    saver = ModelCheckpoint(
        folder, "checkpoint-{step}", auto_insert_metric_name=False, every_n_train_steps=SAVE_EVERY, save_top_k=-1
    )
    trainer = Trainer(
        accelerator="cpu",
        default_root_dir=folder,
        max_steps=job.steps,
        max_epochs=job.epochs if job.steps < 0 else None,
        accumulate_grad_batches=job.accumulation,
        callbacks=[seen["callback"], saver],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **several,
    )
    model.look = lambda: (trainer.global_step, trainer.optimizers[0].param_groups[0]["lr"])
    workers = {"num_workers": job.workers, "persistent_workers": job.workers > 0}
    loader = DataLoader(job.data(), job.batch, shuffle=job.samples is not None, **workers)
    checkpoint = folder / f"checkpoint-{job.resume}.ckpt" if job.resume else None
    trainer.fit(Module(), loader, DataLoader([{"number": 0}]), ckpt_path=checkpoint)
    return trainer.global_step


LIBRARIES = {
    "transformers": with_transformers,
    "trl": partial(with_transformers, make_trainer=sft_trainer),
    "lightning": with_lightning,
}


def start(library, job, folder, site):
    """Run a site's script, and return what it has seen."""
    model = Model(job)
    seen = {"losses": [], "epochs": [], "step": None, "error": ""}
    options = {"schedule": "tree-packing", "every": EVERY, "outer": "auto", "compressor": "int:4", "timeout": 100}
    options |= {"lighthouse": "127.0.0.1:9", "site": site, **job.options}
    with warnings.catch_warnings(record=True) as warned, suppress(Killed, KeyError), CLOCK.installed():
        warnings.simplefilter("always")
        try:
            seen["step"] = LIBRARIES[job.library or library](job, model, folder, options, seen)
        except InputError as error:
            seen["error"] = str(error)
    callback = seen.pop("callback")
    return seen | {
        "batches": model.batches,
        "weights": model.weight.detach().numpy(),
        "bytes sent": 0 if seen["step"] is None else callback.mixer.bytes_sent,
        "warnings": [str(each.message) for each in warned if each.category is RuntimeWarning],
    }


def run_stories(library, folder: Path, stories):
    """Run each story: the jobs of a, one after the other, and those of b by the quorum at which they begin."""
    schedules.PREPARED = 2
    site = become_site(folder)
    store = dist.FileStore(str(folder / "quorums"), -1)
    results = {}
    for name, (of_a, of_b) in stories.items():
        results[name] = []
        lighthouse = Lighthouse(dist.PrefixStore(name, store), site, of_b) if site == "a" or of_b else None
        with mock.patch("topokit_trainer.elastic.site_group.Lighthouse", return_value=lighthouse):
            for job in of_a if site == "a" else of_b.values():
                if site == "b":
                    prepare_disk(folder / name / site, keep=job.resume > 0)
                with slow_download(lighthouse, job.download_until):
                    results[name].append(start(library, job, folder / name / site, site))
    return results


@contextmanager
def slow_download(lighthouse, until):
    if not until:
        yield
        return
    fetch = joining.Joining._fetch

    def slowly(*arguments):
        snapshot = fetch(*arguments)
        while lighthouse.number < until:
            time.sleep(0.01)
        return snapshot

    with mock.patch.object(joining.Joining, "_fetch", slowly), mock.patch.multiple(joining, GRACE=0, SMALL=1):
        yield


def prepare_disk(folder, keep):
    dist.barrier()
    if not keep and not dist.get_rank():
        shutil.rmtree(folder, ignore_errors=True)
    dist.barrier()


def become_site(folder):
    rank = int(os.environ["RANK"])
    os.environ.pop("TORCHELASTIC_USE_AGENT_STORE")
    # DataLoaders may start workers, which a daemon may not.
    torch.multiprocessing.current_process()._config["daemon"] = False
    torch.multiprocessing.set_start_method("fork", force=True)  # or each worker would import the libraries again
    if rank == 0:
        for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE"):
            del os.environ[name]
        return "a"
    os.environ.update(RANK=str(rank - 1), LOCAL_RANK=str(rank - 1), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    dist.init_process_group("gloo", init_method=f"file://{folder}/group", rank=rank - 1, world_size=2)
    return "b"
