"""With default settings, a run treats a model as its author means it, or stops."""

import json
import pickle
from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from topokit.errors import InputError
from topokit_trainer import TrainConfig, sweep, train
from topokit_trainer.runner.config.train_config import changed_settings


@pytest.mark.parametrize("name", ["Adam", "AdamW", "Muon"])
def test_adaptive_optimizers_have_the_default_rate_of_pytorch(name):
    if not hasattr(torch.optim, name):
        pytest.skip(f"this PyTorch has no {name}")
    config = TrainConfig(optimizer=name.lower())
    assert config.with_defaults().lr == getattr(torch.optim, name)([torch.zeros(2, 2)]).defaults["lr"]
    assert replace(pickle.loads(pickle.dumps(config)), optimizer="sgd").with_defaults().lr == 0.1
    assert "lr" not in changed_settings(config)
    assert changed_settings(replace(config, lr=0.1))["lr"] == 0.1
    assert replace(config, lr=0.001, optimizer="sgd").lr == 0.001


def test_a_loss_with_trainable_parameters_is_refused():
    class Scaled(nn.Module):
        def __init__(self):
            super().__init__()
            self.scale = nn.Parameter(torch.ones(()))

        def forward(self, outputs, targets):
            return nn.functional.cross_entropy(self.scale * outputs, targets)

    with pytest.raises(InputError, match="Scaled has trainable parameters"):
        train("ring", nodes=2, steps=1, loss=Scaled())
    assert train("ring", nodes=2, steps=1, loss=Scaled().requires_grad_(False)).final["step"] == 1


class WithoutResult(nn.Sequential):
    def train(self, mode=True):
        super().train(mode)


@pytest.mark.parametrize("container", [nn.Sequential, WithoutResult])
@pytest.mark.parametrize("has_lambda", [False, True])  # such a model is created anew for each node
def test_only_a_frozen_batch_norm_that_arrives_in_evaluation_mode_stays_in_it(container, has_lambda):
    def create():
        frozen, trained, training = (nn.BatchNorm1d(64) for _ in range(3))
        frozen.requires_grad_(False).eval()
        trained.eval()
        training.requires_grad_(False)
        model = container(nn.Flatten(), frozen, trained, training, nn.Linear(64, 10))
        if has_lambda:
            model.register_forward_hook(lambda *_: None)
        return model

    model = train("ring", nodes=2, model=create, steps=4, eval_every=2).model
    assert [int(layer.num_batches_tracked) for layer in list(model)[1:4]] == [0, 4, 4]
    assert not model[1].running_mean.any()


class TwoHeads(nn.Module):
    """`sometimes` is used only by every other training step, if `alternates`; `never` by none."""

    def __init__(self, alternates=False):
        super().__init__()
        self.always, self.sometimes, self.never = (nn.Linear(4, 2) for _ in range(3))
        self.alternates = alternates
        self.register_buffer("calls", torch.tensor(0))
        for parameter in self.parameters():
            nn.init.constant_(parameter, 0.5)

    def forward(self, x):
        if self.alternates and self.training:
            self.calls += 1
            if self.calls % 2 == 0:
                return self.always(x) + self.sometimes(x)
        return self.always(x)


X = torch.linspace(-1, 1, 4).repeat(16, 1)
EQUAL_SAMPLES = (torch.utils.data.TensorDataset(X, torch.zeros(16, dtype=torch.long)),) * 2
OPTIMIZERS = {
    "sgd": lambda model: torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=0.1),
    "adamw": lambda model: torch.optim.AdamW(model.parameters(), lr=0.1),
    "adagrad": lambda model: torch.optim.Adagrad(model.parameters(), lr=0.1, weight_decay=0.1),
}


@pytest.mark.parametrize(
    ("optimizer", "algorithm", "gradients", "alternates"),
    [
        ("sgd", "allreduce", "vmap", False),
        ("adamw", "dsgd", "vmap", False),
        ("sgd", "dsgd", "loop", True),
        ("sgd", "allreduce", "loop", True),
        ("adagrad", "dsgd", "loop", True),
    ],
)
def test_unused_parameters_are_skipped_as_in_a_plain_loop(optimizer, algorithm, gradients, alternates):
    expected = TwoHeads(alternates)
    plain = OPTIMIZERS[optimizer](expected)
    for _ in range(6):
        plain.zero_grad()
        nn.functional.cross_entropy(expected(X), torch.zeros(16, dtype=torch.long)).backward()
        plain.step()
    parts = {"model": lambda: TwoHeads(alternates), "optimizer": OPTIMIZERS[optimizer], "data": EQUAL_SAMPLES}
    model = train("ring", nodes=2, steps=6, batch_size=4, algorithm=algorithm, gradients=gradients, **parts).model
    torch.testing.assert_close(dict(model.named_parameters()), dict(expected.named_parameters()))


@pytest.mark.parametrize("schedule", ["pairwise", "teleportation:active=2"])
def test_nodes_that_step_one_at_a_time_skip_unused_parameters_too(schedule):
    parts = {"model": TwoHeads, "optimizer": OPTIMIZERS["sgd"], "data": EQUAL_SAMPLES}
    model = train(schedule, nodes=4, steps=6, batch_size=4, **parts).model
    assert model.never.weight.detach() == pytest.approx(0.5)


def with_loader(size, call=train, **options):
    many = torch.utils.data.ConcatDataset([EQUAL_SAMPLES[0]] * 8)
    data = DataLoader(many, size), many
    return call("ring", nodes=2, steps=2, data=data, model=TwoHeads, gradients="loop", **options)


@pytest.mark.parametrize(
    ("size", "options", "used"),
    [
        (8, {}, 8),
        (1, {}, 32),
        (8, {"batch_size": 4}, 4),
        (8, {"batch_size": 32}, 32),
        (8, {"config": TrainConfig(batch_size=32)}, 32),
        (8, {"config": TrainConfig(seed=1)}, 8),
    ],
)
def test_the_batch_size_of_the_training_loader_is_the_default(size, options, used):
    assert with_loader(size, **options).final["epoch"] == 2 * used / 64
    record = with_loader(size, sweep, **options).records[0]
    assert (record.last()["epoch"], record.config.batch_size) == (2 * used / 64, used)


def test_a_run_records_the_batch_size_of_its_loader(tmp_path):
    first = with_loader(8, out=tmp_path).final
    assert json.loads((tmp_path / "config.json").read_text())["batch_size"] == 8
    assert with_loader(8, out=tmp_path).final == with_loader(4, out=tmp_path, batch_size=8).final == first
    with pytest.raises(InputError, match="holds a run with batch-size 8, not 4"):
        with_loader(4, out=tmp_path)


def test_held_out_data_chooses_the_team(tmp_path):
    for steps in (2, 4):
        final = train("teleportation:active=1,2", nodes=4, steps=steps, gradients="loop", out=tmp_path).final
        assert final["validation_loss"] == min(team["validation_loss"] for team in final["teams"].values())
