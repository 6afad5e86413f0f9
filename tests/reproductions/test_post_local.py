"""Post-local SGD on virtual nodes, and as the benchmark times it, against PyTorch's `PostLocalSGDOptimizer`."""

import pytest
import torch
import torch.distributed as dist
from steps_to_loss import post_local_algorithm
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import PostLocalSGDState, post_localSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector
from torch.utils.data import TensorDataset

from topokit_trainer import Data, TrainConfig, train

from support.gossip.ways import Way, set_up
from support.processes.ranks import run_ranks

pytestmark = pytest.mark.integration

STEPS = 75
SAMPLES = TensorDataset(torch.tensor([[1.0, 2.0], [1.5, 0.5]]), torch.tensor([0, 1]))  # one for each node


def new_model():
    torch.manual_seed(0)
    return nn.Linear(2, 2)


def adam(model):
    return torch.optim.Adam(model.parameters(), lr=0.02)


def mean_weights_after_training(way, optimizer):
    inputs, targets = SAMPLES[[dist.get_rank()]]
    for _ in range(STEPS):
        optimizer.zero_grad()
        cross_entropy(way.module(inputs), targets).backward()
        optimizer.step()
        way.after()
    weights = parameters_to_vector(way.module.parameters()).detach()
    dist.all_reduce(weights)
    return (weights / 2).tolist()


def with_pytorch_and_as_timed(name, period, start):
    from torch.distributed.optim import PostLocalSGDOptimizer

    dist.init_process_group("gloo")
    model = DistributedDataParallel(new_model())
    alone, _ = dist.new_subgroups(1)
    model.register_comm_hook(PostLocalSGDState(None, alone, start), post_localSGD_hook)
    optimizer = PostLocalSGDOptimizer(adam(model), PeriodicModelAverager(period, start))
    timed = set_up(name, new_model())
    return mean_weights_after_training(Way(model), optimizer), mean_weights_after_training(timed, adam(timed.module))


@pytest.mark.parametrize(("name", "period", "start"), [("post-local-4", 4, 0), ("post-local-8-late", 8, 60)])
def test_the_counted_and_the_timed_method_are_pytorchs(name, period, start):
    expected, timed = run_ranks(with_pytorch_and_as_timed, 2, name, period, start)[0]
    config = TrainConfig(algorithm=post_local_algorithm(name), steps=STEPS, batch_size=1, partition="sorted")
    counted = train("complete", config, nodes=2, data=Data(SAMPLES, SAMPLES), model=new_model, optimizer=adam).model
    assert timed == pytest.approx(expected, abs=1e-5)
    assert parameters_to_vector(counted.parameters()).tolist() == pytest.approx(expected, abs=1e-5)
