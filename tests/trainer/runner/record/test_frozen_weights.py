"""A run resumes, and is reused, only with the frozen weights that it has trained on."""

import shutil
from functools import partial

import pytest
import torch
from torch import nn

from topokit.errors import InputError
from topokit_trainer import sweep, train
from topokit_trainer.runner.record import checkpoint

from support.cases.problems import CLASSES, FEATURES, blobs, settings
from support.runner.summing import Summing

pytestmark = pytest.mark.integration


def random_base():
    """Return a frozen base with a buffer, an integer parameter as quantized layers have, and a trained head."""
    base = nn.Sequential(nn.Linear(FEATURES, 64), nn.Linear(64, FEATURES)).requires_grad_(False)
    base.register_buffer("table", torch.randn(5))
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
        ("table", lambda x: -x),
        ("codes", lambda x: x.flip(0)),
    ],
)
def test_another_base_is_refused_and_the_run_stays(base, steps, name, change):
    first = run(base, 2)
    original = base.read_bytes()
    edit(base, name, change)
    with pytest.raises(InputError, match=f"the frozen tensor 0.{name} differs"):
        run(base, steps)
    base.write_bytes(original)
    torch.testing.assert_close(run(base, 2).state_dict(), first.state_dict(), rtol=0, atol=0)


def test_the_first_tensor_is_named_from_a_checkpoint_without_safetensors(base, monkeypatch):
    monkeypatch.setattr(checkpoint, "MODEL_FILE", "model.pt")
    run(base, 2)
    edit(base, "1.bias", torch.neg)
    edit(base, "0.bias", torch.neg)
    with pytest.raises(InputError, match=r"the frozen tensor 0.0.bias differs"):
        run(base, 4)
    assert torch.equal(run(base, 4, overwrite=True)[0][0].bias, torch.load(base)["0.bias"].double())


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_the_rounding_of_another_processor_is_no_other_base(base, dtype):
    run(base, 2, dtype=dtype)
    edit(base, "0.weight", lambda x: x * (1 + 2e-5))
    edit(base, "codes", lambda x: x.index_fill(0, torch.tensor(3), 0))
    assert run(base, 4, dtype=dtype)[0].codes[3] == 0


@pytest.mark.parametrize("model", [random_base, partial(Summing, first=2)], ids=["seeded", "changes late"])
@pytest.mark.filterwarnings("ignore:training has changed")
def test_the_same_model_resumes(tmp_path, model):
    for steps in (4, 6):
        config = settings(steps=steps, checkpoint_every=2, out=tmp_path)
        result = train("complete", config, nodes=2, data=blobs(), model=model)
    assert result.final["step"] == 6


def test_a_run_resumes_without_its_stored_model_and_warns(base):
    run(base, 2)
    (base.parent / "run/checkpoints/step-00000002/model.safetensors").unlink()
    with pytest.warns(RuntimeWarning, match="cannot check whether the frozen weights changed .* is missing"):
        resumed = run(base, 4)
    shutil.rmtree(base.parent / "run")
    torch.testing.assert_close(resumed.state_dict(), run(base, 4).state_dict(), rtol=0, atol=0)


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
    with pytest.raises(InputError, match=r"the frozen tensor 1.bias differs"):
        compare(seed=[0, 1])
