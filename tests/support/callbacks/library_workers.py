"""What three processes do with transformers, TRL and Lightning, which they import only once.

All three first act out a story as the sites a and b. Then the two ranks of b train as fixed ranks.
"""

import os
import signal
import warnings
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from support.callbacks.sites import QUIET, run_stories, tiny_sft_trainer
from support.processes.ranks import error_of

LOADED = ["support.callbacks.sites", "trl.trainer.sft_trainer", "lightning.pytorch"]
COLLECTIVES = ["all_gather", "all_gather_object", "all_reduce", "barrier", "broadcast", "broadcast_object_list"]
STEPS = 5  # with one round, after the last of them
TOKENS = [[2 + (start + place) % 20 for place in range(3 + start % 5)] for start in range(4 * STEPS)]
NUMBERS = [{"labels": float(number)} for number in range(4 * STEPS)]


def run_all(folder, stories):
    found = {"stories": run_stories(None, folder, stories)}
    if dist.is_initialized():
        found |= with_transformers(folder / "transformers") | with_lightning(folder / "lightning")
    return found


class ScheduleFree(torch.optim.SGD):
    def train(self):
        pass

    def eval(self):
        pass


class Stream(IterableDataset):
    def __iter__(self):
        return iter(NUMBERS)


class Line(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(()))

    def forward(self, labels):
        return {"loss": (self.weight - labels).square().mean(), "logits": labels[:, None].repeat(1, 3)}


@contextmanager
def watched():
    """Yield a record of the warnings, and a function that notes the number of collectives so far."""
    seen = {"counts": []}
    with ExitStack() as stack:
        calls = [stack.enter_context(mock.patch.object(dist, name, wraps=getattr(dist, name))) for name in COLLECTIVES]
        caught = stack.enter_context(warnings.catch_warnings(record=True))
        warnings.simplefilter("always")
        yield seen, lambda *_, **__: seen["counts"].append(sum(call.call_count for call in calls))
    seen["warnings"] = [str(each.message) for each in caught if each.category is RuntimeWarning]
    # Leave out the first step, in which the mixer checks once that all ranks start at the same step.
    seen["collectives in local steps"] = seen["counts"][STEPS - 2] - seen["counts"][1]


def train(trainer, gossips=True):
    from transformers import TrainerCallback

    from topokit_trainer.callbacks.hugging_face import GossipCallback

    with watched() as (seen, note):
        counter = TrainerCallback()
        counter.on_step_end = note
        trainer.add_callback(counter)
        if gossips:
            trainer.add_callback(GossipCallback(trainer, "complete", every=STEPS))
        trainer.train()
    return seen | {"logs": trainer.state.log_history[:-1]}


def with_transformers(folder):
    from accelerate import PartialState
    from accelerate.utils import DistributedType
    from transformers import Trainer, TrainingArguments
    from trl import SFTTrainer

    from topokit_trainer.callbacks.hugging_face import GossipCallback

    class Contrastive(SFTTrainer):
        def compute_loss(self, *arguments, **keywords):
            self.gathered = self.accelerator.gather(torch.tensor(dist.get_rank())).tolist()
            return super().compute_loss(*arguments, **keywords)

    arguments = QUIET | {"max_steps": STEPS, "logging_steps": STEPS, "per_device_train_batch_size": 2}
    arguments |= {"output_dir": str(folder), "save_strategy": "no"}

    def plain(data=NUMBERS, optimizer=torch.optim.SGD, **more):
        model = Line()
        optimizers = optimizer(model.parameters(), lr=0.1), None
        return Trainer(model, TrainingArguments(**arguments | more), train_dataset=data, optimizers=optimizers)

    sft = partial(tiny_sft_trainer, TOKENS, arguments | {"learning_rate": 0.0})
    contrastive = sft(Contrastive)
    found = {
        "SFTTrainer with DDP": train(sft(), gossips=False),
        "SFTTrainer": train(sft()),
        "own gather": train(contrastive) | {"gathered": contrastive.gathered},
        "stream": train(plain(Stream())),
        "stream on every rank": train(plain(Stream(), accelerator_config={"dispatch_batches": False})),
        "counted tokens": train(tiny_sft_trainer(TOKENS, arguments | {"include_num_input_tokens_seen": True})),
        "schedule-free": error_of(train, plain(optimizer=ScheduleFree)),
    }
    trainer = plain()
    on_gpus = {"backend": "nccl", "distributed_type": DistributedType.MULTI_GPU}  # whatever the group's backend is
    with mock.patch.dict(vars(PartialState()), on_gpus):
        GossipCallback(trainer, "complete")
        found["gathered logits"] = tuple(trainer.accelerator.gather(torch.ones(4, 3)).shape)
    return found


def with_lightning(folder):
    from lightning.pytorch import LightningModule, Trainer, callbacks
    from lightning.pytorch.plugins.environments import TorchElasticEnvironment
    from lightning.pytorch.trainer.connectors import data_connector
    from lightning.pytorch.utilities.exceptions import SIGTERMException

    from topokit_trainer.callbacks.lightning import GossipCallback

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.line = Line()

        def prepare_data(self):
            barriers.append(data_connector._InfiniteBarrier)

        def training_step(self, batch):
            return self.line(**batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    def fit(*others):
        quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
        ranks = {"accelerator": "cpu", "devices": 2, "strategy": "ddp", "plugins": TorchElasticEnvironment()}
        with watched() as (seen, note), suppress(SIGTERMException):
            counter = callbacks.LambdaCallback(on_train_batch_end=note)
            added = [counter, GossipCallback("complete", every=STEPS), *others]
            trainer = Trainer(max_steps=STEPS, default_root_dir=folder, callbacks=added, **quiet, **ranks)
            trainer.fit(Module(), DataLoader(NUMBERS))
        return seen | {"trainer": trainer}

    def terminate(trainer, *_):
        if trainer.global_step == STEPS - 2:
            os.kill(os.getpid(), signal.SIGTERM)

    barriers = []
    found = {"Lightning": fit(), "SIGTERM": fit(callbacks.LambdaCallback(on_train_batch_start=terminate))}
    found["step at SIGTERM"] = found["SIGTERM"].pop("trainer").global_step
    del found["Lightning"]["trainer"]
    if hasattr(callbacks, "EMAWeightAveraging"):
        found["EMA"] = error_of(fit, callbacks.EMAWeightAveraging())
    found["SWA"] = error_of(fit, callbacks.StochasticWeightAveraging(0.1))

    original = data_connector._InfiniteBarrier
    barriers.clear()
    with mock.patch("topokit_trainer.callbacks.lightning.reachability_of"):  # as behind a firewall
        fit()["trainer"].fit(Module(), DataLoader(NUMBERS))
    found["own barrier"] = [barrier is original for barrier in (*barriers, data_connector._InfiniteBarrier)]
    return found
