"""A model with every kind of state that is not trained, under DistributedDataParallel and under every front.

Each kind has a small network of its own, with its own loss. A rank draws its batches itself, so that all fronts train
on the same data.
"""

import copy
import os
import warnings
from functools import partial

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import parametrizations
from torch.utils.data import DataLoader

from topokit_trainer import train
from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.elastic.routing import schedules
from topokit_trainer.gossip import GossipMixer, init_process_group

from support.cases.problems import blobs, settings

STEPS = 240
EVERY = 20
LR = 5e-3
OPTIONS = {"every": EVERY, "outer": "average"}
SLOPES = torch.randn(16, 4, generator=torch.Generator().manual_seed(5)) / 6
CENTRES = torch.randn(12, 16, generator=torch.Generator().manual_seed(1))


class Regression(nn.Module):
    """Learns a linear map from noisy targets. The evaluation has no noise."""

    def __init__(self, *layers):
        super().__init__()
        self.net = nn.Sequential(*layers)

    def predict(self, x):
        return self.net(x)

    def forward(self, size, generator):
        x = 1 + torch.randn(size, 16, generator=generator)
        noise = 0.3 * self.training * torch.randn(size, 4, generator=generator)
        return (self.predict(x) - x @ SLOPES - noise).square().mean()


def spectral(normalize):
    return Regression(normalize(nn.Linear(16, 16)), normalize(nn.Linear(16, 16)), nn.Linear(16, 4))


class MovingAverage(Regression):
    """Is evaluated with a frozen average of its weights."""

    def __init__(self):
        super().__init__(nn.Linear(16, 4))
        self.average = copy.deepcopy(self.net).requires_grad_(False)

    def predict(self, x):
        if not self.training:
            return self.average(x)
        for slow, fast in zip(self.average.parameters(), self.net.parameters(), strict=True):
            slow.data.lerp_(fast.data, 0.1)
        return self.net(x)


class Counter(Regression):
    """Scales its output by its number of steps, which it rebinds."""

    def __init__(self):
        super().__init__(nn.Linear(16, 4))
        self.register_buffer("steps", torch.tensor(0))

    def predict(self, x):
        if self.training:
            self.steps = self.steps + 1
        return self.net(x) * (1 + self.steps / STEPS)


class Codebook(nn.Module):
    """An autoencoder whose codes are moving averages. Unused codes restart at samples."""

    def __init__(self):
        super().__init__()
        self.encode = nn.Linear(16, 8)
        self.decode = nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Linear(32, 16))
        self.register_buffer("codes", 3 * torch.randn(48, 8))
        self.register_buffer("usage", torch.zeros(48))

    def forward(self, size, generator):
        x = CENTRES[torch.randint(12, (size,), generator=generator)] + 0.2 * torch.randn(size, 16, generator=generator)
        z = self.encode(x)
        nearest = torch.cdist(z, self.codes).argmin(dim=1)
        code = self.codes[nearest]
        error = (self.decode(z + (code - z).detach()) - x).square().mean()
        if not self.training:
            return error
        self._move_codes(z.detach(), nn.functional.one_hot(nearest, 48).float(), generator)
        return error + 0.25 * (z - code).square().mean()

    def _move_codes(self, z, chosen, generator):
        hits = chosen.sum(dim=0)
        self.usage.lerp_(hits, 0.1)
        self.codes.lerp_(chosen.T @ z / hits.clamp(min=1)[:, None], 0.1 * (hits > 0)[:, None])
        unused = self.usage < 0.1
        self.codes[unused] = z[torch.randint(len(z), (int(unused.sum()),), generator=generator)]
        self.usage[unused] = 1.0


KINDS = {
    "BatchNorm": lambda: Regression(nn.Linear(16, 16), nn.BatchNorm1d(16), nn.Linear(16, 4)),
    "spectral norm": partial(spectral, parametrizations.spectral_norm),
    "old spectral norm": partial(spectral, nn.utils.spectral_norm),
    "codebook": Codebook,
    "moving average": MovingAverage,
    "counter": Counter,
}


class AllKinds(nn.Module):
    def __init__(self, rank, kinds):
        super().__init__()
        torch.manual_seed(0)
        self.parts = nn.ModuleDict({kind: KINDS[kind]() for kind in kinds})
        self.rank = rank
        self.batches = 0

    def forward(self, x=None, labels=None):
        self.batches += self.training
        if self.training and self.batches == 2 and self.rank % 2:
            self._flip_singular_vectors()
        generator = torch.Generator().manual_seed(1000 * self.rank + self.batches)
        loss = sum(part(64, generator) for part in self.parts.values())
        return (x, loss) if labels is None else {"loss": loss}

    def _flip_singular_vectors(self):
        """Change their sign, which is arbitrary. In longer runs, ranks come to differ in it by themselves."""
        for name, buffer in self.named_buffers():
            if name.endswith(("_u", "_v")):
                buffer.neg_()


@torch.no_grad()
def losses_of(state, kinds):
    model = AllKinds(0, kinds).eval()
    model.load_state_dict(state)
    return {kind: part(2000, torch.Generator().manual_seed(0)).item() for kind, part in model.parts.items()}


def adam(model):
    return torch.optim.Adam([parameter for parameter in model.parameters() if parameter.requires_grad], LR)


def take_steps(model, optimizer, end_step):
    for _ in range(STEPS):
        optimizer.zero_grad()
        model()[1].backward()
        optimizer.step()
        end_step()


# The fronts. Each returns the state dict that a user would save.


def with_ddp(model, *_):
    if not dist.is_initialized():
        init_process_group()
    take_steps(nn.parallel.DistributedDataParallel(model), adam(model), lambda: None)
    return model.state_dict()


def with_gossip_mixer(model, _, topology="tree-packing", options=OPTIONS):
    mixer = GossipMixer(model, topology, **options)
    take_steps(model, adam(model), mixer.mix)
    return mixer.average_state_dict()


def with_elastic_mixer(model, _, **site):
    optimizer = adam(model)
    with ElasticMixer(model, "tree-packing", state=[optimizer], **OPTIONS, **site) as mixer:
        take_steps(model, optimizer, mixer.mix)
        return mixer.average_state_dict()


def with_train(model, _, algorithm="local-sgd", topology="complete"):
    config = settings(steps=STEPS, algorithm=algorithm, local_steps=EVERY, dtype="float32")
    data = blobs(dtype=torch.float32)
    nodes = int(os.environ["WORLD_SIZE"])
    return train(topology, config, nodes=nodes, data=data, model=lambda: model, optimizer=adam).model.state_dict()


EXAMPLES = [{"x": torch.tensor(float(number)), "labels": 0} for number in range(2 * STEPS)]


def with_transformers(model, folder, **site):
    from transformers import Trainer, TrainingArguments

    from topokit_trainer.callbacks.hugging_face import GossipCallback

    quiet = {"use_cpu": True, "disable_tqdm": True, "report_to": [], "save_strategy": "no"}
    plain = {"lr_scheduler_type": "constant", "max_grad_norm": 0, "per_device_train_batch_size": 1}
    arguments = TrainingArguments(str(folder), max_steps=STEPS, **quiet, **plain)
    trainer = Trainer(model, arguments, train_dataset=EXAMPLES, optimizers=(adam(model), None))
    trainer.add_callback(GossipCallback(trainer, "tree-packing", **OPTIONS, **site))
    trainer.train()
    return model.state_dict()


def with_lightning(model, folder, **site):
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.plugins.environments import TorchElasticEnvironment

    from topokit_trainer.callbacks.lightning import GossipCallback

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def configure_optimizers(self):
            return adam(model)

        def training_step(self, batch):
            return self.model(**batch)["loss"]

    quiet = dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary", "enable_checkpointing"), False)
    ranks = {} if site else {"devices": 2, "strategy": "ddp", "plugins": TorchElasticEnvironment()}
    callback = GossipCallback("tree-packing", **OPTIONS, **site)
    trainer = Trainer(accelerator="cpu", default_root_dir=folder, max_steps=STEPS, callbacks=callback, **quiet, **ranks)
    trainer.fit(Module(), DataLoader(EXAMPLES))
    return model.state_dict()


ON_RANKS = {
    "DDP": with_ddp,
    "GossipMixer": with_gossip_mixer,
    "GossipMixer with isotropic steps": partial(with_gossip_mixer, options={"every": EVERY, "outer": "auto"}),
    "GossipMixer on a ring": partial(with_gossip_mixer, topology="ring", options={}),
    "transformers": with_transformers,
    "lightning": with_lightning,
    "topokit train": with_train,
    "topokit train on a ring": partial(with_train, algorithm="dsgd", topology="ring"),
}
ON_SITES = {
    "ElasticMixer": with_elastic_mixer,
    "transformers on sites": with_transformers,
    "lightning on sites": with_lightning,
}


def run_front(front, kinds, folder, lighthouse=None):
    """Return the losses of the saved model by kind, its bytes, and this rank's warnings."""
    rank = int(os.environ["RANK"])
    model = AllKinds(rank, kinds)
    site = {}
    if front in ON_SITES:
        schedules.PREPARED = 2
        for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "TORCHELASTIC_USE_AGENT_STORE"):
            os.environ.pop(name)
        site = {"site": "ab"[rank], "lighthouse": lighthouse, "timeout": 100, "min_sites": 2}
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        state = (ON_RANKS | ON_SITES)[front](model, folder / str(rank) if site else folder, **site)
    told = [str(each.message) for each in caught if each.category is RuntimeWarning]
    return losses_of(state, kinds), b"".join(x.numpy().tobytes() for x in state.values()), told
