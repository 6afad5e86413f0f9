"""PyTorch's private names mean what topokit assumes, and a missing one does not go unnoticed."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.nn.parallel import DistributedDataParallel
from torch.optim import lr_scheduler

from topokit_trainer.common import torch_private
from topokit_trainer.mixer.model_tensors import calls_step_hooks, unwrapped

from support.processes.ranks import run_ranks
from support.processes.timeouts import changed_timeout


@pytest.fixture
def optimizer():
    return torch.optim.SGD(nn.Linear(1, 1).parameters(), lr=0.1)


@pytest.mark.dist
@pytest.mark.skipif(not hasattr(dist.ProcessGroup, "set_timeout"), reason="this PyTorch cannot change a time-out")
def test_a_changed_timeout_ends_a_collective():
    (seconds, error), _ = run_ranks(changed_timeout, 2)
    assert seconds == 0.05
    assert "50ms" in error


def test_renamed_ddp_ignore_attributes_give_a_warning(monkeypatch):
    torch_private._warn_if_ddp_ignore_api_changed.cache_clear()
    assert torch_private.names_ignored_by_ddp(nn.Module()) == []
    torch_private._warn_if_ddp_ignore_api_changed.cache_clear()
    monkeypatch.setattr(DistributedDataParallel, "_set_params_and_buffers_to_ignore_for_model", lambda *_: None)
    with pytest.warns(RuntimeWarning, match="tensors that DDP ignores"):
        torch_private.names_ignored_by_ddp(nn.Module())


def test_a_scheduler_of_pytorch_must_have_its_settings(optimizer):
    parts = [lr_scheduler.ConstantLR(optimizer), lr_scheduler.OneCycleLR(optimizer, 0.1, 9, anneal_strategy="linear")]
    sequence = lr_scheduler.SequentialLR(optimizer, parts, [3])
    settings = torch_private.private_scheduler_settings
    assert settings(sequence) == {"schedulers": parts, "milestones": [3]}
    assert settings(lr_scheduler.ChainedScheduler(parts)) == {"schedulers": parts}
    assert settings(parts[1])["anneal_strategy"] == "linear"
    del sequence._milestones
    with pytest.raises(AttributeError, match="_milestones"):
        settings(sequence)


def test_mark_as_stepped_suppresses_the_scheduler_warning(optimizer, recwarn):
    scheduler = lr_scheduler.ConstantLR(optimizer)
    torch_private.mark_as_stepped(optimizer)
    scheduler.step()
    assert not [each for each in recwarn if each.category is UserWarning]


def test_only_an_initialized_optimizer_calls_step_hooks(optimizer):
    assert calls_step_hooks(optimizer)
    assert not calls_step_hooks(object.__new__(torch.optim.SGD))


def test_wrapper_prefixes_are_removed_from_parameter_names():
    model = torch.compile(checkpoint_wrapper(nn.Linear(1, 1)), backend="eager")
    assert [unwrapped(name) for name, _ in model.named_parameters()] == ["weight", "bias"]
