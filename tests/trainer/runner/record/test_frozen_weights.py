"""A run resumes, and is reused, only with the frozen weights that it has trained on."""

import json
import shutil
import warnings
from functools import partial

import pytest
import torch
from torch import nn

from topokit.errors import InputError
from topokit_trainer import sweep, train
from topokit_trainer.runner.asynchronous.snapshots import Snapshots
from topokit_trainer.runner.record import checkpoint
from topokit_trainer.runner.record.frozen_weights import hashes_of, require_same_frozen_weights
from topokit_trainer.runner.stored_run import StoredRun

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


class Calibrated(nn.Linear):
    """Sets a buffer in its first evaluation, which no forward pass in training mode shows."""

    def __init__(self):
        super().__init__(FEATURES, CLASSES)
        self.register_buffer("was_evaluated", torch.zeros(()))

    def forward(self, x):
        if not self.training:
            self.was_evaluated.fill_(1)
        return super().forward(x)


def edit_hashes(out, change):
    for file in out.glob("checkpoints/*/run.json"):
        header = json.loads(file.read_text())
        change(header["progress"]["data"])
        file.write_text(json.dumps(header))


def as_released(fingerprint):
    del fingerprint["frozen"]


def as_on_another_processor(fingerprint):
    fingerprint["frozen"] = dict.fromkeys(fingerprint["frozen"], "other")


@pytest.mark.parametrize("model", [random_base, partial(Summing, first=35), Calibrated])
@pytest.mark.parametrize("change", [None, as_released, as_on_another_processor])
@pytest.mark.filterwarnings("ignore:training has changed")
def test_the_same_model_resumes(tmp_path, model, change):
    def run_until(steps):
        config = settings(steps=steps, checkpoint_every=20, eval_every=20, out=tmp_path)
        return train("complete", config, nodes=2, data=blobs(), model=model)

    run_until(40)
    if change:
        edit_hashes(tmp_path, change)
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("always", "the frozen tensor")
        assert run_until(42).final["step"] == 42
    assert len(caught) == (change is not None and model is not random_base)


def with_marker(path):
    """Return a model with a buffer that only marks its dtype and device, and whose value was never initialized."""
    model = from_file(path)
    model.register_buffer("marker", torch.tensor([float(path.with_name("garbage").read_text())]))
    return model


def test_a_buffer_of_one_value_that_differs_only_warns(base):
    def run_until(steps):
        base.with_name("garbage").write_text(str(steps))
        config = settings(steps=steps, checkpoint_every=2, out=base.parent / "run")
        return train("ring", config, nodes=3, data=blobs(), model=partial(with_marker, base))

    run_until(2)
    with pytest.warns(RuntimeWarning, match="the frozen tensor marker differs.*never initialized"):
        assert run_until(4).final["step"] == 4
    edit(base, "0.bias", torch.neg)
    with pytest.raises(InputError, match=r"the frozen tensor 0\.0\.bias differs"):
        run_until(6)


def test_a_released_run_warns_of_another_base(base):
    run(base, 2)
    edit_hashes(base.parent / "run", as_released)
    edit(base, "0.bias", torch.neg)
    with pytest.warns(RuntimeWarning, match="the frozen tensor 0.0.bias differs.*other pretrained weights"):
        run(base, 4)


def test_an_unfinished_run_on_a_real_clock_warns_of_another_base(tmp_path):
    frozen = {"same": torch.ones(2), "other": torch.ones(3)}
    snapshots = Snapshots(tmp_path)
    snapshots.prepare_folder({"steps": 4}, overwrite=False, data={"frozen": hashes_of(frozen)})
    snapshots.write(0, 2, {})
    require_same_frozen_weights(StoredRun(tmp_path), frozen, hashes_of(frozen))
    frozen["other"] = torch.zeros(3)
    with pytest.warns(RuntimeWarning, match="the frozen tensor other differs.*another processor"):
        require_same_frozen_weights(StoredRun(tmp_path), frozen, hashes_of(frozen))


def test_a_run_resumes_without_its_stored_model_and_warns(base):
    run(base, 2)
    (base.parent / "run/checkpoints/step-00000002/model.safetensors").unlink()
    edit_hashes(base.parent / "run", as_released)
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
    if checkpoint_every:
        edit_hashes(tmp_path / "runs/ring-seed1", as_released)
        with pytest.warns(RuntimeWarning, match=r"the frozen tensor 1.bias differs"):
            compare(seed=[1])
