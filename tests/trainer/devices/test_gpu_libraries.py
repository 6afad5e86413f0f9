"""Both callbacks on GPUs, with the real Trainer and the real Lightning."""

import shutil
from importlib.util import find_spec

import numpy as np
import pytest

from topokit_trainer.gossip import OuterStep

from support.callbacks.example_script import make_inputs
from support.devices.gpus import REAL_GPUS
from support.processes.ranks import run_ranks

pytestmark = [
    pytest.mark.integration,
    pytest.mark.gpu,
    pytest.mark.dist,
    pytest.mark.timeout(300),
    pytest.mark.skipif(not all(map(find_spec, ["peft", "lightning"])), reason="needs peft and Lightning"),
]

LOADED = ["support.devices.libraries"]
STREAMED = {"every": 4, "outer": OuterStep("auto", overlap=1, fragments=2), "compressor": "int:8"}
DEVICES = ["cuda:0", "cuda:0" if REAL_GPUS == 1 else "cuda:1"]  # of two ranks


def call_in_turn(calls):
    from support.devices import libraries  # which takes seconds to import, except in these ranks

    return [getattr(libraries, name)(*arguments) for name, *arguments in calls]


def on_two_ranks(*calls, gpus=2):
    """Return the results of the two ranks for each call of a function of `libraries`."""
    return list(zip(*run_ranks(call_in_turn, 2, calls, loaded=LOADED, gpus=gpus, timeout=280), strict=True))


def assert_same_adapter(ranks, devices, first_step=0):
    assert [found["device"] for found in ranks] == devices
    assert ranks[0]["steps"] == list(range(first_step, 6))
    assert np.isfinite(ranks[0]["adapter"]).all()
    assert np.count_nonzero(ranks[0]["adapter"]) > 0.9 * ranks[0]["adapter"].size  # half of it starts at zero
    np.testing.assert_array_equal(ranks[0]["adapter"], ranks[1]["adapter"])


def assert_same_update(ranks, expected):
    for found in ranks:
        assert np.linalg.norm(found["update"] - expected) < 0.01 * np.linalg.norm(expected)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A folder with the model and the texts for finetune.py."""
    path = tmp_path_factory.mktemp("example")
    run_ranks(make_inputs, 1, path, loaded=["transformers"])
    return path


def test_the_example_script_with_fp16(folder, tmp_path):
    (ranks,) = on_two_ranks(("run_example", folder, tmp_path, "fp16"))
    assert_same_adapter(ranks, DEVICES)
    assert (ranks[0]["backend"], ranks[0]["is scaled"]) == ("nccl", True)


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after", "devices"), [(2, 0, ["cpu", "cpu"]), (0, 2, DEVICES)])
def test_the_example_script_resumes_on_another_device(folder, tmp_path, before, after, devices):
    on_two_ranks(("run_example", folder, tmp_path), gpus=before)
    shutil.rmtree(tmp_path / "checkpoint-6")
    (ranks,) = on_two_ranks(("run_example", folder, tmp_path), gpus=after)
    assert_same_adapter(ranks, devices, first_step=3)


@pytest.mark.slow
def test_lightning_with_fp16_resumes_from_the_checkpoint_of_rank_0(tmp_path):
    whole, resumed = on_two_ranks(
        ("fit", tmp_path / "whole", "16-mixed", STREAMED),
        ("fit", tmp_path / "resumed", "16-mixed", STREAMED, tmp_path / "whole"),
    )
    assert [found["device"] for found in resumed] == DEVICES
    assert_same_update([*whole, *resumed], whole[0]["update"])


@pytest.mark.slow
@pytest.mark.parametrize("options", [STREAMED, {"split_batch": True, "every": 3}], ids=["overlap", "split batch"])
def test_lightning_resumes_on_another_device(tmp_path, options):
    on_gpus = on_two_ranks(("fit", tmp_path / "gpu", "32", options))[0]
    on_cpus, gpu_to_cpu = on_two_ranks(
        ("fit", tmp_path / "cpu", "32", options),
        ("fit", tmp_path / "gpu to cpu", "32", options, tmp_path / "gpu"),
        gpus=0,
    )
    cpu_to_gpu = on_two_ranks(("fit", tmp_path / "cpu to gpu", "32", options, tmp_path / "cpu"))[0]
    assert_same_update([*on_gpus, *gpu_to_cpu, *cpu_to_gpu], on_cpus[0]["update"])
