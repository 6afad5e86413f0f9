"""What ranks do in the tests of gossip under the Trainer of transformers."""

import gc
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


def trainer_in(folder: Path, optimizer: type[torch.optim.Optimizer] = torch.optim.SGD) -> Any:
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        str(folder),
        use_cpu=True,
        disable_tqdm=True,
        report_to=[],
        max_steps=STEPS,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATED,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        eval_strategy="steps",
        eval_steps=2,
        save_steps=2,
        logging_steps=2,
    )
    model, data = Regression(), examples(missing=0.3)
    optimizers = optimizer(model.parameters(), lr=LEARNING_RATE), None
    return Trainer(model, arguments, train_dataset=data, eval_dataset=data[:12], optimizers=optimizers)


def trained_alone(folder: Path) -> list[Any]:
    """Train in a world of one, without gossip and with it."""
    from accelerate.state import AcceleratorState

    from topokit_trainer.gossip.hugging_face import GossipCallback

    with mock.patch.dict(os.environ, WORLD_SIZE="1", LOCAL_RANK="-1"):
        plain, gossip = trainer_in(folder / "plain"), trainer_in(folder / "gossip")
        gossip.add_callback(GossipCallback(gossip, "ring"))
        for trainer in (plain, gossip):
            trainer.train()
    AcceleratorState._reset_state(reset_partial_state=True)
    return [trainer.model.outcome() for trainer in (plain, gossip)]


def train(folder: Path) -> dict[str, Any]:
    """Train, and again from a checkpoint on; give what models saw and became, and what was written."""
    found: dict[str, Any] = {"loaded": LOADED}
    from safetensors.numpy import load_file

    from topokit_trainer.gossip.hugging_face import GossipCallback

    gc.freeze()  # what is loaded stays; the library looks for garbage in every run, half a second each time
    found["alone"] = trained_alone(folder / os.environ["RANK"])
    first = trainer_in(folder, SkippingSGD)
    callback = GossipCallback(first, SCHEDULE)
    # Before training, the model is not wrapped.
    found["refusal"] = error_of(callback.on_train_begin, first.args, first.state, first.control)
    first.add_callback(callback)
    first.train()
    first.save_model(str(folder / "checkpoint-end"))
    found["runs"] = {"first": first.model.outcome()}
    for name, options in more_options().items():
        trainer = trainer_in(folder / name)
        trainer.add_callback(GossipCallback(trainer, SCHEDULE if name == "resumed" else "ring", **options))
        trainer.train(resume_from_checkpoint=str(folder / "checkpoint-2") if name == "resumed" else None)
        found["runs"][name] = trainer.model.outcome()
    found["logs"] = [line for line in first.state.log_history if "gossip_waited" in line]
    found["losses"] = sum("loss" in line for line in first.state.log_history)
    found["files"] = {
        path.parent.name.removeprefix("checkpoint-"): load_file(path)["weight"]
        for path in folder.glob("checkpoint-*/model.safetensors")
    }
    return found
