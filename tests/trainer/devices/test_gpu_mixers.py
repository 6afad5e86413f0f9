"""Both mixers on GPUs make the same updates as on CPUs."""

from functools import partial
from importlib.util import find_spec
from unittest import mock

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from topokit_trainer.common.outer.methods import METHODS
from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.elastic.quorum.lighthouse import coordination, host_and_port
from topokit_trainer.gossip import OuterStep

from support.cases.grids import fast_only
from support.devices import fronts
from support.devices.fronts import Case, as_a_site, by_calls, by_hooks, changing_devices, with_a_failure
from support.devices.gpus import needs_two_devices
from support.elastic.sites import FOREVER
from support.gossip.workers import run_all
from support.mixer import own_loops
from support.mixer.trees import random_trees
from support.processes.blocked_pairs import backend_with_firewall
from support.processes.ranks import run_ranks

pytestmark = pytest.mark.integration

RANKS = 4
MIXED = "cpu:gloo,cuda:nccl"
HALF, SINGLE = torch.bfloat16, torch.float32
STREAMED = {"offload": True, "fragments": 2, "overlap": 1}
TREES = {"schedule": random_trees(RANKS, 3, 0)}
PERIOD = {"schedule": "hyper-cuboid"}
AUTO = {"outer": OuterStep("auto", **STREAMED), "every": 4, "compressor": "int:8"}
SPARSE = {"outer": OuterStep("sparseloco", **STREAMED), "every": 4}
CHOCO = {"compressor": "top-k:0.1+sign", "consensus_step": 0.3}
ON_RANKS = {
    "plain": Case(by_hooks, {"schedule": "ring"}),
    "start and finish": Case(by_hooks, {"overlap": True}, HALF),
    "int8": Case(by_hooks, {"overlap": True, "message_dtype": "int8"}, HALF),
    "bfloat16": Case(by_calls, {"message_dtype": "bfloat16"}),
    "compressed": Case(by_calls, CHOCO),
    "low rank": Case(by_calls, CHOCO | {"compressor": "low-rank:2"}),
    "random k": Case(by_calls, CHOCO | {"compressor": "rand-k:0.2"}),
    **{name: Case(by_calls, PERIOD | {"outer": OuterStep(name, **STREAMED), "every": 4}) for name in METHODS},
    "mixed momentum": Case(with_a_failure, {"outer": OuterStep(mix_momentum=True, **STREAMED), "every": 4}, HALF),
    "compressed gasloc": Case(by_calls, {"outer": OuterStep("gasloc", **STREAMED), "every": 4, "compressor": "bf16"}),
    "all-reduce": Case(with_a_failure, {"outer": OuterStep("isoloco", offload=True), "every": 2, "broadcast": False}),
    "period": Case(by_calls, PERIOD | AUTO | {"outer": OuterStep("gossip-isoloco", **STREAMED)}),
    "trees": Case(with_a_failure, TREES | {"every": 2, "compressor": "int:8"}, HALF),
    "auto on trees": Case(with_a_failure, TREES | AUTO),
    "sparse on trees": Case(with_a_failure, TREES | SPARSE),
    "split batch": Case(fronts.with_a_split_batch, {"every": 3, "compressor": "int:8"}),
    "callbacks": Case(fronts.as_callbacks, AUTO | {"outer": OuterStep("diloco", **STREAMED)}),
}
IN_MESHES = {
    f"{name} with {wrapper}": Case(by_calls, options, wrapper=wrapper)
    for name, options in {"gossip": {}, "auto": AUTO | {"schedule": "tree-packing"}, "sparse": SPARSE}.items()
    for wrapper in ("DDP", "FSDP2")
}
ON_RANKS |= IN_MESHES
RESUMED = {"compressed": CHOCO, "auto": TREES | AUTO, "sparse": SPARSE}
ON_SITES = {
    "auto": Case(as_a_site, AUTO | {"schedule": "tree-packing"}),
    "gossip": Case(as_a_site, {"outer": OuterStep(mix_momentum=True, **STREAMED), "every": 4}, HALF),
    "exact": Case(as_a_site, {"outer": OuterStep("isoloco", offload=True), "every": 2, "compressor": "int:8"}),
    "sparse": Case(as_a_site, SPARSE),
    "DDP": Case(as_a_site, AUTO | {"schedule": "tree-packing"}, wrapper="DDP"),
    "FSDP2": Case(as_a_site, AUTO | {"schedule": "tree-packing"}, wrapper="FSDP2"),
}


def assert_same_updates(on_gpus, on_cpus, case):
    """Real kernels round differently, which a quantizer or bfloat16 can magnify."""
    tolerance = 0.05 if case.dtype == HALF else 0.01
    for found, expected in zip(on_gpus, on_cpus, strict=True):
        assert np.linalg.norm(found - expected) < tolerance * np.linalg.norm(expected)


def updates_on_ranks(cases, device, backend, gpus=0, size=RANKS):
    calls = {name: (fronts.on_fixed_ranks, case, device, backend) for name, case in cases.items()}
    return run_all(size, calls, gpus=gpus, timeout=500)


def assert_same_on_both_devices(cases, size, **more_calls):
    """Run cases on the GPUs first, so that the first NCCL operation of the group is the mixer's."""
    devices = [(name, device) for name in cases for device in ("cuda", "cpu")]
    calls = {(name, device): (fronts.on_fixed_ranks, cases[name], device, MIXED) for name, device in devices}
    updates = run_all(size, calls | more_calls, gpus=size)
    for name, case in cases.items():
        assert_same_updates(updates[name, "cuda"], updates[name, "cpu"], case)
    return updates


@pytest.mark.gpu
@pytest.mark.dist
def test_fixed_ranks_in_a_group_with_gloo_and_nccl():
    size = 3
    cases = {"gossip": ON_RANKS["start and finish"], "auto": Case(by_calls, AUTO | {"schedule": "tree-packing"})}
    split = partial(own_loops.Training, accumulation=2, by_step=True)
    updates = assert_same_on_both_devices(cases, size, split=(own_loops.on_rank, partial(split, device="cuda")))
    for found in updates["split"]:
        np.testing.assert_allclose(found.weights, own_loops.alone(split).weights, rtol=0, atol=1e-10)


@pytest.fixture(scope="module")
def on_cpus():
    return updates_on_ranks(ON_RANKS, "cpu", "gloo")


@pytest.fixture(scope="module")
def with_nccl():
    return updates_on_ranks(ON_RANKS, "cuda", "nccl", gpus=RANKS)


@pytest.mark.gpu
@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", ON_RANKS)
def test_fixed_ranks_with_nccl(name, on_cpus, with_nccl):
    assert_same_updates(with_nccl[name], on_cpus[name], ON_RANKS[name])


@pytest.mark.gpu
@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.timeout(600)
def test_fixed_ranks_that_share_a_gpu(on_cpus):
    names = ["plain", "start and finish", "compressed", "all-reduce", "period", "auto on trees", "sparse on trees"]
    names += ["int8", "callbacks", "auto with DDP"]
    for name, updates in updates_on_ranks({name: ON_RANKS[name] for name in names}, "cuda", "auto", gpus=1).items():
        assert_same_updates(updates, on_cpus[name], ON_RANKS[name])


@pytest.mark.gpu
@pytest.mark.slow
@pytest.mark.dist
def test_a_checkpoint_from_gpus_is_resumed_on_cpus_and_back():
    assert_same_on_both_devices({name: Case(changing_devices, options) for name, options in RESUMED.items()}, RANKS)


@pytest.mark.gpu
@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.parametrize(
    ("blocked", "variables", "backend"),
    [(False, {}, "nccl"), (True, {}, "gloo"), (True, {"NCCL_SOCKET_IFNAME": "lo"}, "nccl")],
)
def test_the_default_backend_is_gloo_if_a_firewall_would_block_nccl(blocked, variables, backend):
    pairs = [(0, 2)] if blocked else []
    ranks = run_ranks(backend_with_firewall, 3, pairs, variables, gpus=3)
    assert [found[:2] for found in ranks] == [(backend, 1.0)] * 3
    assert ["NCCL needs all ranks" in found[2] for found in ranks] == [backend == "gloo", False, False]


def updates_on_sites(case, device):
    size = 4 if case.wrapper else 2
    gpus = size if case.wrapper else 1
    lighthouse = coordination().LighthouseServer("127.0.0.1:0", 2, **FOREVER)
    address = f"127.0.0.1:{host_and_port(lighthouse.address())[1]}"
    try:
        return run_ranks(fronts.on_sites, size, case, device, address, gpus=gpus if device == "cuda" else 0)
    finally:
        lighthouse.shutdown()


@pytest.mark.gpu
@pytest.mark.dist
@pytest.mark.skipif(not find_spec("torchft"), reason="needs the extra elastic")
@pytest.mark.parametrize("name", fast_only(ON_SITES, "auto"))
def test_sites(name):
    case = ON_SITES[name]
    assert_same_updates(updates_on_sites(case, "cuda"), updates_on_sites(case, "cpu"), case)


@pytest.mark.gpu
@pytest.mark.parametrize("moved", fast_only([0, 1], 1))
def test_a_model_on_two_devices_takes_its_outer_step(moved):
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    model[moved].cuda()
    expected = [parameter.detach() + 0.5 for parameter in model.parameters()]
    with ElasticMixer(model, "tree-packing", state=[], every=1, outer=OuterStep("average", lr=0.5)) as mixer:
        for parameter in model.parameters():
            parameter.grad = torch.full_like(parameter, -1.0)
        torch.optim.SGD(model.parameters(), lr=1.0).step()
        mixer.mix()
    torch.testing.assert_close(list(model.parameters()), expected)


@pytest.mark.gpu
@pytest.mark.slow
@needs_two_devices
def test_a_split_batch_waits_for_the_device_of_the_model():
    model = nn.Linear(4, 4).to("cuda:1")
    with (
        mock.patch.object(type(torch.cuda.current_stream()), "synchronize", autospec=True) as synchronize,
        ElasticMixer(model, "tree-packing", state=[], every=2, split_batch=True) as mixer,
    ):
        for _ in mixer.loader(DataLoader(range(8), batch_size=4), steps=2):
            mixer.mix()
    assert [call.args[0].device for call in synchronize.call_args_list] == [torch.device("cuda:1")] * 2


def test_master_weights_write_each_dtype_in_a_call_of_its_own():
    """Before PyTorch 2.11, CUDA writes all targets of ``_foreach_copy_`` in the dtype of the first."""
    model = nn.Sequential(nn.Linear(8, 8).bfloat16(), nn.LayerNorm(8))
    masters = [parameter.detach().float().clone() for parameter in model.parameters()]
    with (
        mock.patch.object(torch, "_foreach_copy_", wraps=torch._foreach_copy_) as copy,
        ElasticMixer(model, "tree-packing", state=[], every=1, master_weights=masters) as mixer,
    ):
        mixer.mix()
    written = {frozenset(target.dtype for target in call.args[0]) for call in copy.call_args_list}
    assert written == {frozenset([HALF]), frozenset([SINGLE])}
