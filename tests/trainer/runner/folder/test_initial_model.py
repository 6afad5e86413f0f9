"""A run resumes, and is reused, only with the initial model that it began with."""

from functools import partial
from pathlib import Path

import pytest
import torch
from torch import nn

from topokit.errors import InputError
from topokit_trainer import sweep, train
from topokit_trainer.common.checksums import checksum_of

from support.cases.problems import CLASSES, FEATURES, blobs, settings
from support.runner.summing import Summing

pytestmark = pytest.mark.integration


def random_base():
    """Return a frozen base with an integer parameter, as quantized layers have, and a trained head."""
    base = nn.Sequential(nn.Linear(FEATURES, 64), nn.Linear(64, FEATURES)).requires_grad_(False)
    base.codes = nn.Parameter(torch.randint(256, (1000,), dtype=torch.uint8), requires_grad=False)
    return nn.Sequential(base, nn.Linear(FEATURES, CLASSES))


def from_file(path):
    model = random_base()
    model[0].load_state_dict(torch.load(path))
    return model


@pytest.fixture
def base(tmp_path):
    torch.manual_seed(0)
    torch.save(random_base()[0].state_dict(), tmp_path / "base.pt")
    return tmp_path / "base.pt"


def edit(path, name, change):
    state = torch.load(path)
    torch.save(state | {name: change(state[name])}, path)


def run(base, steps, **changes):
    config = settings(**{"steps": steps, "checkpoint_every": 2, "out": base.parent / "run"} | changes)
    return train("ring", config, nodes=3, data=blobs(), model=partial(from_file, str(base))).model


@pytest.mark.parametrize("steps", [2, 4], ids=["finished", "extended"])
@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("1.weight", lambda x: x.index_fill(1, torch.tensor(3), 0.0)),
        ("0.bias", lambda x: x * 1.001),
        ("codes", lambda x: x.flip(0)),
    ],
)
def test_another_base_is_refused_and_the_run_stays(base, steps, name, change):
    first = run(base, 2)
    original = base.read_bytes()
    edit(base, name, change)
    with pytest.raises(InputError, match=f"the initial model differs .*, in 0.{name};"):
        run(base, steps)
    base.write_bytes(original)
    torch.testing.assert_close(run(base, 2).state_dict(), first.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_the_rounding_of_another_processor_is_no_other_base(base, dtype):
    run(base, 2, dtype=dtype)
    edit(base, "0.weight", lambda x: x * (1 + 2e-5))
    edit(base, "codes", lambda x: x ^ (torch.arange(1000) == 3) * torch.tensor(16, dtype=torch.uint8))
    assert torch.equal(run(base, 4, dtype=dtype)[0].codes, torch.load(base)["codes"])


class Calibrated(nn.Linear):
    """Sets a buffer in its first evaluation, which no forward pass in training mode shows."""

    def __init__(self):
        super().__init__(FEATURES, CLASSES)
        self.register_buffer("was_evaluated", torch.zeros(()))

    def forward(self, x):
        if not self.training:
            self.was_evaluated.fill_(1)
        return super().forward(x)


@pytest.mark.parametrize("checkpoint_every", [0, 2])
def test_a_sweep_does_not_reuse_the_runs_of_another_base(base, tmp_path, monkeypatch, checkpoint_every):
    module = f"frozen_task_{checkpoint_every}"
    (tmp_path / f"{module}.py").write_text(
        "import torch\n"
        "def model():\n"
        "    base = torch.nn.Linear(64, 8).requires_grad_(False)\n"
        "    base.bias.copy_(torch.load('base.pt')['0.bias'][:8])\n"
        "    return torch.nn.Sequential(torch.nn.Flatten(), base, torch.nn.Linear(8, 10))\n"
    )
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    compare = partial(
        sweep, "ring", nodes=3, steps=2, model=f"{module}:model", out="runs", checkpoint_every=checkpoint_every
    )
    compare(seed=[1])
    edit(base, "0.bias", torch.neg)
    assert any("the initial model has changed, in 1.bias" in note for note in compare(seed=[0, 1], dry_run=True).notes)
    with pytest.warns(RuntimeWarning, match="resuming anyway"):
        compare(seed=[1], resume_anyway=True)
    assert compare(seed=[0, 1], dry_run=True).states == {"ring-seed0": "missing", "ring-seed1": "finished"}


@pytest.mark.parametrize("model", [random_base, partial(Summing, first=35), Calibrated])
@pytest.mark.filterwarnings("ignore:training has changed")
def test_the_same_model_resumes(tmp_path, model):
    for steps in (40, 42):
        config = settings(steps=steps, checkpoint_every=20, eval_every=20, out=tmp_path)
        assert train("complete", config, nodes=2, data=blobs(), model=model).final["step"] == steps


class Pretrained(nn.Linear):
    """Takes one of its tensors from a file."""

    def __init__(self, name, path):
        super().__init__(FEATURES, CLASSES)
        self.register_buffer("sign", torch.ones(()))
        self.register_buffer("projection", torch.eye(FEATURES), persistent=False)
        self.register_buffer("order", torch.arange(FEATURES))
        self.register_buffer("offset", torch.zeros(CLASSES))
        self.register_buffer("workspace", torch.zeros(64))
        self.register_buffer("counts", torch.zeros(64, dtype=torch.long), persistent=False)
        self.register_buffer("marker", torch.zeros(1))
        getattr(self, name).data.fill_(int(Path(path).read_text()))

    def forward(self, x):
        x = x.type_as(self.marker)[:, self.order] @ self.projection
        logits = self.sign * super().forward(x)
        return logits if self.training else logits + self.offset


@pytest.mark.parametrize("name", ["weight", "sign", "projection", "order", "offset", "workspace", "counts", "marker"])
def test_each_tensor_counts_unless_it_is_an_unused_buffer(tmp_path, name):
    def run_with(value, steps):
        file = tmp_path / "value"
        file.write_text(str(value))
        config = settings(steps=steps, checkpoint_every=2, out=tmp_path / "run", gradients="loop")
        return train("ring", config, nodes=2, data=blobs(), model=partial(Pretrained, name, str(file)))

    run_with(1, 2)
    if name in ("workspace", "counts", "marker"):
        assert run_with(2, 4).final["step"] == 4
    else:
        with pytest.raises(InputError, match=f"the initial model differs .*, in {name};"):
            run_with(2, 2)


def test_a_base_that_was_tuned_a_little_differs_in_bfloat16():
    weights, change = torch.randn(2, 100, 100, generator=torch.Generator().manual_seed(0))
    base, rounded, tuned = (checksum_of([(weights + size * change).bfloat16()]) for size in (0, 1e-6, 0.01))
    assert rounded != base
    assert (rounded.matches(base), tuned.matches(base)) == (True, False)
