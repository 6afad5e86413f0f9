"""What ranks do in the tests of asynchronous gossip in a training loop."""

import copy
import ctypes
import logging
import os
import signal
import threading
from functools import cache
from math import inf
from pathlib import Path
from time import sleep
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

from topokit import as_schedule
from topokit_trainer.common.averaging import pairing, pairwise
from topokit_trainer.common.ranks.run_store import open_store
from topokit_trainer.common.transport.peer_link import PeerLink
from topokit_trainer.gossip import GossipMixer, asynchronous, gossip, init_process_group

from support.cases.problems import linear
from support.processes.ranks import error_of
from support.runner.async_workers import eventually

RING = "pairwise:graph=ring,rate=1"
SIZE = 6
M_MMAP_THRESHOLD = -3  # a parameter of glibc's mallopt


@cache
def ring():
    """Design the schedule once in each rank, for all its scenarios."""
    return as_schedule(RING, int(os.environ["WORLD_SIZE"]))


def values(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach().cpu().double().numpy()


def zeros(dtype=torch.float64, device="cpu"):
    model = nn.Linear(SIZE, 1, bias=False, dtype=dtype, device=device)
    nn.init.zeros_(model.weight)
    return model


def change(rank, step):
    return np.random.default_rng([rank, step]).normal(size=SIZE)


def mean_of_changes(steps):
    """The mean model after each rank has taken its number of steps, however the ranks have averaged."""
    return sum(change(rank, step) for rank, count in enumerate(steps) for step in range(count)) / len(steps)


def take(mixer, steps):
    weight = mixer.model.weight
    for step in steps:
        weight.data += torch.from_numpy(change(mixer.rank, step)).to(weight)
        mixer.mix()


def mean_model(mixer):
    with mixer.averaged():
        return values(mixer.model)


def average_at_least(mixer, averagings):
    """Take empty steps until all ranks have averaged so often."""

    def is_done():
        mixer.mix()
        return mixer.averagings >= averagings

    with mixer.join():
        eventually(is_done)


def keeping_all_steps(function, *arguments):
    """Call a scenario without discarding the steps that a rank takes alone, so that its mean is known exactly."""
    with mock.patch.object(asynchronous, "MAX_STEPS_ALONE", inf):
        return function(*arguments)


# The scenarios


# No averaging may be abandoned on a busy machine.
@mock.patch.multiple(pairwise, ANSWER_TIMEOUT_SECONDS=60.0, IDLE_TIMEOUT_SECONDS=60.0)
def on_a_simulated_clock(schedule, acid, start, events):
    """Follow a list of events, each a time, a node, and a partner or a batch. Return the rank's last model."""
    inputs, _ = next(other for _, _, other in events if not isinstance(other, int))
    model = linear().to(inputs.dtype)
    nn.utils.vector_to_parameters(torch.tensor(start[int(os.environ["RANK"])]), model.parameters())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=0.01)
    mixer = GossipMixer(model, schedule, acid=acid, broadcast=False)
    threads, state = mixer._group._gossip, mixer._group._state
    # The events replace the credits, and their times replace the intervals between averagings.
    threads.count_step = lambda: None
    threads._policy.ad_psgd = True  # accept every request
    threads.resume()
    state.interval = before = 0.0

    def let_time_pass(elapsed):
        state.step(lambda _: state._pair.mix(elapsed))

    for time, node, other in events:
        let_time_pass(time - before)
        before = time
        if isinstance(other, int):
            dist.barrier()
            if node == mixer.rank:
                with threads._send_request(other, "average") as (answer, link):
                    assert answer["accepted"]
                    threads._average_with_peer(link, other, asked=False)
            dist.barrier()
            eventually(lambda: not threads._is_busy)
        elif node == mixer.rank:
            mixer.mix()  # a simulated gradient takes no time, so it starts from the present parameters
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(other[0]), other[1]).backward()
            optimizer.step()
            mixer.mix()
    let_time_pass(np.ceil(before) - before)
    mixer.mix()
    return values(model)


def with_a_blocked_rank(acid, dtype=torch.float64, device="cpu"):
    """Rank 3 is blocked between a forward and a backward pass, until the others have finished their 30 steps."""
    mixer = GossipMixer(zeros(dtype, device), ring(), acid=acid)
    model = mixer.model
    store = dist.PrefixStore(f"{acid} {dtype}", dist.distributed_c10d._get_default_store())
    found = {}
    if mixer.rank == 3:
        take(mixer, range(2))
        before = values(model)
        loss = model(torch.ones(SIZE, dtype=dtype, device=device, requires_grad=True)).sum()
        store.set("blocked", "")
        store.wait([f"finished {rank}" for rank in range(3)])
        eventually(lambda: mixer.averagings)
        loss.backward()  # autograd would notice a write to the weights
        found["untouched"] = np.array_equal(values(model), before)
        take(mixer, range(2, 5))
    else:
        store.wait(["blocked"])
        take(mixer, range(30))
        store.set(f"finished {mixer.rank}", "")
    found["mean"] = mean_model(mixer)
    with mixer.averaged():
        found["inside"] = mixer.consensus_distance()
    found["distance"] = mixer.consensus_distance()
    found["own"] = values(model)
    average_at_least(mixer, mixer.averagings + 15)
    return found | {"later": mean_model(mixer), "later distance": mixer.consensus_distance()}


def on_gpus(dtype):
    init_process_group()
    assert dist.get_backend() == "nccl"
    return with_a_blocked_rank(True, dtype, "cuda")


def with_uneven_loops(steps):
    """Each rank evaluates and measures in the middle of its loop, if it gets there."""
    mixer = GossipMixer(zeros(), ring(), acid=True)
    means = []
    with mixer.join():
        for step in range(steps[mixer.rank]):
            take(mixer, [step])
            if step == 3:
                means.append(mean_model(mixer))
            if step == 7:
                mixer.consensus_distance(sample=4)
        if mixer.rank == 3:  # all others have finished, and must still average
            before = mixer.averagings
            eventually(lambda: mixer.mix() and mixer.averagings > before + 5)
    sent = mixer.bytes_sent - round(mixer._group.world.traffic.bytes)
    return means, mixer.average_state_dict()["weight"].numpy(), sent, mixer.averagings


def with_ranks_that_evaluate():
    """Ranks 0, 1 and 2 stay inside averaged() while rank 3 trains on, so no neighbour of rank 1 takes a step."""
    mixer = GossipMixer(zeros(), ring(), acid=True)
    store = dist.distributed_c10d._get_default_store()
    take(mixer, range(3))
    with mixer.averaged():
        if mixer.rank < 3:
            eventually(lambda: mixer.averagings > 15)
            store.set(f"evaluated {mixer.rank}", "")
        evaluated = values(mixer.model)
    if mixer.rank == 3:
        take(mixer, range(3, 6))
        eventually(lambda: mixer.mix() and store.check([f"evaluated {rank}" for rank in range(3)]))
    return evaluated, mean_model(mixer)


def with_ranks_that_evaluate_after_measuring():
    """Only rank 3 takes steps after consensus_distance()."""
    mixer = GossipMixer(zeros(), ring(), acid=True)
    store = dist.distributed_c10d._get_default_store()
    take(mixer, range(3))
    mixer.consensus_distance()
    if mixer.rank < 3:
        eventually(lambda: mixer.averagings > 15)
        store.set(f"measured {mixer.rank}", "")
    else:
        take(mixer, range(3, 6))
        eventually(lambda: mixer.mix() and store.check([f"measured {rank}" for rank in range(3)]))
    return mean_model(mixer)


def rolled_back_after_an_evaluation():
    """Rank 0 still evaluates when the others have loaded a checkpoint and trained on."""
    mixer = GossipMixer(zeros(), ring(), acid=True)
    take(mixer, range(5))
    with mixer.averaged():
        if mixer.rank == 0:
            eventually(lambda: len(mixer._group._meetings.waiting_ranks()) == 3)
    mixer.model.load_state_dict(zeros().state_dict())
    take(mixer, range(8))
    return mean_model(mixer)


def with_nan():
    """Rank 1's third gradient is NaN, in a loop that `gossip` drives."""
    model = zeros()
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    with gossip(model, optimizer, RING, acid=True) as mixer:
        for step in range(6):
            model.weight.grad = -torch.from_numpy(change(mixer.rank, step))[None]
            if (mixer.rank, step) == (1, 2):
                model.weight.grad[0, 4] = torch.nan
            optimizer.step()
    return mean_model(mixer)


def resumed(mixer_first):
    """Save after a few steps, and resume in a model with other weights. Rank 0 steps before the others have loaded."""
    mixer = GossipMixer(zeros(), ring(), acid=True)
    take(mixer, range(3 + mixer.rank))
    average_at_least(mixer, 3)
    saved = copy.deepcopy({"model": mixer.model.state_dict(), "mixer": mixer.state_dict()})
    pair = mixer._group._state.clone_both_copies()
    again = GossipMixer(nn.Linear(SIZE, 1, bias=False, dtype=torch.float64), ring(), acid=True)
    parts = [(again.model, saved["model"]), (again, saved["mixer"])]
    if again.rank:
        dist.barrier()
    for part, state in reversed(parts) if mixer_first else parts:
        part.load_state_dict(state)
    rounds = again.rounds - mixer.rounds
    if not again.rank:
        take(again, range(3, 20))
        dist.barrier()
    mean = mean_model(again)
    plain = error_of(GossipMixer(zeros(), RING).load_state_dict, saved["mixer"])
    return mean, rounds, plain, float((pair[0][0] - pair[1][0]).abs().max())


def with_weights_loaded_at_the_end():
    mixer = GossipMixer(zeros(), ring(), acid=True)
    take(mixer, range(5 + 10 * mixer.rank))
    mixer.model.load_state_dict({"weight": torch.full((1, SIZE), 7.0)})
    return mean_model(mixer)


def with_a_budget():
    """Rank 3 is blocked in its first step, if it gets one. Then all resume, with 20 more steps in the budget."""
    mixer = GossipMixer(zeros(), ring(), acid=True)
    store = dist.distributed_c10d._get_default_store()
    for _ in mixer.steps(100):
        if mixer.rank == 3:
            store.wait([f"spent {rank}" for rank in range(3)])
            eventually(lambda: len(mixer._group._meetings.waiting_ranks()) == 3)
        take(mixer, [mixer.rounds])
    store.set(f"spent {mixer.rank}", "")
    mean = mean_model(mixer)
    total = sum(mixer._group.world.gather(mixer.rounds))
    again = GossipMixer(zeros(), ring(), acid=True)
    again.load_state_dict(mixer.state_dict())
    later = list(again.steps(total + 20))
    return mixer.rounds, mean, later, list(GossipMixer(zeros(), "ring").steps(10))


def alone_after_resuming():
    """Only rank 3 has steps left. The others go straight to the end of join()."""
    mixer = GossipMixer(zeros(), ring(), acid=True)
    if mixer.rank != 3:
        mixer._group.steps = 1000
    mixer.load_state_dict(mixer.state_dict())
    with mixer.join():
        if mixer.rank == 3:
            eventually(lambda: len(mixer._group._meetings.waiting_ranks()) == 3)
            take(mixer, range(60))
            eventually(lambda: mixer.mix() and mixer.averagings > 5)
    return mixer.averagings


def wait_for_others(mixer, count):
    eventually(lambda: len(mixer._group._meetings.waiting_ranks()) >= count)


def with_late_ranks(late, meeting):
    """In each of two epochs of six steps, the `late` ranks take two steps, and the rest once all others wait."""
    mixer = GossipMixer(zeros(), ring(), acid=True)
    for first in (0, 6):
        is_late = mixer.rank in late
        take(mixer, range(first, first + (2 if is_late else 6)))
        dist.barrier()
        if is_late:
            wait_for_others(mixer, mixer.size - len(late))
            take(mixer, range(first + 2, first + 6))
        if meeting == "join":
            with mixer.join():
                pass
        else:
            getattr(mixer, meeting)()
    return mean_model(mixer)


def with_more_batches(others):
    """In each of two epochs, rank 3 takes 30 steps after the other ranks have taken theirs, and have left join()."""
    mixer = GossipMixer(zeros(), ring(), acid=True)
    for _ in range(2):
        with mixer.join():
            if mixer.rank != 3:
                take(mixer, range(others))
            dist.barrier()  # otherwise, the slowest of the three could be late too
            if mixer.rank == 3:
                wait_for_others(mixer, 3)
                take(mixer, range(30))
    return mean_model(mixer)


def late_in_every_step():
    mixer = GossipMixer(zeros(), ring(), acid=True)
    for step in range(4):
        if mixer.rank == 3:
            wait_for_others(mixer, 3)
        take(mixer, [step])
        mixer.consensus_distance()
    return mean_model(mixer)


def repeating_a_discarded_step():
    """The step of rank 3 is always the same, so it returns the weights to where they were before the round."""
    mixer = GossipMixer(zeros(torch.bfloat16), ring())
    if mixer.rank == 3:
        wait_for_others(mixer, 3)
        for _ in range(20):
            mixer.model.weight.data += 1
            mixer.mix()
    return mean_model(mixer)


def rolled_back(meets):
    mixer = GossipMixer(zeros(), ring(), acid=True)
    take(mixer, range(5))
    if meets:
        mixer.consensus_distance()
    mixer.model.load_state_dict(zeros().state_dict())
    take(mixer, range(3))
    return mean_model(mixer)


def spend_credit(mixer):
    """Stand for a gradient that is long enough for the averagings that are due."""
    with mock.patch.object(pairing, "MAX_IDLE_BACKOFFS", 6):  # stop asking soon if the neighbours have no credit
        eventually(lambda: not mixer._group._gossip._policy.wants_to_ask)


def meeting_in_every_step(way, steps):
    """Return the averagings per step and the mean model."""
    mixer = GossipMixer(zeros(), ring(), acid=True)
    for step in range(steps):
        mixer.model.weight.data += torch.from_numpy(change(mixer.rank, step))
        mixer.mix(measure=way == "mix")
        if way == "calls":
            mixer.consensus_distance(sample=4)
            mean_model(mixer)
        if step:
            spend_credit(mixer)
    return mixer.averagings / steps, mean_model(mixer)


def waiting_while_others_measure():
    """Rank 3 has no steps. Return whether a rank is paused each time that it begins to wait for the others."""
    mixer = GossipMixer(zeros(), ring())
    group = mixer._group
    wait_for_all = group._meetings.wait_for_all
    found = []

    def look_and_wait(recent_steps):
        found.append(group._gossip.is_paused)
        return wait_for_all(recent_steps)

    with mock.patch.object(group._meetings, "wait_for_all", look_and_wait), mixer.join():
        for _ in range(0 if mixer.rank == 3 else 3):
            mixer.mix(measure=True)
    return found


def rolled_back_while_measuring():
    """Ranks that measure in every step return to zero. Rank 0 loads after the others have tried to average with it."""
    mixer = GossipMixer(zeros(), ring(), acid=True)
    store = dist.distributed_c10d._get_default_store()
    for _ in range(3):
        mixer.model.weight.data += 1e6 * (1 + mixer.rank)
        mixer.mix(measure=True)
    is_paused = mixer._group._gossip.is_paused
    if mixer.rank == 0:
        store.wait([f"rolled back {rank}" for rank in (1, 2, 3)])
    mixer.model.load_state_dict(zeros().state_dict())
    take(mixer, range(8))
    if mixer.rank:
        spend_credit(mixer)
        store.set(f"rolled back {mixer.rank}", "")
    return is_paused, mean_model(mixer)


def pauses_after_meetings():
    """Return whether the averaging is paused after each of several meetings. No rank steps before all have looked."""
    mixer = GossipMixer(zeros(), ring())
    found = []

    def look():
        found.append(mixer._group._gossip.is_paused)
        dist.barrier()

    for _ in range(2):
        mixer.mix(measure=True)
        look()
    mean_model(mixer)  # as before a checkpoint
    look()
    for _ in range(2):  # the script takes its steps by loading weights
        mixer.model.load_state_dict(zeros().state_dict())
        mixer.mix(measure=True)
    look()
    return found


def with_a_long_first_step(start):
    """Rank 1 stays in the first step of each of two loops until it has averaged. Return the steps and the mean."""
    mixer = GossipMixer(zeros(), ring(), acid=True)
    model = mixer.model
    store = dist.PrefixStore(f"first step {start}", dist.distributed_c10d._get_default_store())
    if start == "written":
        model.weight.data += 7
    elif start != "fresh":
        model.load_state_dict({"weight": torch.full((1, SIZE), 7.0)})
    if start == "resumed":
        mixer.load_state_dict(mixer.state_dict())
    for loop in (1, 2):
        before = mixer.averagings
        for _ in mixer.steps(1000 * loop):
            if mixer.rank == 1:
                eventually(lambda before=before: mixer.averagings > before + 5)
                store.set(f"averaged {loop}", "")
            take(mixer, [mixer.rounds])
            if store.check([f"averaged {loop}"]):
                break
            sleep(0.1)
        mean = mean_model(mixer)
    return mixer.rounds, mean


def loading_in_the_first_step():
    """Rank 0 loads after the others have loaded, and have tried to average with it."""
    mixer = GossipMixer(zeros(), ring(), acid=True)
    store = dist.distributed_c10d._get_default_store()
    next(mixer.steps(1000))
    if mixer.rank == 0:
        store.wait([f"loaded in the loop {rank}" for rank in (1, 2, 3)])
    mixer.model.load_state_dict({"weight": torch.full((1, SIZE), 7.0)})
    take(mixer, range(4))
    if mixer.rank:
        spend_credit(mixer)
        store.set(f"loaded in the loop {mixer.rank}", "")
    return mean_model(mixer)


@mock.patch.object(pairwise, "IDLE_TIMEOUT_SECONDS", 0.5)
def with_a_stopped_rank(moment, dtype=torch.float64, device="cpu"):
    """Rank 1 stops its process in an exchange with rank 0, which wakes it after training on with rank 2.

    Return the rank's averagings and the mean model.
    """
    mixer = GossipMixer(zeros(dtype, device), "pairwise:graph=star", acid=True)
    store = dist.PrefixStore(f"stopped {moment}", dist.distributed_c10d._get_default_store())
    stopped_process = mixer._group.world.gather(os.getpid())[1]
    if mixer.rank == 1:
        with _stopping_once(moment, lambda: store.set("stopping", "")):
            take(mixer, range(3))
            eventually(lambda: mixer.mix() and store.check(["woken"]))
    else:
        take(mixer, range(3))
        eventually(lambda: mixer.mix() and store.check(["stopping"]))
        eventually(lambda: Path(f"/proc/{stopped_process}/stat").read_text().rpartition(") ")[2][0] == "T")
        take(mixer, range(3, 6))
        before = mixer.averagings
        eventually(lambda: mixer.mix() and (mixer.averagings > before + 3 or store.check(["woken"])))
        if mixer.rank == 0:
            os.kill(stopped_process, signal.SIGCONT)
            store.set("woken", "")
    mean = mean_model(mixer)
    return mixer.averagings, mean


def _stopping_once(moment, announce):
    """Return a context that stops this process at a `moment` of its first exchange."""
    exchange = PeerLink.exchange
    has_stopped = []

    def stop():
        has_stopped.append(True)
        announce()
        signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)  # with os.kill, this thread could run on briefly

    def acknowledge_with_a_stop(link, message):
        if moment == "before its acknowledgement":
            link.connection.settimeout(60)
            link.receive_json()  # the partner has acknowledged, and can no longer abandon the exchange
            link._unread = b"{}\n"
            stop()
        PeerLink.send_json(link, message)
        if moment == "after its acknowledgement":
            stop()

    def exchange_with_a_stop(link, *arguments):
        if not has_stopped:
            if moment == "before its values":
                stop()
            link.send_json = lambda message: acknowledge_with_a_stop(link, message)
        return exchange(link, *arguments)

    return mock.patch.object(PeerLink, "exchange", exchange_with_a_stop)


def with_a_stopped_rank_on_gpus():
    init_process_group()
    return with_a_stopped_rank("before its acknowledgement", torch.float32, "cuda")


def resident_copies(tensors, values):
    """Return the copies of the model that a new mixer keeps in resident memory."""

    def resident_bytes():
        lines = Path("/proc/self/status").read_text().splitlines()
        return next(1024 * int(line.split()[1]) for line in lines if line.startswith("RssAnon"))

    GossipMixer(zeros(), RING)  # what is loaded once
    # As in any process that has freed a large tensor, blocks of up to 32 MB then come from the heap.
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 32 << 20)
    # For float32, the mixer would also load a compiled kernel.
    parameters = [nn.Parameter(torch.ones(values // tensors, dtype=torch.float64)) for _ in range(tensors)]
    for parameter in parameters:
        parameter.grad = torch.ones_like(parameter)
    before = resident_bytes()
    mixer = GossipMixer(parameters, RING)
    mixer._replica.loaded.compare_with_start()  # as in the first backward pass
    copies = (resident_bytes() - before) / (8 * values)
    mixer.consensus_distance(sample=1)
    return copies


def with_buffers():
    torch.manual_seed(0)
    model = nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 1))
    model.register_buffer("scale", torch.zeros(1))
    mixer = GossipMixer(model, RING)
    model(torch.tensor([[0.0, 0.0], [2.0, 4.0]]) * mixer.rank)
    model.scale += 1 + mixer.rank
    mixer.mix()
    state = mixer.average_state_dict()
    return state["0.running_mean"].tolist(), state["scale"].item(), model.scale.item()


def mistakes():
    rank = dist.get_rank()
    found = {"acid": error_of(lambda: GossipMixer(zeros(), ring(), acid=rank == 2))}
    found["schedule"] = error_of(lambda: GossipMixer(zeros(), RING if rank else "ring"))
    model = nn.Linear(2, 2)
    model.bias.requires_grad_(False)
    mixer = GossipMixer(model, RING)
    model.bias.requires_grad_(True)
    return found | {"unfrozen": error_of(mixer.mix)}


def logged():
    """Return a list that receives topokit's messages from now on."""
    said = []
    handler = logging.Handler()
    handler.emit = lambda record: said.append(record.getMessage())
    logging.getLogger("topokit").addHandler(handler)
    return said


def with_silent_neighbours():
    """No heartbeats arrive from any rank. One neighbour has ended during a long step, and the other has not."""
    mixer = GossipMixer(zeros(), RING)
    said = logged()
    peers = mixer._group._peers
    ended = peers.address_of((mixer.rank + 1) % mixer.size)
    with (
        mock.patch.object(peers, "living", frozenset),
        mock.patch("topokit_trainer.common.ranks.peers.has_process_exited", ended.__eq__),
    ):
        take(mixer, range(3))
        dist.barrier()
    return said.copy()


def with_ranks_that_end():
    """Rank 1 is killed, and rank 2 drops its mixer as a script does at its end. The others train on."""
    store = open_store(60)
    said = logged()
    mixer = GossipMixer(zeros(), ring(), acid=True)
    take(mixer, range(3))
    store.set(f"stepped {mixer.rank}", "")
    if mixer.rank == 1:
        store.wait([f"stepped {rank}" for rank in range(4)])
        os.kill(os.getpid(), signal.SIGKILL)
    if mixer.rank == 2:
        return None
    eventually(lambda: mixer.mix() and any("has ended" in line for line in said))
    before = mixer.averagings

    def both_have_averaged():
        mixer.mix()
        if mixer.averagings > before:
            store.set(f"averaged {mixer.rank}", "")
        return store.check(["averaged 0", "averaged 3"])

    eventually(both_have_averaged)
    return [line for line in said if "has ended" in line], error_of(mean_model, mixer), values(mixer.model)


def joining_after_a_death():
    """Rank 0 is killed. Rank 1 finishes at once, and must keep averaging with rank 2."""
    mixer = GossipMixer(zeros(), RING)
    store = open_store(60)
    store.set(f"created {mixer.rank}", "")
    if mixer.rank == 0:
        store.wait(["created 1", "created 2"])
        os.kill(os.getpid(), signal.SIGKILL)
    with mixer.join():
        if mixer.rank == 2:
            eventually(lambda: mixer._group._peers.probe(0) or mixer._group._peers.ended())
            eventually(lambda: mixer.mix() and mixer.averagings > 5)
    return mixer.averagings, error_of(mean_model, mixer)
