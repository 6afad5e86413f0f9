"""`torch.set_default_device("cuda")` changes no result."""

import ast
import multiprocessing
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, TensorDataset, random_split

import topokit_trainer
from topokit import design
from topokit_trainer import ElasticMixer, OuterStep, Trainer, sweep, train
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.torch_private import tensor_factories
from topokit_trainer.elastic.quorum.lighthouse import coordination, host_and_port

from support.cases.algorithms import CASES, case_of
from support.cases.problems import blobs, dropout, linear, settings
from support.devices import default_device, fronts
from support.devices.default_device import UsesDefaultDevice, gpu_by_default, with_default_device
from support.devices.fronts import Case
from support.elastic.sites import FOREVER
from support.gossip.workers import run_all
from support.processes.ranks import run_ranks
from support.runner.workers import final_parameters

pytestmark = pytest.mark.integration

GPU = torch.device("cuda", 0)
AUTO = {"schedule": "tree-packing", "outer": "auto", "every": 3, "compressor": "int:4"}
STREAMED = {"outer": OuterStep("sparseloco", offload=True, fragments=2, overlap=1), "every": 4}


def test_every_tensor_of_the_trainer_is_created_on_a_named_device():
    factories = {f"torch.{factory.__name__}" for factory in tensor_factories()}
    unnamed = []
    for path in Path(topokit_trainer.__file__).parent.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            is_factory = isinstance(node, ast.Call) and ast.unparse(node.func) in factories
            if is_factory and "device" not in [keyword.arg for keyword in node.keywords]:
                unnamed.append(path.name)
    assert unnamed == ["default_device.py"]  # which asks for the default


# The mixers


class Stream(IterableDataset):
    def __iter__(self):
        return iter(torch.randperm(16))


def calls_without_and_with(cases, function, *arguments):
    calls = {(name, False): (function, case, "cuda", *arguments) for name, case in cases.items()}
    return calls | {
        (name, True): (function, with_default_device(case), "cuda", *arguments) for name, case in cases.items()
    }


def assert_same_updates(updates, names):
    for name in names:
        assert np.any(updates[name, False]), name
        np.testing.assert_allclose(updates[name, True], updates[name, False], rtol=1e-5, atol=1e-7, err_msg=name)


@pytest.mark.gpu
@pytest.mark.dist
@pytest.mark.parametrize("backend", ["gloo", "nccl"])
def test_mixers_of_fixed_ranks(backend, tmp_path):
    choco = {"compressor": "top-k:0.1+sign", "consensus_step": 0.3}
    cases = {
        "gossip()": Case(fronts.by_hooks, {"schedule": "ring", "overlap": True}),
        "checkpoint": Case(fronts.by_calls, {}),
        "compressed": Case(fronts.by_calls, choco),
        "low rank": Case(fronts.by_calls, choco | {"compressor": "low-rank:2"}),
        "trigger": Case(fronts.by_hooks, choco | {"trigger": "constant:1"}),
        "outer steps": Case(fronts.by_calls, AUTO),
        "offloaded": Case(fronts.by_calls, STREAMED),
        "join": Case(fronts.with_a_failure, {"outer": "diloco", "every": 2}),
        "TELEPORTATION": Case(fronts.by_hooks, {"schedule": "teleportation:active=2"}),
        "callbacks": Case(fronts.as_callbacks, {}),
        "hook": Case(default_device.with_the_hook, {}),
        "4-bit hook": Case(default_device.with_the_hook, {"compressor": "int:4"}),
        "split batch": Case(default_device.with_a_loader, {"split_batch": True}),
        "save_average": Case(default_device.saving_the_average, {"path": tmp_path / "average.pt"}),
    }
    updates = run_all(2, calls_without_and_with(cases, fronts.on_fixed_ranks, backend), gpus=2)
    assert_same_updates(updates, cases)


@pytest.mark.gpu
@pytest.mark.dist
def test_a_split_batch_follows_a_loader_whose_generator_is_on_the_gpu():
    case = Case(default_device.with_a_loader, {"split_batch": True, "generator_device": "cuda"})
    first, second = run_ranks(fronts.on_fixed_ranks, 2, with_default_device(case), "cuda", "gloo", gpus=2)
    assert first.any()
    np.testing.assert_array_equal(first, second)


@pytest.mark.gpu
@pytest.mark.dist
@pytest.mark.skipif(not find_spec("torchft"), reason="needs the extra elastic")
@pytest.mark.parametrize("options", [{"every": 2}, AUTO], ids=["gossip", "outer steps"])
def test_sites(options):
    def updates_of(case):
        lighthouse = coordination().LighthouseServer("127.0.0.1:0", 2, **FOREVER)
        address = f"127.0.0.1:{host_and_port(lighthouse.address())[1]}"
        try:
            return run_ranks(fronts.on_sites, 2, case, "cuda", address, gpus=1)
        finally:
            lighthouse.shutdown()

    case = Case(fronts.as_a_site, options)
    np.testing.assert_allclose(updates_of(with_default_device(case)), updates_of(case), rtol=1e-5, atol=1e-7)


@pytest.mark.gpu
@pytest.mark.parametrize("kind", ["indexed", "stream"])
def test_the_loader_of_a_site(kind):
    dataset = Stream() if kind == "stream" else range(16)

    def batches():
        with ElasticMixer(torch.nn.Linear(1, 1).cuda(), "ring", state=[], every=2) as mixer:
            found = []
            for batch in mixer.loader(DataLoader(dataset, batch_size=4), steps=4):
                found.append(batch.tolist())
                mixer.mix()
        return found

    expected = batches()
    with gpu_by_default():
        assert batches() == expected


# train and sweep


@pytest.mark.gpu
def test_every_algorithm():
    for name in [name for name in CASES if "," not in name]:
        plain = case_of(name, World(device=GPU), device="cuda", steps=6)
        plain.run()
        with gpu_by_default():
            trainer = case_of(name, World(device=GPU), device="cuda", steps=6)
            trainer.run()
        np.testing.assert_allclose(final_parameters(trainer), final_parameters(plain), rtol=1e-10, err_msg=name)


class Augmented(Dataset):
    def __len__(self):
        return 64

    def __getitem__(self, index):
        return torch.randn(5), index % 3


def random_data():
    return random_split(TensorDataset(torch.randn(100, 5), torch.randint(3, (100,))), [80, 20])


def augmented_data():
    return Augmented(), Augmented()


@pytest.mark.gpu
@pytest.mark.parametrize("device", ["cuda", "cpu"])
def test_train(device):
    multiprocessing.current_process().daemon = False  # tests of the GPU run in a daemon, which may not have children
    runs = {
        "built in": {"gradients": "vmap", "partition": "dirichlet"},
        "own": {"model": dropout, "data": random_data, "optimizer": "adam", "perturb": 0.1},
        "samples": {"model": linear, "data": augmented_data},
        "workers": {"model": linear, "data": augmented_data, "loader_workers": 1},
        "problem": {"problem": "quadratic"},
        "asynchronous": {"model": linear, "data": blobs(), "algorithm": "async-gossip"},
    }
    for name, options in runs.items():
        schedule = "pairwise" if name == "asynchronous" else "ring"
        run = partial(train, schedule, nodes=4, steps=4, dtype="float64", device=device, **options)
        if name != "problem":
            run = partial(run, batch_size=4)
        expected = run().model.state_dict()
        with gpu_by_default():
            found = run().model.state_dict()
        torch.testing.assert_close(found, expected, msg=name)


@pytest.mark.gpu
@pytest.mark.dist
@pytest.mark.parametrize("algorithm", ["dsgd", "allreduce"])
def test_train_on_two_ranks(algorithm):
    for without, found in run_ranks(partial(default_device.losses_without_and_with, algorithm=algorithm), 2, gpus=2):
        assert found == pytest.approx(without, rel=1e-10)


@pytest.mark.gpu
def test_a_run_resumes_with_another_default_device(tmp_path):
    def trainer(**changes):
        config = settings(device="cuda", momentum=0.9, **changes)
        return Trainer(design("ring", 4), config, World(device=GPU), model=dropout, data=random_data)

    expected = trainer(steps=6).run().model.state_dict()
    trainer(steps=2, out=tmp_path, checkpoint_every=2).run()
    with gpu_by_default():
        trainer(steps=4, out=tmp_path, checkpoint_every=2).run()
    found = trainer(steps=6, out=tmp_path, checkpoint_every=2).run().model.state_dict()
    torch.testing.assert_close(found, expected)


@pytest.mark.gpu
@pytest.mark.parametrize("device", ["cuda", "cpu"])
def test_a_sweep_of_a_model_that_relies_on_the_default_device(device):
    run = partial(sweep, ["ring", "star"], settings(device=device, steps=4), nodes=4, data=random_data)
    expected = run(model=linear).table(["loss"])
    with gpu_by_default():
        assert run(model=UsesDefaultDevice).table(["loss"]) == expected
