"""What trains in a plain PyTorch loop trains the same in the runner, or is refused with the cause."""

from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, Subset, TensorDataset, WeightedRandomSampler

from topokit.errors import InputError
from topokit.matrix import MixingMatrix
from topokit.schedule import Schedule
from topokit_trainer import Trainer, train

from support.cases.own_files import KINDS, OnFile
from support.cases.own_models import (
    CASES,
    MODELS,
    ONE,
    PAIRS,
    RAGGED,
    SIZE,
    YES,
    Case,
    Net,
    X,
    Y,
    behind_lambda,
    calling,
    changed,
    samples,
)
from support.cases.problems import settings

pytestmark = pytest.mark.integration

STEPS = 4
SGD = partial(torch.optim.SGD, lr=0.1, momentum=0.5)


def trainer_of(case, nodes=1, optimizer=SGD, **changes):
    config = settings(**{"steps": STEPS, "dtype": "float32", "loss": case.loss, "gradients": "auto"} | changes)
    schedule = Schedule.cyclic([MixingMatrix.from_matrix(np.full((nodes, nodes), 1 / nodes))])
    return Trainer(
        schedule, config, data=(case.data, case.data), model=case.model, optimizer=lambda m: optimizer(m.parameters())
    )


def loader(data, batches):
    if isinstance(data, DataLoader):
        return DataLoader(data.dataset, batch_sampler=batches, collate_fn=data.collate_fn, num_workers=data.num_workers)
    return DataLoader(data, batch_sampler=batches)


def plain_loop(case, trainer, optimizer=SGD):
    """Train a new model from the trainer's initial weights, on the union of its nodes' batches."""
    model = case.model()
    model.load_state_dict(trainer.nodes.stacks.template.state_dict())
    optimizer = optimizer(model.parameters())
    for batch in loader(case.data, [trainer.nodes.batches.indices(step).ravel().tolist() for step in range(STEPS)]):
        optimizer.zero_grad()
        case.plain(model, batch).backward()
        optimizer.step()
    return model.eval()


def check(case, trainer, optimizer=SGD):
    model = plain_loop(case, trainer, optimizer)
    result = trainer.run()
    torch.testing.assert_close(result.model.state_dict(), model.state_dict(), atol=1e-5, rtol=1e-4)
    [everything] = loader(case.data, [list(range(SIZE))])
    loss = case.plain(model, everything).item()
    assert [result.final["loss"], result.final["node_loss_worst"]] == pytest.approx([loss, loss], rel=1e-4)


@pytest.mark.parametrize("name", CASES)
def test_one_node_trains_as_a_plain_loop(name):
    check(CASES[name], trainer_of(CASES[name]))


@pytest.mark.parametrize("name", [name for name in CASES if name != "BatchNorm"])
def test_a_complete_graph_trains_as_a_plain_loop_on_the_whole_batch(name):
    check(CASES[name], trainer_of(CASES[name], 3, batch_size=2, eval_every=2))  # with vmap wherever it is allowed


@pytest.mark.parametrize("name", MODELS)
def test_a_run_with_adam_resumes_as_a_plain_loop_continues(name, tmp_path):
    adam = partial(torch.optim.Adam, lr=0.01)
    start = partial(trainer_of, CASES[name], optimizer=adam, out=tmp_path, checkpoint_every=2)
    start(steps=2).run()
    check(CASES[name], start(), adam)


@pytest.mark.filterwarnings("ignore:This DataLoader will create", "ignore:.*is multi-threaded")
@pytest.mark.parametrize("kind", KINDS)
def test_workers_read_a_file_as_in_a_plain_loop(kind, tmp_path):
    case = Case(data=DataLoader(OnFile(kind, tmp_path), 8, num_workers=2))
    check(case, trainer_of(case, 3, batch_size=2, eval_every=2))
    assert case.data.dataset.file is None


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:This DataLoader will create", "ignore:.*is multi-threaded", "ignore:.*earlier run")
@pytest.mark.parametrize("name", [name for name in CASES if name not in MODELS])
def test_workers_pass_on_every_form_of_samples(name):
    check(CASES[name], trainer_of(CASES[name], 3, batch_size=2, loader_workers=1))


@pytest.mark.parametrize("dtype", ["bfloat16", "float64"])
def test_class_weights_work_with_every_dtype(dtype):
    weights = torch.tensor([0.1, 1.0, 3.0])
    for loss in (nn.CrossEntropyLoss(weights), partial(cross_entropy, weight=weights)):
        result = train("ring", settings(steps=2, dtype=dtype), nodes=3, data=(PAIRS, PAIRS), model=Net, loss=loss)
        logits = result.model(X.to(getattr(torch, dtype)))
        assert result.final["loss"] == pytest.approx(loss(logits.float(), Y).item())


def in_half_precision(model, x):
    logits = model.logits(x)
    assert logits.dtype == torch.bfloat16  # as FlashAttention demands
    return logits


def test_autocast_trains_as_a_plain_loop_with_autocast():
    def plain(model, batch):
        with torch.autocast("cpu", torch.bfloat16):
            return cross_entropy(model(batch[0]).float(), batch[1])

    case = Case(calling(in_half_precision), plain=plain)
    check(case, trainer_of(case, autocast=True))


@pytest.mark.parametrize("model", ["mlp", "cnn"])
def test_autocast_under_vmap_only_rounds(model):
    config = partial(settings, steps=2, dtype="float32", gradients="vmap", model=model, lr=0.01, average_only=True)
    rounded, exact = (train("ring", config(autocast=on), nodes=3) for on in (True, False))
    assert 0 < abs(rounded.final["train_loss"] - exact.final["train_loss"]) < 0.05
    assert {p.dtype for p in rounded.model.parameters()} == {torch.float32}


@pytest.mark.skipif(not hasattr(torch.backends, "fp32_precision"), reason="PyTorch 2.9 added it")
@pytest.mark.parametrize("setting", ["tf32", "ieee"])
@pytest.mark.parametrize("backend", [torch.backends, torch.backends.cuda.matmul], ids=["all", "matmul"])
def test_tf32_works_with_the_newer_setting(backend, setting, request):
    matmul = torch.backends.cuda.matmul
    request.addfinalizer(partial(setattr, backend, "fp32_precision", "none"))
    matmul.fp32_precision = "none"
    backend.fp32_precision = setting
    seen = []
    config = settings(steps=1, tf32=True, gradients="vmap")
    train("ring", config, nodes=3, data=(PAIRS, PAIRS), model=Net, on_step=lambda _: seen.append(matmul.fp32_precision))
    assert [*seen, matmul.fp32_precision] == ["tf32", setting]


def test_tf32_is_allowed_only_during_the_run():
    seen = []
    train(
        "ring",
        settings(steps=1, tf32=True),
        nodes=3,
        on_step=lambda _: seen.append(torch.backends.cuda.matmul.allow_tf32),
    )
    assert seen == [True]
    assert not torch.backends.cuda.matmul.allow_tf32


@pytest.mark.parametrize(
    ("name", "loss", "threshold"), [("one logit", "bce of logits", 0), ("sigmoid", "bce of probabilities", 0.5)]
)
def test_binary_classifiers_name_their_loss_and_have_an_accuracy(name, loss, threshold):
    trainer = trainer_of(CASES[name])
    lines = []
    trainer.report = lines.append
    result = trainer.run()
    assert f"loss: {loss}" in lines
    assert result.final["accuracy"] == pytest.approx(int(((result.model(X).flatten() > threshold) == YES).sum()) / SIZE)


def test_a_built_in_model_learns_a_regression():
    data = TensorDataset(X, 3 + X[:, 0])
    lines = []
    final = train("ring", settings(steps=60, lr=0.03), nodes=3, data=(data, data), report=lines.append).final
    assert 0 < final["loss"] < 0.1 * X[:, 0].var()
    assert final["accuracy"] is None
    assert "nan" not in lines[-1]


def regression(size=SIZE, last_input=0.0, last_target=0.0):
    x = torch.zeros(size, 2)
    y = torch.linspace(2, 3, size)
    x[-1] = last_input
    y[-1] = last_target
    return TensorDataset(x, y)


@pytest.mark.parametrize("bad", [torch.nan, torch.inf])
@pytest.mark.parametrize("part", ["training", "test"])
def test_a_target_that_is_not_finite_is_refused(part, bad):
    large = regression(20_000, last_target=bad)  # a spot check would miss its last sample
    for dataset in (large, Subset(large, range(1, len(large))), list(regression(last_target=bad))):
        data = {"training": regression(), "test": regression()} | {part: dataset}
        with pytest.raises(InputError, match=f"targets of the {part} set are NaN or infinite"):
            train("ring", settings(steps=1), nodes=3, data=tuple(data.values()))


def test_missing_targets_may_be_left_out_or_masked():
    def masked(outputs, targets):
        return ((outputs.flatten() - targets.nan_to_num()) * targets.isfinite()).square().mean()

    whole = regression(last_target=torch.nan)
    rest = Subset(whole, range(SIZE - 1))
    for parts in ({"data": (rest, rest)}, {"data": (whole, whole), "loss": masked}):
        assert train("ring", settings(steps=STEPS), nodes=3, **parts).final["loss"] > 0


def test_nan_before_the_first_step_is_not_called_divergence():
    lines = []
    data = regression(), regression(last_input=torch.nan)
    train("ring", settings(steps=1), nodes=3, data=data, report=lines.append)
    assert "check the test set and the model for NaN" in " ".join(lines)
    assert "diverged" not in " ".join(lines)


def always(create):
    model = create()
    return lambda: model


def test_a_function_may_return_the_same_model_each_time():
    create = always(changed(lambda model: model.last.register_forward_hook(lambda module, x, y: 2 * y)))
    before = create().first.weight.clone()
    assert not torch.equal(trainer_of(Case(create), 3).run().model.first.weight, before)
    assert torch.equal(create().first.weight, before)


REFUSED = {
    "first.weight would not be trained: a lambda": Case(always(changed(behind_lambda))),
    "cannot be copied for the nodes .*inside the function": Case(always(MODELS["weight_norm"].model)),
    "hooks on the model's parameters cannot be copied": Case(always(MODELS["gradient hook"].model)),
    "tied shares its memory with the parameter first.weight": Case(
        changed(lambda m: setattr(m, "tied", m.first.weight.T))
    ),
    "not the module itself": Case(Net()),
    "has no shape yet": Case(partial(nn.LazyLinear, 3)),
    "samples have no targets": Case(data=X),
    "a pair of arrays; pass TensorDataset": Case(data=(X, Y)),
    "target must be a number or a tensor": Case(data=samples(lambda x, y: (x, "cat"))),
    "pass DataLoaders with a collate_fn": Case(data=RAGGED),
    "consist of tensors, .* found <class 'object'>": Case(data=samples(lambda x, y: (object(), y))),
    "with a WeightedRandomSampler": Case(data=DataLoader(PAIRS, sampler=WeightedRandomSampler([1] * SIZE, SIZE))),
    "with one output, use bce or mse": Case(ONE, loss="cross-entropy"),
    "bce needs targets from 0 to 1": Case(ONE, loss="bce"),
    "mse needs one target for each output": Case(loss="mse"),
    "no built-in loss fits": Case(data=TensorDataset(X, X[:, 0])),
    "fails for outputs of shape .* out of bounds": Case(data=TensorDataset(X, Y + 3)),
    "the mean over the batch": Case(loss=lambda z, y: cross_entropy(z, y, reduction="none")),
    "For other outputs, pass --loss": Case(calling(lambda self, x: (self.logits(x), x))),
}


@pytest.mark.parametrize("message", REFUSED)
def test_unsupported_models_and_data_are_refused_with_the_cause(message):
    with pytest.raises(InputError, match=message):
        trainer_of(REFUSED[message])
