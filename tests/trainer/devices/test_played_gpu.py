"""Every front on a played GPU, which checks devices with real values, against the same run on the CPU."""

from importlib.util import find_spec
from unittest import mock

import numpy as np
import pytest
import torch
from torch import nn

from topokit_trainer.common.compression import bits, make_compressor
from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.elastic.quorum.lighthouse import coordination, host_and_port
from topokit_trainer.gossip import OuterStep

from support.cases.grids import fast_only
from support.devices.played_gpu import on_gpu, played_gpu, to_gpu
from support.devices.played_gpu_workers import as_a_site, as_callbacks, by_calls, by_hooks, compare, trained
from support.elastic.sites import FOREVER
from support.gossip.workers import run_all
from support.mixer.trees import random_trees
from support.processes.ranks import run_ranks

STREAMED = {"offload": True, "fragments": 2, "overlap": 1}
HALF, SINGLE = torch.bfloat16, torch.float32
ON_RANKS = {
    "plain": (by_hooks, {}, SINGLE),
    "start and finish": (by_hooks, {"overlap": True}, HALF),
    "compressed": (by_calls, {"compressor": "top-k:0.1+sign", "consensus_step": 0.3}, SINGLE),
    "mixed momentum": (by_calls, {"outer": OuterStep(mix_momentum=True, **STREAMED), "every": 4}, HALF),
    "gasloc": (by_calls, {"outer": OuterStep("gasloc", **STREAMED), "every": 4, "compressor": "bf16"}, SINGLE),
    "all-reduce": (by_calls, {"outer": OuterStep("isoloco", offload=True), "every": 2, "broadcast": False}, SINGLE),
    "period": (by_calls, {"outer": OuterStep("gossip-isoloco", **STREAMED), "every": 4, "compressor": "int:8"}, SINGLE),
    "trees": (by_calls, {"schedule": random_trees(2, 3, 0), "every": 2, "compressor": "int:4"}, HALF),
    "sparse": (by_calls, {"outer": OuterStep("sparseloco", **STREAMED), "every": 4}, SINGLE),
    "callbacks": (as_callbacks, {"outer": OuterStep("diloco", **STREAMED), "every": 4, "compressor": "int:8"}, SINGLE),
}
ON_SITES = {
    "gossip": ({"outer": OuterStep(mix_momentum=True, **STREAMED), "every": 4}, HALF),
    "exact": ({"outer": OuterStep("isoloco", offload=True), "every": 2, "compressor": "int:8"}, SINGLE),
}
# A GPU makes matrices isotropic by another method, to within 2 %; and bfloat16 is summed in another order.
TOLERANCE = 0.02


def assert_equal_runs(ranks):
    for on_cpu, *on_gpus in ranks:
        assert np.isfinite(on_cpu).all()
        for played in on_gpus:
            assert np.linalg.norm(played - on_cpu) < TOLERANCE * np.linalg.norm(on_cpu)


@pytest.mark.dist
@pytest.mark.parametrize("name", fast_only(ON_RANKS, "start and finish", "trees", "callbacks"))
def test_mixers_and_callbacks_with_gloo_and_nccl(name):
    assert_equal_runs(run_ranks(compare, 2, *ON_RANKS[name]))


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.skipif(not find_spec("torchft"), reason="needs the extra elastic")
def test_elastic_sites():
    servers = [coordination().LighthouseServer("127.0.0.1:0", 2, **FOREVER) for _ in range(2 * len(ON_SITES))]
    addresses = iter(f"127.0.0.1:{host_and_port(server.address())[1]}" for server in servers)
    calls = {
        name: (compare, as_a_site, options | {"lighthouses": [next(addresses), next(addresses)]}, dtype, ["gloo"])
        for name, (options, dtype) in ON_SITES.items()
    }
    try:
        for sites in run_all(2, calls).values():
            assert_equal_runs(sites)
    finally:
        for server in servers:
            server.shutdown()


@pytest.mark.slow
@pytest.mark.dist
def test_virtual_nodes():
    calls = {
        "dsgd": (trained, "ring"),
        "trees": (diloco_on, "tree-packing"),
    }
    for ((on_cpu, played),) in run_all(1, calls).values():
        assert played == pytest.approx(on_cpu, rel=1e-3)


def diloco_on(topology):
    return trained(topology, algorithm="diloco", local_steps=2, outer_compressor="int:8")


@pytest.mark.parametrize("moved", [0, 1])
def test_a_model_on_two_devices_takes_its_outer_step(moved):
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    expected = [parameter.detach() + 0.5 for parameter in model.parameters()]
    with played_gpu():
        to_gpu(model[moved])
        outer = OuterStep("average", lr=0.5)
        with ElasticMixer(model, "tree-packing", state=[], every=1, outer=outer) as mixer:
            for parameter in model.parameters():
                parameter.grad = torch.full_like(parameter, -1.0)
            torch.optim.SGD(model.parameters(), lr=1.0, foreach=False).step()
            mixer.mix()
        assert [on_gpu(layer.weight) for layer in model] == [moved == 0, moved == 1]
    torch.testing.assert_close(list(model.parameters()), expected)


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


def pack_signs():
    with mock.patch.object(bits, "on_cpu", return_value=True):
        make_compressor("sign")((64,), torch.float32).encode(torch.ones(1, 64, device="cuda"), [0])


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        (pack_signs, "to numpy"),
        (lambda: torch.ones(3, device="cuda").to("cpu", non_blocking=True).sum(), "may still write"),
        (lambda: torch.ones(3, device="cuda") + torch.arange(3), "on the same device"),
    ],
)
def test_the_played_gpu_catches_planted_faults(fault, message):
    with played_gpu(), pytest.raises((RuntimeError, TypeError), match=message):
        fault()
