"""Ranks whose parameters are not finite."""

from contextlib import nullcontext
from math import inf, nan

import numpy as np
import pytest
import torch

from topokit import design
from topokit_trainer.common.mixing.finite import NonFiniteGuard, mark_nonfinite_rows_
from topokit_trainer.common.mixing.operators import MixingOperator
from topokit_trainer.common.mixing.rounds import RoundPlan, Route
from topokit_trainer.gossip import OuterStep

from support.gossip.uneven_loops import loop
from support.gossip.workers import COLUMNS, bad_batch, run_all

pytestmark = pytest.mark.integration

OUTER = {"every": 2, "outer": "gossip-diloco"}
CASES = {  # and the round before which rank 1 is not finite
    "mix": ("mix", nan, {}, 3),
    "start": ("start", -inf, {}, 4),
    "compressed": ("mix", nan, {"compressor": "top-k:0.5", "consensus_step": 0.5}, 3),
    "outer": ("mix", nan, OUTER, 2),
    "all-reduce": ("mix", nan, OUTER | {"outer": "diloco"}, 2),
    "overlap": ("mix", nan, {"every": 4, "outer": OuterStep(fragments=2, overlap=1)}, 1),
    "half": ("mix", inf, OUTER | {"compressor": "bf16"}, 2),
}


@pytest.fixture(scope="module")
def trained():
    """What four ranks, started once, come to in each case."""
    return run_all(4, {name: (loop, [8] * 4, how, False, more, bad) for name, (how, bad, more, _) in CASES.items()})


@pytest.mark.dist
@pytest.mark.parametrize("name", CASES)
def test_one_nonfinite_step_is_skipped_with_one_warning(trained, name):
    for rank, found in enumerate(trained[name]):
        assert found["finite"]
        assert found["replaced"] == len(found["told"]) == (rank == 1)
    told = f"the parameters of rank 1 are not finite in round {CASES[name][-1]} of gossip"
    assert told in trained[name][1]["told"][0]


@pytest.mark.dist
def test_peers_keep_their_own_values_and_the_rank_takes_theirs(trained):
    x = np.arange(4.0)
    for step in range(8):
        x += np.arange(4)
        W = design("one-peer-hypercube", 4).round(step).to_dense()
        if step == 2:  # rank 1 is not finite: its weight in other rows is theirs, and its own row has only others
            W += np.diag(W[:, 1])
            W[:, 1] = 0
            W[1] /= W[1].sum()
        x = W @ x
        found = np.stack([rank["weights"][step] for rank in trained["mix"]])
        np.testing.assert_allclose(found, np.tile(x[:, None], COLUMNS), rtol=1e-12)


def test_nonfinite_parameters_are_replaced_by_the_mean_of_finite_messages():
    plan = RoundPlan(MixingOperator(1, [0, 3], [1, 2, 3], [0.25, 0.25, 0.125]), Route({}, {}), 0)
    received = torch.tensor([[8.0, 2.0], [nan, 5.0], [2.0, 8.0]])
    for own, expected in [([4.0, 4.0], [4.75, 4.0]), ([1.0, inf], [6.0, 4.0])]:
        x, finite = torch.tensor([own]), NonFiniteGuard(0)
        with pytest.warns(RuntimeWarning, match="rank 0 .* round 5") if inf in own else nullcontext():
            finite.begin(mark_nonfinite_rows_([x], [], known=False), 5)
        finite.mix_(plan, x, received, x)
        assert x.tolist() == [expected]
        assert finite.replaced == (inf in own)


@pytest.mark.dist
def test_the_mixer_context_recovers_from_a_nonfinite_batch():
    """With a GradScaler the step is left out on one rank; without, the optimizer begins anew there."""
    for (_, scaled), ranks in run_all(
        3, {(overlap, scaled): (bad_batch, overlap, scaled) for overlap in (False, True) for scaled in (False, True)}
    ).items():
        for rank, (told, rounds, finite) in enumerate(ranks):
            assert len(told) == (rank == 1 and not scaled), told
            assert (rounds, finite) == (7, True)


def test_a_rank_that_stays_nonfinite_gets_a_second_warning(recwarn):
    finite = NonFiniteGuard(3)
    for number in range(1, 15):
        finite.record_check(torch.tensor([[False]]), number)
    first, second = (str(one.message) for one in recwarn if one.category is RuntimeWarning)
    assert "rank 3 are not finite in round 1 of gossip; peers ignore them" in first
    assert "in round 10 of gossip, for the 10th time in a row, so" in second
    assert "this rank's steps are being lost" in second
