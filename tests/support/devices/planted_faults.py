"""Programs of two ranks that break a rule of NCCL. Each gets a new group, and a tensor of ones on the rank's device."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta

import torch
import torch.distributed as dist


def post(group, *messages):
    """Post pairs of isend or irecv and a tensor to the other rank, as one batch."""
    work, *_ = dist.batch_isend_irecv([dist.P2POp(act, x, 1 - dist.get_rank(), group) for act, x in messages])
    return work


def started(group):
    dist.barrier(group)
    return group


def impatient(group):
    """Let a group time out soon, for faults that hang."""
    started(group).set_timeout(timedelta(seconds=0.2))
    return group


def sends_before_receives(group, x):
    post(impatient(group), (dist.isend, x))
    post(group, (dist.irecv, x.clone())).wait()


def groups_in_different_orders(group, x):
    groups = [impatient(group), impatient(dist.new_group())]
    if dist.get_rank() == 1:
        groups.reverse()
    works = [dist.all_reduce(x.clone(), group=one, async_op=True) for one in groups]
    for work in works:
        work.wait()


def messages_of_different_dtypes(group, x):
    post(impatient(group), (dist.irecv, x.int()) if dist.get_rank() else (dist.isend, x)).wait()


def different_collectives(group, x):
    dist.all_reduce(x[dist.get_rank() :], group=group)


def changed_while_sent(group, x):
    work = post(started(group), (dist.isend, x), (dist.irecv, x.clone()))
    x.add_(1)
    work.wait()


def first_operation_is_a_batch(group, x):
    post(group, (dist.isend, x))


def unbatched(group, x):
    dist.send(x, 1 - dist.get_rank(), started(group))


def from_a_second_thread(group, x):
    with ThreadPoolExecutor() as pool:
        pool.submit(post, started(group), (dist.isend, x)).result()


def on_the_cpu(group, x):
    dist.all_reduce(x.cpu(), group=group)


def on_another_device(group, x):
    dist.all_reduce(x.to(1 - dist.get_rank()), group=group)


def not_contiguous(group, x):
    dist.all_reduce(x[::2], group=group)


def in_int16(group, x):
    dist.all_reduce(x.short(), group=group)


def cuda_tensors_over_gloo(_, x):
    post(dist.new_group(backend="gloo"), (dist.isend, x))


def errors_of(faults):
    """Return the error of each fault on this rank."""
    dist.init_process_group("nccl")
    torch.cuda.set_device(dist.get_rank())
    errors = []
    for fault in faults:
        try:
            fault(dist.new_group(), torch.ones(4, device="cuda"))
        except (RuntimeError, TypeError, ValueError) as error:
            errors.append(str(error))
        else:
            errors.append("")
        with suppress(RuntimeError):  # what the fault has left in the queue
            torch.cuda.synchronize()
    return errors


def without_a_fault():
    """Return what the rank sees of messages before and after it waits, and the results of collectives."""
    dist.init_process_group("cpu:gloo,cuda:nccl")
    rank = dist.get_rank()
    torch.cuda.set_device(rank)
    x = torch.full((2,), rank + 1.0, device="cuda")
    inbox = torch.zeros_like(x)
    work = post(started(None), (dist.isend, x), (dist.irecv, inbox))
    found = {"hidden before the wait": bool(inbox.isnan().all())}
    work.wait()
    found["received"] = inbox.tolist()
    gathered = x.new_empty(4)
    dist.all_gather_single(gathered, x)
    found["gathered"] = gathered.tolist()
    dist.reduce_scatter_single(inbox, gathered, dist.ReduceOp.AVG)
    found["scattered"] = inbox.tolist()
    on_host = x.cpu()
    dist.all_reduce(on_host)
    found["summed by gloo"] = on_host.tolist()
    dist.broadcast(x, 1)
    found["broadcast"] = x.tolist()
    return found
