"""Fixed ranks exchange exact gradients during the backward pass, and still get the result of one machine."""

from functools import partial

import numpy as np
import pytest

from support.gossip.workers import run_all
from support.mixer import overlap, own_loops
from support.mixer.own_loops import Training, alone

pytestmark = [pytest.mark.integration, pytest.mark.dist, pytest.mark.timeout(300)]

STEPS = 8
WAITING = {
    "a plain loop": overlap.Waiting,
    "a rank without samples": partial(overlap.Waiting, by_step=True, costs=(1e-5, 1e-5, 1e-2)),
}
SENT_ONCE = {
    "accumulation": partial(Training, accumulation=3, by_step=True),
    "tied": overlap.Tied,
    "checkpointed": own_loops.Checkpointed,
    "compiled": overlap.Compiled,
}
CHANGED = {
    "through .data": overlap.Reversed,
    "a second loss on one rank": partial(overlap.SecondLoss, costs=(1e-5,) * 3),
    "tied and checkpointed": overlap.TiedAndCheckpointed,
}


def like_one_machine(cases, size=3, **options):
    """Return the results of each case, after comparing them with plain PyTorch."""
    jobs = {name: (overlap.on_rank, partial(case, steps=STEPS)) for name, case in cases.items()}
    results = run_all(size, jobs, timeout=200, **options)
    for name, ranks in results.items():
        expected = alone(partial(cases[name], steps=STEPS, device="cpu"))
        for found in ranks:
            np.testing.assert_allclose(found.weights, expected.weights, rtol=0, atol=1e-10, err_msg=name)
            assert set(found.ways) == {"exact"}
    return results


def test_the_mean_of_the_last_layer_arrives_before_the_backward_pass_reaches_the_first():
    waits = [[found.observed for found in ranks] for ranks in like_one_machine(WAITING).values()]
    assert waits == [[STEPS - 1] * 3, [STEPS - 1, STEPS - 1, 0]]


def test_all_ranks_send_the_same_buckets_after_an_overflow_and_with_an_empty_parameter():
    like_one_machine({"overflow": overlap.OverflowWithOneScaler, "empty": overlap.WithEmptyParameter}, 2)


@pytest.mark.slow
def test_an_exchange_is_repeated_once_if_a_gradient_changes_after_it_was_sent_and_otherwise_never():
    for name, ranks in like_one_machine(SENT_ONCE | CHANGED).items():
        exchanges = STEPS + (name in CHANGED)
        assert [found.averaged_buckets for found in ranks] == [5 * exchanges] * 3, name  # four parameters and a header


@pytest.mark.gpu
@pytest.mark.slow
def test_all_ranks_launch_their_operations_in_one_order_on_nccl():
    cases = {
        "a collective after the backward pass": overlap.Logging,
        "a rank without samples": partial(Training, by_step=True, costs=(1e-5, 1e-2)),
        "two backward passes": own_loops.Adversarial,
        "a changed gradient": overlap.Reversed,
    }
    like_one_machine({name: partial(case, device="cuda") for name, case in cases.items()}, 2, gpus=2)
