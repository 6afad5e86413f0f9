"""Of the functions that create the model, the optimizer and the scheduler, only what they return counts."""

from argparse import Namespace
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import SGD, Adam, lr_scheduler

from topokit import design
from topokit.errors import InputError
from topokit_trainer import Trainer, compare_runs, sweep

from support.cases.problems import CLASSES, FEATURES, blobs, linear, settings

pytestmark = pytest.mark.integration

HIDDEN = {}  # it stands for a file or the environment: no code that is hashed reaches it


def trainer(out, parts, **changes):
    config = settings(**{"steps": 2, "checkpoint_every": 2, "out": out, "gradients": "loop"} | changes)
    return Trainer(design("ring", 2), config, **{"data": blobs(), "model": linear} | parts)


class Clipped(nn.Linear):
    """No batch reaches its limit."""

    def __init__(self, limit=None, args=None):
        super().__init__(FEATURES, CLASSES)
        self.limit = limit
        self.args = args

    def forward(self, x):
        return super().forward(x).clamp(max=self.limit or self.args.limit)


class Delegating(Clipped):
    def forward(self, x):
        return nn.Linear.forward(self, x).clamp(max=getattr(self.args, "".join(["lim", "it"])))


class Scaled(SGD):
    def __init__(self, parameters, scale):
        super().__init__(parameters, lr=0.1)
        self.scale = scale


def hooked(limit):
    model = linear()
    model.register_forward_hook(lambda layer, inputs, output: output.clamp(max=limit))
    return model


def grouped(model, order):
    first, second = list(model.parameters())[::order]
    return SGD([{"params": [first]}, {"params": [second], "weight_decay": 0.1}], lr=0.1)


def warm_started(momentum, model):
    optimizer = SGD(model.parameters(), lr=0.1, momentum=0.9)
    for parameter in model.parameters():
        optimizer.state[parameter]["momentum_buffer"] = torch.full_like(parameter, momentum)
    return optimizer


class Stopping(lr_scheduler.LRScheduler):
    def __init__(self, last, optimizer):
        for group in optimizer.param_groups:
            group["last"] = last
        super().__init__(optimizer)

    def get_lr(self):
        return [group["initial_lr"] * (self.last_epoch < group["last"]) for group in self.optimizer.param_groups]


# The part, a function of a value and the part's arguments, two values, and what the refusal names.
CHANGES = {
    "rate": ("optimizer", lambda lr, model: Adam(model.parameters(), lr), 0.01, 0.1, "lr"),
    "class": ("optimizer", lambda kind, model: kind(model.parameters(), 0.01), Adam, torch.optim.Adamax, "itself"),
    "flag": ("optimizer", lambda on, model: Adam(model.parameters(), amsgrad=on), False, True, "amsgrad"),
    "groups": ("optimizer", lambda order, model: grouped(model, order), 1, -1, "groups"),
    "attribute": ("optimizer", lambda scale, model: Scaled(model.parameters(), scale), 1, 2, "scale"),
    "initial state": ("optimizer", warm_started, 0.1, 0.2, "state"),
    "integer in a group": ("scheduler", Stopping, 50, 60, "last"),
    "gamma": ("scheduler", lambda gamma, x: lr_scheduler.ExponentialLR(x, gamma), 0.1, 0.99, "gamma"),
    "milestones": ("scheduler", lambda at, x: lr_scheduler.MultiStepLR(x, [at]), 50, 60, "milestones"),
    "peak": ("scheduler", lambda peak, x: lr_scheduler.OneCycleLR(x, peak, 9, cycle_momentum=False), 0.1, 0.2, "lr"),
    "lambda": ("scheduler", lambda at, x: lr_scheduler.LambdaLR(x, lambda t: float(t < at)), 50, 60, "at"),
    "plain attribute": ("model", Clipped, 100, 200, "limit"),
    "setting that is read": ("model", lambda x: Clipped(args=Namespace(limit=x)), 100, 200, "args.limit"),
    "setting with a computed name": ("model", lambda x: Delegating(args=Namespace(limit=x)), 100, 200, "args.limit"),
    "hook": ("model", hooked, 100, 200, "limit"),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_of_what_was_built_is_named_wherever_it_comes_from(tmp_path, monkeypatch, name):
    part, build, old, new, named = CHANGES[name]
    parts = {part: lambda *arguments: build(globals()["HIDDEN"]["value"], *arguments)}
    monkeypatch.setitem(HIDDEN, "value", old)
    trainer(tmp_path, parts).run()
    assert trainer(tmp_path, {part: partial(build, old)}, steps=4).progress.step == 2  # another function
    monkeypatch.setitem(HIDDEN, "value", new)
    with pytest.raises(InputError, match=rf"{part} \([^)]*{named}\)"):
        trainer(tmp_path, parts)


@pytest.mark.parametrize("name", ["rate", "gamma", "plain attribute"])
def test_sweeps_and_tables_notice_the_same_changes(tmp_path, name):
    part, build, old, new, named = CHANGES[name]
    options = {"nodes": 2, "steps": 1, "data": blobs(), "model": linear, "gradients": "loop", "out": tmp_path / "sweep"}
    sweep("ring", **options | {part: partial(build, old)})
    notes = sweep("ring", **options | {part: partial(build, new)}, dry_run=True).notes
    assert any("will train again" in note and named in note for note in notes)
    for seed, value in enumerate([old, old, new]):
        trainer(tmp_path / "single" / str(seed), {part: partial(build, value)}, seed=seed).run()
    assert [len(runs) for runs in compare_runs(tmp_path / "single").methods.values()] == [2, 1]


class WithRate(nn.Linear):
    def __init__(self, rate=0.1):
        super().__init__(FEATURES, CLASSES)
        self.rate = rate


class RateOfLayer(SGD):
    def __init__(self, layer):
        super().__init__(layer.parameters(), lr=0.1)
        self.layer = layer

    def step(self, closure=None):
        self.param_groups[0]["lr"] = max(each.rate for each in self.layer.modules())
        return super().step(closure)


def test_an_attribute_of_the_model_counts_if_only_the_optimizer_reads_it(tmp_path):
    trainer(tmp_path, {"model": WithRate, "optimizer": RateOfLayer}).run()
    with pytest.raises(InputError, match=r"the code of model \(rate\) changed"):
        trainer(tmp_path, {"model": partial(WithRate, 0.2), "optimizer": RateOfLayer})


def test_seeds_and_rates_share_a_row_although_they_build_other_values(tmp_path):
    def model():
        layer = linear()
        layer.projection = torch.randn(3)
        layer.order = torch.randperm(9).tolist()
        return layer

    parts = {"model": model, "scheduler": partial(lr_scheduler.LinearLR, total_iters=3)}
    for seed, lr in [(0, 0.1), (1, 0.1), (0, 0.2), (1, 0.2)]:
        trainer(tmp_path / f"{seed}-{lr}", parts, seed=seed, lr=lr, validate=True).run()
    assert [len(runs) for runs in compare_runs(tmp_path).methods.values()] == [2]


@pytest.mark.parametrize(
    "scheduler",
    [
        lambda x: lr_scheduler.OneCycleLR(x, x.defaults["lr"], 9),
        lambda x: lr_scheduler.CyclicLR(x, x.defaults["lr"] / 10, x.defaults["lr"]),
    ],
    ids=["one cycle", "cyclic"],
)
def test_rates_share_a_row_if_a_cycle_peaks_at_them(tmp_path, scheduler):
    for lr in (0.1, 0.2):
        trainer(tmp_path / str(lr), {"scheduler": scheduler}, lr=lr, validate=True).run()
    assert len(compare_runs(tmp_path).methods) == 1


def test_an_accepted_change_stays_in_the_folder_and_in_every_table(tmp_path):
    trainer(tmp_path, {"model": partial(Clipped, 100)}).run()
    assert "resumed despite" not in compare_runs(tmp_path).to_csv()
    with pytest.warns(RuntimeWarning, match="resuming anyway"):
        trainer(tmp_path, {"model": partial(Clipped, 200)}, steps=4, resume_anyway=True).run()
    trainer(tmp_path, {"model": partial(Clipped, 200)}, steps=6).run()
    table = compare_runs(tmp_path)
    for text in (str(table), table.to_csv(), table.to_latex(), table._repr_html_()):
        assert "the code of model (limit) has changed" in text
    trainer(tmp_path, {"model": partial(Clipped, 200)}, overwrite=True).run()
    assert not compare_runs(tmp_path).notes
