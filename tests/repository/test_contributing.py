"""The examples of CONTRIBUTING.md run, and compute what the page says."""

import re
from pathlib import Path

import numpy as np
import pytest
import torch

from topokit import analyze
from topokit.designer import design, design_matrix
from topokit.registry import TOPOLOGIES
from topokit_trainer import Trainer
from topokit_trainer.common.outer import OuterStep
from topokit_trainer.common.outer.methods import METHODS

from support.cases.problems import blobs, linear, settings
from support.runner.workers import final_parameters

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8")
TOPOLOGY, ALGORITHM, OUTER_METHOD = re.findall(r"^```python\n(.*?)^```$", PAGE, re.DOTALL | re.MULTILINE)


def remove_after_the_test(monkeypatch, registry, name):
    monkeypatch.setitem(registry, name, None)
    del registry[name]


def trained(schedule, algorithm):
    trainer = Trainer(schedule, settings(algorithm=algorithm, steps=5), model=linear, data=blobs())
    trainer.run()
    return final_parameters(trainer)


def test_the_topology_has_the_spectrum_of_a_prism(monkeypatch):
    remove_after_the_test(monkeypatch, TOPOLOGIES, "prism")
    exec(TOPOLOGY, {})
    # W = (I + A) / 4, and the second largest eigenvalue of A is 2 cos(2 pi / 8) + 1.
    assert analyze(design("prism", 16, weights="uniform")).slem == pytest.approx((2 + np.sqrt(2)) / 4)


def test_the_algorithm_is_dsgd_with_the_squared_matrix(tmp_path, monkeypatch):
    (tmp_path / "mix_twice.py").write_text(ALGORITHM)
    monkeypatch.syspath_prepend(tmp_path)
    ring = design("ring", 6)
    W = ring.round(0).to_dense()
    expected = trained(design_matrix(W @ W), "dsgd")
    np.testing.assert_allclose(trained(ring, "mix_twice:MixTwice"), expected, rtol=0, atol=1e-12)


def test_the_outer_method_is_sgd_with_momentum(monkeypatch):
    remove_after_the_test(monkeypatch, METHODS, "heavy-ball")
    exec(OUTER_METHOD, {})
    rule = OuterStep("heavy-ball").optimizer(4, earlier_rounds=0, local_steps=30)
    slow = torch.ones(3, dtype=torch.float64)
    kept = torch.zeros_like(slow)
    expected = slow.clone()
    sgd = torch.optim.SGD([expected], lr=0.7, momentum=0.9)
    for gradient in torch.arange(12, dtype=torch.float64).view(4, 3):
        slow, kept = rule.message(slow, slow - gradient, kept)
        expected.grad = gradient.clone()
        sgd.step()
    torch.testing.assert_close(slow, expected)


def test_links_and_paths_exist():
    for path in re.findall(r"(?:\]\(|`)((?:docs|tests|topokit|trainer)/[\w./]*)", PAGE):
        assert (ROOT / path).exists() or path.endswith("_x.py"), path
