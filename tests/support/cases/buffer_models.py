"""The table of layers whose forward passes change buffers, in training and in evaluation mode alike.

Each layer's output depends on all of its state, so the trained weights show whether any was lost. The first feature
of a sample is its length. Lengths go up and down in training, and are larger in evaluations.
"""

import torch
from torch import nn

FEATURES, CLASSES = 4, 3
STEPS, SAVED_AT = 8, 4
LENGTHS = [3, 9, 5, 14, 10, 2, 11, 6]  # of the steps


def length_of(x):
    return int(x[:, 0].max())


class RunningMean(nn.Module):
    """It is updated in place, beside a counter."""

    def __init__(self, *, persistent=False):
        super().__init__()
        self.register_buffer("mean", torch.zeros(FEATURES), persistent=persistent)
        self.calls = 0

    def forward(self, x):
        self.calls += 1
        self.mean.lerp_(x.mean(0), 0.1 if "mean" in self.state_dict() else 1 / (1 + self.calls))
        return x - self.mean


class IntegerMaximum(nn.Module):
    """As with a cache, repeating a batch does not change it."""

    def __init__(self):
        super().__init__()
        self.register_buffer("largest", torch.ones((), dtype=torch.long), persistent=False)

    def forward(self, x):
        self.largest = self.largest.clamp(min=length_of(x))
        return x / self.largest


class TableFilledInPlace(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("positions", torch.zeros(64), persistent=False)
        self.filled = 0

    def forward(self, x):
        length = length_of(x)
        if length > self.filled:
            self.filled = length
            self.positions[:length] = torch.arange(length) / length
        return x * self.positions[length - 1]


class LateGrowingTable(nn.Module):
    """It is None at first, and no attribute goes with it."""

    def __init__(self):
        super().__init__()
        self.register_buffer("table", None, persistent=False)

    def forward(self, x):
        length = length_of(x)
        if length > (8 if self.table is None else len(self.table)):
            self.table = torch.ones(length)
        return x if self.table is None else x / len(self.table)


class AliasedCache(nn.Module):
    """It returns to an attribute that is its first tensor, as dynamic RoPE does in transformers 4."""

    def __init__(self):
        super().__init__()
        self.register_buffer("factor", torch.ones(()), persistent=False)
        self.original = self.factor
        self.cached_for = 8

    def forward(self, x):
        length = length_of(x)
        if length > self.cached_for:
            self.register_buffer("factor", self.original * 8 / length, persistent=False)
            self.cached_for = length
        elif length < 8 < self.cached_for:
            self.register_buffer("factor", self.original, persistent=False)
            self.cached_for = 8
        return x * self.factor


class KeyedCache(nn.Module):
    """Its key holds more than numbers."""

    def __init__(self):
        super().__init__()
        self.register_buffer("factor", None, persistent=False)
        self.key = None

    def forward(self, x):
        length = length_of(x)
        kind = [x.dtype, x.device, x.device.type]
        if self.key is None or self.key["lengths"][0] < length or self.key["kind"] != kind:
            self.key = {"lengths": (length,), "kind": kind}
            self.factor = x.new_tensor(1 / length)
        return x * self.factor


class DynamicRope(nn.Module):
    def __init__(self):
        from transformers import LlamaConfig
        from transformers.models.llama.modeling_llama import LlamaRotaryEmbedding

        super().__init__()
        rope = {"rope_type": "dynamic", "factor": 4.0, "rope_theta": 10.0}
        config = LlamaConfig(hidden_size=FEATURES, num_attention_heads=1, max_position_embeddings=8, rope_scaling=rope)
        self.rotary = LlamaRotaryEmbedding(config=config)

    def forward(self, x):
        _, sines = self.rotary(x, torch.arange(length_of(x))[None])
        return x * sines[0, -1]


LAYERS = {
    "running mean": RunningMean,
    "persistent running mean": lambda: RunningMean(persistent=True),
    "integer maximum": IntegerMaximum,
    "table filled in place": TableFilledInPlace,
    "late growing table": LateGrowingTable,
    "aliased cache": AliasedCache,
    "keyed cache": KeyedCache,
    "dynamic RoPE": DynamicRope,
}


def model_with(layer):
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return nn.Sequential(LAYERS[layer](), nn.Linear(FEATURES, CLASSES))


def samples_of(lengths, seed=0):
    """Return a sample of each length, and the labels."""
    x = torch.randn(len(lengths), FEATURES, generator=torch.Generator().manual_seed(seed))
    x[:, 0] = torch.tensor(lengths)
    return x, x[:, 1:].argmax(1)


def evaluation_samples():
    return samples_of([40, 30], seed=99)


def weights_of(model):
    return nn.utils.parameters_to_vector(model.parameters()).tolist()
