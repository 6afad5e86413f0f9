"""Caches, skipped layers, frozen statistics and quantized weights of pretrained models on virtual nodes."""

import warnings
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, default_collate

from topokit import design
from topokit_trainer import Trainer, train

from support.cases.cached_models import Cached
from support.cases.problems import CLASSES, FEATURES, blobs, settings

pytestmark = pytest.mark.integration


def assert_same(one, other):
    torch.testing.assert_close(one.state_dict(), other.state_dict(), rtol=0, atol=0)


def whole_and_resumed(folder, model, topology="ring", **changes):
    def run(name, steps):
        config = settings(steps=steps, checkpoint_every=3, out=folder / name, **changes)
        return train(topology, config, nodes=3, data=blobs(), model=model)

    run("parts", 3)
    return run("whole", 6), run("parts", 6)


# Caches


def test_the_loss_with_dynamic_rope_is_that_of_the_saved_model():
    transformers = pytest.importorskip("transformers")

    def model():
        sizes = {"vocab_size": 20, "hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
        rope = {"rope_type": "dynamic", "factor": 4.0}
        config = transformers.LlamaConfig(
            num_hidden_layers=1, max_position_embeddings=8, initializer_range=0.5, rope_scaling=rope, **sizes
        )
        return transformers.LlamaForCausalLM(config)

    def texts(length):
        rows = torch.randint(20, (8, length), generator=torch.Generator().manual_seed(0))
        return [{"input_ids": row, "labels": row} for row in rows]

    config = settings(steps=2, dtype="float32", lr=0.01, eval_every=1)
    result = train("complete", config, nodes=2, data=(texts(20), texts(6)), model=model)
    loaded = model().eval()
    loaded.load_state_dict(result.model.state_dict())
    loss = loaded(**default_collate(texts(6))).loss.item()
    assert [result.final["loss"], result.final["node_loss_mean"]] == pytest.approx([loss, loss], abs=1e-5)


@pytest.mark.parametrize("in_place", [False, True])
def test_each_model_keeps_a_cache_that_fits_its_attribute(tmp_path, in_place):
    model = partial(Cached, FEATURES, CLASSES, many=4, in_place=in_place)
    data = blobs()

    def trainer(steps):
        config = settings(steps=steps, checkpoint_every=2, out=tmp_path)
        return Trainer(design("ring", 3), config, data=(data.train, DataLoader(data.test, 2)), model=model)

    first = trainer(2)
    first.run()
    resumed = trainer(4)
    for each in (first, resumed):
        for module in (each.evaluator.average, *each.nodes.stacks.modules):
            assert (module.factor_for(2), module.factor_for(4)) == (1, 10)


class Counting(nn.Linear):
    """Its non-persistent buffer is state, even if a plain attribute changes with it."""

    def __init__(self, *, has_attribute):
        super().__init__(FEATURES, CLASSES)
        self.register_buffer("passes", torch.zeros(()), persistent=False)
        self.calls = 0
        self.has_attribute = has_attribute

    def forward(self, x):
        self.passes = self.passes + self.training
        self.calls += self.has_attribute
        return super().forward(x) * (1 + self.passes)


@pytest.mark.parametrize("has_attribute", [False, True])
def test_other_unsaved_state_resumes_and_reaches_the_averaged_model(tmp_path, has_attribute):
    whole, resumed = whole_and_resumed(tmp_path, partial(Counting, has_attribute=has_attribute), "complete")
    assert_same(whole.model, resumed.model)
    assert whole.model.passes == resumed.model.passes == 6
    assert whole.final["loss"] == pytest.approx(whole.final["node_loss_mean"])


class Observing(nn.Linear):
    """Keeps a statistic of its inputs or outputs. As with a cache, repeating a batch does not change it."""

    def __init__(self, statistic):
        super().__init__(FEATURES, CLASSES)
        self.register_buffer("scale", torch.zeros(()), persistent=False)
        self.statistic = statistic
        self.calls = 0

    def forward(self, x):
        self.calls += 1
        logits = super().forward(x)
        largest = (logits if self.statistic == "largest output" else x).detach().abs().max()
        if self.statistic != "first input" or not self.scale:
            self.scale.copy_(torch.maximum(self.scale, largest))
        return logits / self.scale.clone()


@pytest.mark.parametrize("statistic", ["first input", "largest input", "largest output"])
def test_a_statistic_that_a_repeated_batch_leaves_unchanged_is_no_cache(tmp_path, statistic):
    whole, resumed = whole_and_resumed(tmp_path, partial(Observing, statistic))
    assert_same(whole.model, resumed.model)


class TwoViews(nn.Linear):
    """Trains on two views of each sample, and can evaluate only one."""

    def __init__(self):
        super().__init__(FEATURES, CLASSES)
        self.register_buffer("center", torch.zeros(FEATURES), persistent=False)

    def forward(self, x):
        if self.training:
            x = x.mean(1)
            self.center.lerp_(x.mean(0), 0.1)
        return super().forward(x.reshape(len(x), FEATURES) - self.center)


def test_a_model_with_unsaved_state_need_not_evaluate_a_training_batch():
    x = torch.randn(60, FEATURES, generator=torch.Generator().manual_seed(0))
    y = x[:, :CLASSES].argmax(1)
    data = TensorDataset(torch.stack([x, x + 1], 1), y), TensorDataset(x, y)
    result = train("ring", settings(steps=2), nodes=3, data=data, model=TwoViews)
    assert result.model.center.any()


class Growing(nn.Linear):
    """Its cache has no attribute, because the shape shows what it was computed for."""

    def __init__(self):
        super().__init__(FEATURES, CLASSES)
        self.register_buffer("table", torch.zeros(1, 1), persistent=False)

    def forward(self, x):
        if len(x) > len(self.table):
            self.table = torch.ones(len(x), 1)
        return super().forward(x * self.table[: len(x)])


def test_the_averaged_model_computes_its_own_growing_cache():
    result = train("complete", settings(steps=4, eval_every=1), nodes=2, data=blobs(), model=Growing)
    assert result.model.table.eq(1).all()


# Skipped layers


class Dropping(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.BatchNorm1d(FEATURES) for _ in range(12))
        self.head = nn.Linear(FEATURES, CLASSES)

    def forward(self, x):
        for layer in self.layers:
            if not self.training or torch.rand(()) < 0.5:
                x = x + 0.1 * layer(x)
        return self.head(x)


def test_the_statistics_of_dropped_layers_belong_to_their_node_and_resume(tmp_path):
    whole, resumed = whole_and_resumed(tmp_path, Dropping)
    assert_same(whole.model, resumed.model)
    trainer = Trainer(design("ring", 3), settings(steps=6), data=blobs(), model=Dropping)
    trainer.run()
    for layers in zip(*(node.layers for node in trainer.nodes.stacks.modules), strict=True):
        assert len({layer.running_mean.data_ptr() for layer in layers}) == 3


def test_a_batchnorm_that_is_never_called_allows_vmap():
    def model():
        layer = nn.Linear(FEATURES, CLASSES)
        layer.unused = nn.BatchNorm1d(2)
        return layer

    result = train("ring", settings(steps=2, gradients="vmap"), nodes=3, data=blobs(), model=model)
    assert result.model.unused.running_var.tolist() == [1, 1]


# Frozen statistics


class Probe(nn.Module):
    def __init__(self, *, frozen=True, evaluates=True, affine=True):
        super().__init__()
        self.backbone = nn.Sequential(nn.Linear(FEATURES, 4), nn.BatchNorm1d(4, affine=affine), nn.BatchNorm1d(4))
        self.backbone.requires_grad_(not frozen).train(not evaluates)
        self.head = nn.Linear(4, CLASSES)

    def forward(self, x):
        return self.head(self.backbone(x))


class Advised(Probe):
    def train(self, mode=True):
        super().train(mode)
        self.backbone.eval()
        return self


class WithLambda(Advised):
    def __init__(self):
        super().__init__()
        self.activation = lambda x: x  # so that the nodes' copies come from the constructor


@pytest.mark.parametrize(
    ("model", "has_moved"),
    [
        (Probe, False),
        (partial(Probe, affine=False), False),
        (partial(Probe, frozen=False, affine=False), True),  # as from_pretrained returns a model
        (partial(Probe, evaluates=False), True),
        (Advised, False),
        (WithLambda, False),
    ],
)
def test_the_statistics_of_a_frozen_backbone_in_evaluation_mode_stay(model, has_moved):
    result = train("ring", settings(steps=4, eval_every=1), nodes=3, data=blobs(), model=model)
    assert bool(result.model.backbone[1].running_mean.any()) == has_moved


# Operators that vmap has no rule for


@pytest.mark.parametrize(("gradients", "notes"), [("auto", 0), ("vmap", 1)])
def test_a_quantized_base_trains_and_resumes_without_warnings(tmp_path, capfd, gradients, notes):
    bitsandbytes = pytest.importorskip("bitsandbytes")

    def model():
        base = bitsandbytes.nn.Linear4bit(64, 64, bias=False, quant_type="nf4").to("cpu")
        return nn.Sequential(nn.Linear(FEATURES, 64), base, nn.Linear(64, CLASSES))

    def run(steps, gradients, out=None):
        config = settings(steps=steps, dtype="float32", gradients=gradients, checkpoint_every=2, out=out)
        return train("ring", config, nodes=3, data=blobs(), model=model).model

    run(2, gradients, tmp_path)
    printed = capfd.readouterr().err
    assert printed.count("bitsandbytes does not support vmap") == notes
    assert "batching rule" not in printed
    assert_same(run(4, gradients, tmp_path), run(4, "loop"))


def test_evaluations_leave_a_quantized_layer_differentiable():
    bitsandbytes = pytest.importorskip("bitsandbytes")

    def model(*, converts):
        base = bitsandbytes.nn.Linear4bit(64, 64, bias=False, quant_type="nf4").to("cpu")
        base.support_avx512bf16_for_cpu = converts  # as on a processor with or without those instructions
        return nn.Sequential(nn.Linear(FEATURES, 64), base, nn.Linear(64, CLASSES))

    config = settings(steps=2, dtype="float32", eval_every=1)
    runs = [train("ring", config, nodes=3, data=blobs(), model=partial(model, converts=c)) for c in (True, False)]
    assert_same(runs[0].model, runs[1].model)


def test_vmap_loops_over_a_custom_operator_quietly_and_leaves_the_filters_alone(capfd):
    @torch.library.custom_op("topokit_tests::doubled", mutates_args=())
    def doubled(x: torch.Tensor) -> torch.Tensor:
        return 2 * x

    class Doubling(nn.Linear):
        def forward(self, x):
            return super().forward(doubled(x))

    model = partial(Doubling, FEATURES, CLASSES)
    train("ring", settings(steps=2, gradients="vmap"), nodes=3, data=blobs(), model=model)
    assert "batching rule" not in capfd.readouterr().err
    assert not any("performance drop" in str(entry) for entry in warnings.filters)
