"""Two pretrained models from Hugging Face stop, resume, equal an unbroken run, and load with their own libraries."""

import os
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch

SCRIPT = Path(__file__).parents[1] / "support" / "callbacks" / "real_models_script.py"
TORCHRUN = ["-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1", "--nproc-per-node", "2"]
pytestmark = [
    pytest.mark.slow,
    pytest.mark.dist,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(not all(map(find_spec, ["transformers", "peft"])), reason="needs transformers and peft"),
]


def run_job(job, folder, launcher=()):
    """Run a job of the script in a new process. Only the download may use the network."""
    environment = os.environ | {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "0" if job == "download" else "1"}
    command = [sys.executable, *launcher, SCRIPT, job, folder]
    return subprocess.run(
        command, env=environment, cwd=folder, capture_output=True, text=True, timeout=600, check=False
    )


@pytest.fixture(scope="module")
def downloaded(tmp_path_factory):
    try:
        done = run_job("download", tmp_path_factory.mktemp("download"))
    except subprocess.TimeoutExpired:
        pytest.skip("the models cannot be downloaded in time")
    if done.returncode:
        pytest.skip(f"the models cannot be downloaded: {done.stderr.strip().splitlines()[-1]}")


@pytest.mark.usefixtures("downloaded")
@pytest.mark.parametrize(("model", "launcher"), [("dinov2", TORCHRUN), ("distilgpt2", [])], ids=["callback", "train"])
def test_a_real_model_resumes_exactly_and_loads_without_topokit(tmp_path, model, launcher):
    for job, command in ((f"train_{model}", launcher), (f"load_{model}", [])):
        done = run_job(job, tmp_path, command)
        assert done.returncode == 0, done.stderr[-3000:]
    whole, resumed, loaded = (torch.load(tmp_path / f"{name}.pt") for name in ("whole", "resumed", "loaded"))
    torch.testing.assert_close(resumed, whole, rtol=0, atol=0)
    torch.testing.assert_close(loaded["weights"], whole["weights"], rtol=0, atol=0)
    torch.testing.assert_close(loaded["logits"], whole["logits"], rtol=1e-4, atol=1e-4)
    if model == "distilgpt2":  # whose embedding is tied, and is a third of its 327 MB
        assert (tmp_path / "parts/averaged-model.pt").stat().st_size < 335e6
    shutil.rmtree(tmp_path)  # gigabytes
