"""DistributedDataParallel inside sites, gossip between them: the numbers of whole models, with half of the bytes."""

from functools import cache

import numpy as np
import pytest

from topokit_trainer.gossip import OuterStep

from support.cases.grids import fast_only
from support.gossip.workers import Case, equal_steps, run_all, train

pytestmark = pytest.mark.integration

SHARED = {
    "mix": Case(model="DDP"),
    "start": Case(how="start", model="DDP"),
    "int8": Case(how="start", model="DDP", options={"message_dtype": "int8"}),
    "outer": Case(model="DDP", options={"every": 2, "outer": OuterStep(fragments=2)}),
    "diloco": Case(model="DDP", options={"every": 2, "outer": "diloco"}),
    "shards": Case(model="DDP", options={"every": 2, "outer": "diloco", "compressor": "int:8"}),
    "compressed": Case(model="DDP", options={"compressor": "top-k:0.2", "consensus_step": 0.5}),
}
UNSHARED = {
    "not called": Case(model="DDP, not called"),
    "same axis": Case(model="DDP along the same axis"),
}


@cache
def trained(name):
    """Return the results of four ranks that share the sending within their sites, and of four that do not."""
    case = (SHARED | UNSHARED)[name]
    return run_all(4, {shares: (train, case._replace(shares=shares)) for shares in (True, False)})


@pytest.mark.dist
@pytest.mark.parametrize("name", fast_only(SHARED | UNSHARED, "mix", "shards"))
def test_a_site_sends_its_model_once(name):
    for found, expected in zip(trained(name)[True], trained(name)[False], strict=True):
        for mine, theirs in zip(found["rounds"], expected["rounds"], strict=True):
            for tensor, value in theirs[1].items():
                np.testing.assert_array_equal(mine[1][tensor], value, err_msg=tensor)
        sent, whole = sum(found["sent"]), sum(expected["sent"])
        assert whole > 0
        assert 0.5 * whole <= sent < 0.6 * whole if name in SHARED else sent == whole


@pytest.mark.slow
@pytest.mark.dist
def test_who_could_send_less_is_told():
    assert not any(rank["told"] for name in SHARED for rank in trained(name)[True])
    said = {name: [rank["told"] for rank in trained(name)[True]] for name in UNSHARED}
    assert [len(told) for told in said["not called"]] == [1, 0, 1, 0]
    assert "call the wrapper in the forward pass" in said["not called"][0][0]
    assert [len(told) for told in said["same axis"]] == [1, 1, 0, 0]  # on the first rank of each group that gossips
    assert "so that gossip saves nothing" in said["same axis"][0][0]


@pytest.mark.dist
def test_an_equal_first_step_is_no_reason_to_warn():
    calls = {(overlap, equal): (equal_steps, overlap, equal) for overlap in (False, True) for equal in (1, 2)}
    for (overlap, equal), (first, second) in run_all(2, calls).items():
        assert ["gossip saves nothing" in warning for warning in first] == [True] * (equal - 1), overlap
        assert not second
