"""A model that trains correctly with DistributedDataParallel does so under every front, whatever state it has."""

from functools import cache
from importlib.util import find_spec
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from topokit_trainer.elastic.quorum.lighthouse import coordination, host_and_port

from support.elastic.sites import FOREVER
from support.mixer.untrained_models import KINDS, ON_RANKS, ON_SITES, run_front
from support.processes.ranks import run_ranks

FAST = ("GossipMixer", "codebook")
LOADED = {"transformers": "transformers.trainer", "lightning": "lightning.pytorch"}
NEVER_AGREE = ("GossipMixer on a ring", "topokit train on a ring")
FRONTS = [front for front in ON_RANKS | ON_SITES if front != "DDP"]
CELLS = [pytest.param(*cell, marks=() if cell == FAST else pytest.mark.slow) for cell in product(FRONTS, KINDS)]

pytestmark = [pytest.mark.integration, pytest.mark.dist]


@cache
def under(front, kinds):
    libraries = [name for name in LOADED if name in front]
    for package in [*libraries, *["torchft"] * (front in ON_SITES)]:
        if find_spec(package) is None:
            pytest.skip(f"{package} is not installed")
    ranks = 4 if front in NEVER_AGREE else 2
    options = {"loaded": [LOADED[name] for name in libraries], "timeout": 200}
    with TemporaryDirectory() as folder:
        if front in ON_RANKS:
            return run_ranks(run_front, ranks, front, kinds, Path(folder), **options)
        server = coordination().LighthouseServer("127.0.0.1:0", ranks, **FOREVER)
        try:
            lighthouse = f"127.0.0.1:{host_and_port(server.address())[1]}"
            return run_ranks(run_front, ranks, front, kinds, Path(folder), lighthouse, **options)
        finally:
            server.shutdown()


@pytest.mark.parametrize(("front", "kind"), CELLS)
def test_the_saved_model_is_as_good_as_with_ddp(front, kind):
    kinds = (kind,) if (front, kind) == FAST else tuple(KINDS)  # the slow cases of a front share one run
    with_ddp, _, _ = under("DDP", kinds)[0]
    losses, _, _ = under(front, kinds)[0]
    assert with_ddp[kind] < 0.1  # it has learnt the task
    assert losses[kind] < 2 * with_ddp[kind]


@pytest.mark.slow
@pytest.mark.parametrize("front", FRONTS)
def test_all_save_the_same_bits_and_none_warns_of_state_that_fits(front):
    _, saved, warned = zip(*under(front, tuple(KINDS)), strict=True)
    assert len(set(saved)) == 1
    told = [warning for warnings in warned for warning in warnings]
    assert told == []
