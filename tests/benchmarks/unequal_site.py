"""One machine of bench_unequal.py: distilgpt2 with LoRA in the Trainer, with each sample padded to a given time.

Usage: python unequal_site.py FOLDER, where FOLDER has tokens.pt and settings.json.
"""

import json
import os
import signal
import sys
import time
from math import inf
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, Trainer, TrainingArguments, set_seed

from topokit_trainer.callbacks.hugging_face import GossipCallback
from topokit_trainer.elastic.quorum.replay import REPLAY

HELD_OUT = 256
REPLAYS = REPLAY in os.environ


class PaddedTrainer(Trainer):
    """`own` has this site's speed and faults, and `sample_seconds` is the time of a sample at speed 1."""

    overrun = 0.0  # the seconds by which the real work did not fit into the padded time

    def training_step(self, model, inputs, *more):
        began = time.monotonic()
        loss = super().training_step(model, inputs, *more)
        if REPLAYS:
            return loss
        step = self.state.global_step
        if step >= self.own.get("killed at", inf):
            os.kill(os.getpid(), signal.SIGKILL)
        speed = self.own["speed"] / (3 if step >= self.own.get("slows at", inf) else 1)
        left = began + len(inputs["input_ids"]) * self.sample_seconds / speed - time.monotonic()
        self.overrun += max(-left, 0)
        time.sleep(max(left, 0))
        return loss


def with_lora(name, vocabulary):
    """All sites share two cores, so the vocabulary is cut to the tokens that occur. The adapter keeps its size."""
    set_seed(0)
    base = AutoModelForCausalLM.from_pretrained(name)
    embeddings = base.get_input_embeddings().weight.data[vocabulary]
    base.resize_token_embeddings(len(vocabulary)).weight.data.copy_(embeddings)
    lora = LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", fan_in_fan_out=True, task_type="CAUSAL_LM")
    return get_peft_model(base, lora)


def main(folder, site):
    settings = json.loads((folder / "settings.json").read_text())
    vocabulary, rows = torch.load(folder / "tokens.pt").unique(return_inverse=True)
    examples = [{"input_ids": row, "labels": row} for row in rows]
    model = with_lora(settings["model"], vocabulary)
    output = folder / f"{site}{' replayed' if REPLAYS else ''}"
    arguments = TrainingArguments(
        str(output),
        max_steps=settings["steps"],
        learning_rate=1e-3,
        per_device_train_batch_size=settings["batch"],
        per_device_eval_batch_size=64,
        save_strategy="no",
        label_names=["labels"],
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
    )
    trainer = PaddedTrainer(model, arguments, train_dataset=examples[HELD_OUT:])
    trainer.own = settings["sites"][site]
    trainer.sample_seconds = settings["sample seconds"]
    if (sites := len(settings["sites"])) > 1:
        options = {"split_batch": True, "compressor": "int:4", "min_sites": sites}
        trainer.add_callback(GossipCallback(trainer, "tree-packing", **options))

    (folder / f"{site}.ready").touch()
    while not (folder / "go").exists():
        time.sleep(0.01)
    trainer.train()
    model.save_pretrained(output / "adapter", save_embedding_layers=False)
    result = {"saved": time.time(), "bytes": sum(p.nbytes for p in model.parameters() if p.requires_grad)}
    result["overrun"] = trainer.overrun
    if site == "oslo" and not REPLAYS:
        result["loss"] = trainer.evaluate(examples[:HELD_OUT])["eval_loss"]
    (output / "result.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main(Path(sys.argv[1]), os.environ["TOPOKIT_SITE"])
