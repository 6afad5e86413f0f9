"""Published compressors, written as plain functions, train a LoRA model with a warm-up and the tuned consensus step."""

import warnings

import pytest
from torch import nn

from topokit_trainer import train

from support.cases import own_compressors as own

pytestmark = pytest.mark.slow

STEP_SIZES = (0.01, 0.03, 0.1, 0.3, 1.0)


class LoraLinear(nn.Module):
    """A frozen layer and its adapter. B starts at zero, so A does not change in the first step."""

    def __init__(self, inputs, outputs, rank=8):
        super().__init__()
        self.base = nn.Linear(inputs, outputs).requires_grad_(False)
        self.a = nn.Linear(inputs, rank, bias=False)
        self.b = nn.Linear(rank, outputs, bias=False)
        nn.init.zeros_(self.b.weight)

    def forward(self, x):
        return self.base(x) + self.b(self.a(x))


def lora_model():
    return nn.Sequential(nn.Flatten(), LoraLinear(64, 64), nn.ReLU(), LoraLinear(64, 10))


def final_metrics(compressor, consensus_step):
    data = {"nodes": 4, "partition": "dirichlet", "batch_size": 16}
    length = {"steps": 400, "warmup": 30, "eval_every": 400}
    method = {"algorithm": "choco-sgd", "compressor": compressor, "consensus_step": consensus_step}
    return train("ring", model=lora_model, **data, **length, **method).final


@pytest.mark.parametrize(
    ("compressor", "warns"),
    [(own.qsgd, False), (own.random_k, False), (own.top_k_above, True), (own.fixed_threshold, True)],
)
def test_the_tuned_step_is_within_two_points_of_the_best_one_or_has_warned(compressor, warns):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        tuned = final_metrics(compressor, "tuned")
    with warnings.catch_warnings(action="ignore"):  # the largest steps may diverge
        finals = {step: final_metrics(compressor, step) for step in STEP_SIZES}
    accuracies = {step: 0.0 if "diverged" in final else final["accuracy"] for step, final in finals.items()}
    print(compressor.__name__, f"tuned {tuned['consensus_step']:.3g}: {tuned['accuracy']:.3f}", accuracies)
    assert any("--consensus-step" in str(warning.message) for warning in caught) == warns
    assert max(accuracies.values()) > min(accuracies.values()) + 0.02  # the step matters
    assert warns or tuned["accuracy"] >= max(accuracies.values()) - 0.02
