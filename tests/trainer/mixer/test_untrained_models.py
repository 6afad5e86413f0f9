"""A model that trains correctly with DistributedDataParallel does so under every front, whatever state it has."""

from functools import cache
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from topokit_trainer.elastic.quorum.lighthouse import coordination, host_and_port

from support.elastic.sites import FOREVER
from support.gossip.workers import run_all
from support.mixer.untrained_models import KINDS, ON_RANKS, ON_SITES, run_front
from support.processes.ranks import run_ranks

FAST = ("DDP", "GossipMixer")
LOADED = {"transformers": "transformers.trainer", "lightning": "lightning.pytorch"}
NEVER_AGREE = ("GossipMixer on a ring", "topokit train on a ring")
FRONTS = [
    pytest.param(front, marks=() if front in FAST else pytest.mark.slow)
    for front in ON_RANKS | ON_SITES
    if front != "DDP"
]

pytestmark = pytest.mark.dist


@cache
def fast_fronts():
    return run_all(2, {front: (run_front, front, None) for front in FAST})


@cache
def under(front):
    if front in FAST:
        return fast_fronts()[front]
    libraries = [name for name in LOADED if name in front]
    for package in [*libraries, *["torchft"] * (front in ON_SITES)]:
        if find_spec(package) is None:
            pytest.skip(f"{package} is not installed")
    ranks = 4 if front in NEVER_AGREE else 2
    options = {"loaded": [LOADED[name] for name in libraries], "timeout": 200}
    with TemporaryDirectory() as folder:
        if front in ON_RANKS:
            return run_ranks(run_front, ranks, front, Path(folder), **options)
        server = coordination().LighthouseServer("127.0.0.1:0", ranks, **FOREVER)
        try:
            lighthouse = f"127.0.0.1:{host_and_port(server.address())[1]}"
            return run_ranks(run_front, ranks, front, Path(folder), lighthouse, **options)
        finally:
            server.shutdown()


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("front", FRONTS)
def test_the_saved_model_is_as_good_as_with_ddp(front, kind):
    (with_ddp, _, _), _ = under("DDP")
    losses, _, _ = under(front)[0]
    assert with_ddp[kind] < 0.1  # the losses begin above 0.5
    assert losses[kind] < 2 * with_ddp[kind]


@pytest.mark.parametrize("front", FRONTS)
def test_all_save_the_same_bits_and_only_gossip_that_never_agrees_warns(front):
    _, saved, warned = zip(*under(front), strict=True)
    assert len(set(saved)) == 1
    told = [warning for warnings in warned for warning in warnings]
    assert len(told) == (front in NEVER_AGREE), told
    assert all("parts.spectral norm.net.0.parametrizations.weight.0._u" in warning for warning in told)
