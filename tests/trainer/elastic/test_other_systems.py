"""Sites on macOS, Windows and Arm Linux, as far as Linux on x86-64 can imitate them."""

import inspect
import json
import subprocess
import sys
from concurrent.futures import as_completed
from functools import partial
from importlib.util import find_spec

import pytest
import torch
from numpy.testing import assert_allclose

from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.elastic.connections.connection import in_background
from topokit_trainer.elastic.quorum.log import read_log
from topokit_trainer.elastic.routing import schedules

from support.devices.played_mps import PlayedMps, on_gpu, to_gpu
from support.elastic import other_system
from support.elastic.invited import run_of
from support.elastic.sites import FEW, X, Y, by_equations, train
from support.elastic.threads import without_optimizer_hook

pytestmark = [pytest.mark.integration, pytest.mark.skipif(not find_spec("torchft"), reason="needs the extra elastic")]

# The module of `train` needs Linux.
SCRIPT = f"""
import json, sys, torch, numpy as np
from torch import nn
from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.elastic.routing import schedules

schedules.PREPARED = {FEW}
X, Y = np.array({X.tolist()}), np.array({Y.tolist()})
{inspect.getsource(train)}
result = train("b", invite=sys.argv[1], log="log")
print(json.dumps([result["weights"].tolist(), list(result["batches"].items())]))
"""


@pytest.fixture(autouse=True)
def few_schedules(monkeypatch):
    monkeypatch.setattr(schedules, "PREPARED", FEW)


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.timeout(400)
def test_a_site_without_torchft_fork_proc_and_gloo_follows_the_equations(tmp_path):
    (tmp_path / "site.py").write_text(SCRIPT)
    with run_of(2) as run:
        linux = in_background(lambda: train("a", invite=run.invitation.text()))
        line = [sys.executable, other_system.__file__, "site.py", run.invitation.text()]
        done = subprocess.run(line, cwd=tmp_path, capture_output=True, text=True, timeout=300)
        assert done.returncode == 0, done.stderr
        a = linux.result(100)
    weights, batches = json.loads(done.stdout)
    expected = by_equations({"a": a["batches"], "b": dict(batches)}, [({"a": 4, "b": 4}, {})] * 3)
    assert_allclose(a["weights"], expected["a"], atol=1e-12)
    assert_allclose(weights, expected["b"], atol=1e-12)
    assert [report.site for report in read_log(tmp_path / "log")[-1].reports] == ["a", "b"]


def fine_tune(site, device, invite, dtype, options):
    """Return the averaged model after a run with buffers, a layer that is unfrozen, and a checkpoint."""
    model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.BatchNorm1d(16), torch.nn.Linear(16, 4)).to(dtype)
    generator = torch.Generator().manual_seed(ord(site))  # the sites differ, so b downloads the state
    for parameter in model.parameters():
        parameter.data.normal_(0, 0.3, generator=generator if parameter is not model[0].bias else torch.Generator())
    model[0].bias.requires_grad_(False)
    x = torch.randn(64, 8, generator=generator).to(device, dtype)
    if device == "mps":
        to_gpu(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    mixer = ElasticMixer(model, "tree-packing", state=[optimizer], every=2, site=site, invite=invite, **options)
    with mixer:
        for batch in mixer.batches(len(x), 8, steps=8):
            model[0].bias.requires_grad_(mixer.step >= 4)
            optimizer.zero_grad()
            loss = model(x[batch]).square().mean()
            loss.backward()
            optimizer.step()
            mixer.report(loss=loss)
            mixer.mix()
        saved = mixer.state_dict(frozen=False)
        with mixer.averaged():
            mean = [value.to("cpu", copy=True) for value in model.state_dict().values()]
    mixer.load_state_dict(saved)
    assert all(on_gpu(parameter) == (device == "mps") for parameter in model.parameters())
    return mean


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dtype", "options"),
    [(torch.float32, {"outer": "auto", "compressor": "int:4"}), (torch.bfloat16, {"outer": "sparseloco"})],
)
def test_sites_on_mps_end_like_sites_on_the_cpu(dtype, options):
    def site(name, device, invite):
        with PlayedMps():
            return fine_tune(name, device, invite, dtype, options | {"timeout": 100})

    def both(device):
        torch.manual_seed(0)
        with run_of(2) as run, without_optimizer_hook():
            sites = [in_background(partial(site, name, device, run.invitation.text())) for name in "ab"]
            for ended in as_completed(sites, 100):
                ended.result()  # after an error, the other site would wait
            return [one.result() for one in sites]

    torch.testing.assert_close(both("mps"), both("cpu"))
