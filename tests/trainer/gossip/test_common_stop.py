"""An error that only one rank can see stops all ranks, and leaves none waiting for a message."""

import copy
from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist
from torch import nn

from topokit_trainer.gossip import GossipMixer

from support.gossip.workers import rank, run_all
from support.processes.ranks import error_of

pytestmark = [pytest.mark.dist, pytest.mark.integration]

# name: the steps of each rank, the step after which rank 1 fails, and the mixer's options
FAILURES = {
    "every step": ([30] * 3, 3, {}),
    "between rounds": ([30] * 3, 3, {"every": 10}),
    "outer": ([30] * 3, 3, {"every": 4, "outer": "auto"}),
    "in the last step": ([5] * 3, 5, {}),
    "beside an idle rank": ([1, 30, 30], 5, {}),
    "in its own last step": ([30, 2, 30], 2, {"every": 4}),
}


def fail_on_one_rank(steps, failing_step, options):
    mixer = GossipMixer(nn.Linear(2, 2), "ring", **options)

    def train():
        with mixer.join() if len(set(steps)) > 1 else nullcontext():
            for step in range(1, steps[rank()] + 1):
                mixer.mix()
                if (rank(), step) == (1, failing_step):
                    mixer._group.fail("rank 1 has seen a mistake")
        mixer.average_state_dict()

    error = error_of(train)
    dist.barrier()  # a rank that has stopped stays alive, so its exit cannot be what stops the others
    return error


def resume_from_first_rank(then):
    """Load the state of rank 0, as with DDP. Give the error of the next call."""
    mixer = GossipMixer(nn.Linear(2, 2), "ring", every=10)
    mixer.mix()
    own = copy.deepcopy(mixer.state_dict())
    first = [own]
    dist.broadcast_object_list(first)
    mixer.load_state_dict(first[0])
    if then == "own state":
        mixer.load_state_dict(own)
    return error_of(mixer.average_state_dict if then == "average" else mixer.mix)


def train_master_copy():
    """Train a float32 copy that the mixer was not given."""
    torch.manual_seed(rank())
    model = nn.Linear(32, 1, bias=False).bfloat16()
    mixer = GossipMixer(model, "ring", every=5)
    master = model.weight.detach().float().requires_grad_()
    optimizer = torch.optim.SGD([master], lr=0.02)

    def train():
        for _ in range(50):
            master.grad = torch.randn(1, 32)
            optimizer.step()
            model.weight.data.copy_(master.detach())
            mixer.mix()

    return error_of(train)


@pytest.fixture(scope="module")
def found():
    calls = {name: (fail_on_one_rank, *case) for name, case in FAILURES.items()}
    calls |= {then: (resume_from_first_rank, then) for then in ("step", "average", "own state")}
    return run_all(3, calls | {"master": (train_master_copy,)}, timeout=200)


@pytest.mark.parametrize("name", FAILURES)
def test_all_ranks_raise_the_error_of_one(found, name):
    assert found[name] == ("rank 1 has seen a mistake",) * 3


@pytest.mark.parametrize("then", ["step", "average"])
def test_the_state_of_another_rank_is_refused_by_all(found, then):
    assert all("rank 1 has loaded the mixer's state of rank 0" in error for error in found[then])


def test_a_rank_may_still_load_its_own_state_afterwards(found):
    assert found["own state"] == ("",) * 3


def test_master_weights_that_undo_the_rounds_stop_all_ranks(found):
    assert all("master_weights=" in error for error in found["master"])
