"""The emulated CUDA device and its NCCL catch what they claim to catch, and count correctly."""

import copy
import io

import pytest
import torch
from torch import nn

from support.devices import planted_faults
from support.devices.emulated_cuda import counted
from support.devices.gpus import needs_emulator
from support.processes.ranks import run_ranks

pytestmark = [pytest.mark.integration, pytest.mark.gpu, needs_emulator]


def fused_step_with_a_counter_on_the_host():
    x = nn.Parameter(torch.ones(2, device="cuda"))
    x.grad = torch.ones_like(x)
    optimizer = torch.optim.AdamW([x], fused=True)
    optimizer.state[x] = {"step": torch.tensor(1.0), "exp_avg": x.grad.clone(), "exp_avg_sq": x.grad.clone()}
    optimizer.step()


def test_the_device_keeps_the_rules_of_cuda():
    x = torch.arange(6.0, device="cuda")
    host = torch.ones(6)
    mixed_devices = [
        lambda: x + host,
        lambda: x + x.to("cuda:1"),
        lambda: torch.tensor(1.0).add_(x[0]),
        lambda: host[x.long()],
        lambda: x.index_select(0, torch.tensor([1])),
        lambda: torch.cat([x, host]),
        lambda: torch._foreach_add_([x], [host]),
        fused_step_with_a_counter_on_the_host,
    ]
    for fault in mixed_devices:
        with pytest.raises(RuntimeError, match="on the same device"):
            fault()
    with pytest.raises(TypeError, match="to numpy"):
        x.numpy()
    with pytest.raises(RuntimeError, match="invalid device ordinal"):
        x.to("cuda:2")
    with pytest.raises(RuntimeError, match="device type for generator"):
        torch.rand(1, device="cuda", generator=torch.Generator())
    assert (x[torch.tensor([1, 2])] * torch.tensor(2.0)).tolist() == [2, 4]

    late = x.to("cpu", non_blocking=True)
    event = torch.cuda.Event()
    event.record()
    assert not event.query()
    assert late.isnan().all()
    assert event.query()
    assert late.tolist() == [0, 1, 2, 3, 4, 5]
    assert torch.equal(x.to("cpu", non_blocking=True).to("cuda", non_blocking=True), x)

    on_host = torch.get_rng_state()
    on_device = torch.cuda.get_rng_state()
    dropped = nn.functional.dropout(x.repeat(20))
    assert torch.equal(torch.get_rng_state(), on_host)
    assert not torch.equal(nn.functional.dropout(x.repeat(20)), dropped)
    torch.cuda.set_rng_state(on_device)
    assert torch.equal(nn.functional.dropout(x.repeat(20)), dropped)


def test_launches_synchronizations_and_memory_are_counted():
    x = torch.ones(100, 4, device="cuda")
    with counted() as counts:
        x.view(-1)[:3].add_(1)
        torch.empty_like(x)
        torch._foreach_mul_(list(x), 2.0)
        torch._foreach_neg_(list(x.T))  # not dense, so CUDA takes them one by one
        x.to("cpu", non_blocking=True)
    assert counts.launches == {"add_": 1, "_foreach_mul_": 2, "neg_": 4, "copy_": 1}
    assert not counts.synchronizations
    with counted() as counts:
        y = x + x  # two reads and a write
        y.mul_(x[:1].expand_as(x))
        y.copy_(x)
    assert counts.passes(x.nbytes) == pytest.approx(1.5 + 1.005 + 1)
    repeats = torch.ones(3, dtype=torch.int64, device="cuda")
    for size, waits in ((3, 0), (None, 1)):
        with counted() as counts:
            torch.repeat_interleave(repeats, output_size=size)
        assert counts.synchronizations.total() == waits
    with counted() as counts:
        x[0, 0].item()
        x[x > 0]
        x.cpu().cuda()
        torch.cuda.current_stream().synchronize()
    causes = ["_local_scalar_dense", "index", "copy to the host", "copy to the device", "synchronize"]
    assert counts.synchronizations == dict.fromkeys(causes, 1)

    before = torch.cuda.memory_allocated()
    torch.cuda.reset_peak_memory_stats()
    doubled = torch.cat([x, x], out=torch.empty(0, device="cuda"))
    del doubled
    assert (torch.cuda.memory_allocated(), torch.cuda.max_memory_allocated()) == (before, before + 2 * x.nbytes)


@pytest.mark.slow
def test_a_model_trains_as_on_the_cpu_and_is_saved():
    model = nn.Sequential(nn.Conv2d(1, 2, 3), nn.BatchNorm2d(2), nn.Flatten(), nn.Linear(8, 2))
    moved = copy.deepcopy(copy.deepcopy(model).cuda())
    inputs = torch.randn(3, 1, 4, 4)
    for one, x in ((model, inputs), (moved, inputs.cuda())):
        one(x).square().mean().backward()
        torch.optim.SGD(one.parameters(), lr=0.1).step()
    file = io.BytesIO()
    torch.save(moved.state_dict(), file)
    file.seek(0)
    loaded = torch.load(file)
    assert all(value.is_cuda for value in loaded.values())
    torch.testing.assert_close(loaded, model.state_dict(), check_device=False)
    with torch.autocast("cuda"):
        assert moved(inputs.cuda()).dtype == torch.float16


NCCL_FAULTS = {
    planted_faults.sends_before_receives: "NCCL cannot complete irecv(4 x torch.float32",
    planted_faults.groups_in_different_orders: "NCCL cannot complete all_reduce",
    planted_faults.messages_of_different_dtypes: "NCCL cannot complete i",
    planted_faults.different_collectives: "another rank has called a different collective",
    planted_faults.changed_while_sent: "a tensor was changed while NCCL was sending it",
    planted_faults.first_operation_is_a_batch: "the first NCCL operation of a group is a batch",
    planted_faults.unbatched: "an unbatched message",
    planted_faults.from_a_second_thread: "a second thread",
    planted_faults.on_the_cpu: "No backend type associated with device type cpu",
    planted_faults.on_another_device: "not the current device",
    planted_faults.not_contiguous: "needs contiguous tensors",
    planted_faults.in_int16: "does not support torch.int16",
    planted_faults.cuda_tensors_over_gloo: "gloo cannot send or receive CUDA tensors",
}


@pytest.mark.slow
@pytest.mark.dist
def test_nccl_catches_planted_faults():
    ranks = run_ranks(planted_faults.errors_of, 2, list(NCCL_FAULTS), gpus=2)
    for (fault, message), *errors in zip(NCCL_FAULTS.items(), *ranks, strict=True):
        assert any(message in error for error in errors), (fault.__name__, errors)


@pytest.mark.slow
@pytest.mark.dist
def test_nccl_delivers_results_only_after_a_wait():
    for rank, found in enumerate(run_ranks(planted_faults.without_a_fault, 2, gpus=2)):
        assert found == {
            "hidden before the wait": True,
            "received": [2 - rank] * 2,
            "gathered": [1, 1, 2, 2],
            "scattered": [1 + rank] * 2,
            "summed by gloo": [3, 3],
            "broadcast": [2, 2],
        }
