"""What ranks do in the tests of gossip under the Trainer of transformers."""

import gc
import os
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from support.callbacks import example_script, invariants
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

    from topokit_trainer.callbacks.hugging_face import GossipCallback

    with mock.patch.dict(os.environ, WORLD_SIZE="1", LOCAL_RANK="-1"):
        plain, gossip = trainer_in(folder / "plain"), trainer_in(folder / "gossip")
        gossip.add_callback(GossipCallback(gossip, "ring"))
        for trainer in (plain, gossip):
            trainer.train()
    AcceleratorState._reset_state(reset_partial_state=True)
    return [trainer.model.outcome() for trainer in (plain, gossip)]


def train_with_unloadable_state(folder: Path) -> None:
    """Require a warning about an optimizer that holds a range."""
    from topokit_trainer.callbacks.hugging_face import GossipCallback

    trainer = trainer_in(folder)
    trainer.optimizer.param_groups[0]["warm-up"] = range(3)
    trainer.add_callback(GossipCallback(trainer, "ring"))
    with pytest.warns(RuntimeWarning, match="cannot resume, because .* holds a range"):
        trainer.train()


def train(folder: Path) -> dict[str, Any]:
    """Train, and again from a checkpoint on; give what models saw and became, and what was written."""
    found: dict[str, Any] = {}
    from safetensors.numpy import load_file

    from topokit_trainer.callbacks.hugging_face import GossipCallback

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
    found["invariants"] = {case: invariants.measure(__name__, folder, *case) for case in DIAGONAL}
    return found


def resume_in_many_ways(folder: Path) -> dict[str, Any]:
    """Resume from incomplete and damaged checkpoints, and run the example."""
    found = {"cases": invariants.cases(__name__, folder / "cases")}
    run = invariants.Run(folder / "static")
    fit_run(run, ddp_static_graph=True)
    found["static graph"] = run.model.flat()
    found["damaged"] = resume_damaged(folder / "damaged")
    found["example"] = example_script.run_example(folder / "example")
    return found


def resume_damaged(folder: Path) -> str:
    fit_run(invariants.Run(folder, saves=True))
    (checkpoint_in(folder) / f"gossip_state_{dist.get_rank()}.pt").write_bytes(b"PK")
    return error_of(fit_run, invariants.Run(folder, resume=checkpoint_in(folder)))


# What invariants.py needs of a library

DIAGONAL = [("diloco, int:8", "bfloat16")]


def fit_run(run: Any, **more: Any) -> Any:
    """Train as an `invariants.Run` says; return the mixer."""
    from transformers import PrinterCallback, Trainer, TrainerCallback, TrainingArguments

    from topokit_trainer.callbacks.hugging_face import GossipCallback

    class Observer(TrainerCallback):
        def on_pre_optimizer_step(self, *_, **__):
            run.before_step()

        def on_step_end(self, *_, **__):
            run.after_step()

        def on_log(self, args, state, control, logs, **_):
            run.log(logs)

    gc.freeze()
    arguments = TrainingArguments(
        str(run.folder),
        use_cpu=True,
        disable_tqdm=True,
        report_to=[],
        max_steps=run.steps,
        per_device_train_batch_size=invariants.BATCH,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        save_strategy="steps" if run.saves else "no",
        save_steps=invariants.EPOCH,
        logging_steps=run.steps,
        **more,
    )
    trainer = Trainer(run.model, arguments, train_dataset=run.examples(), optimizers=(run.optimizer(), None))
    trainer.remove_callback(PrinterCallback)
    callback = GossipCallback(trainer, run.schedule, **run.options)
    trainer.add_callback(callback)
    trainer.add_callback(Observer())
    trainer.train(resume_from_checkpoint=run.resume and str(run.resume))
    if dist.is_initialized():
        dist.barrier()  # until rank 0 has written
    return callback.mixer


def checkpoint_in(folder: Path, step: int = invariants.EPOCH) -> Path:
    return folder / f"checkpoint-{step}"


def weights_in(checkpoint: Path) -> dict[str, torch.Tensor]:
    from safetensors.torch import load

    return load((checkpoint / "model.safetensors").read_bytes())


def replace_weights(checkpoint: Path, weights: dict[str, torch.Tensor]) -> None:
    from safetensors.torch import save_file

    save_file(weights, checkpoint / "model.safetensors")


def remove_states(checkpoint: Path) -> int:
    """Make a checkpoint one without the states of ranks; return how many bytes they had."""
    size = 0
    for path in list(checkpoint.glob("gossip_state_*.pt")):
        size += path.stat().st_size
        path.unlink()
    return size


def on_separate_machines() -> Any:
    return mock.patch.dict(os.environ, LOCAL_RANK="0")
