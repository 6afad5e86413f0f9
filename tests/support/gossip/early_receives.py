"""Ranks that leave their loops in many ways, with receives posted early. Each rank pretends to be a host."""

import gc
import os
import signal
import sys
import time
from collections import Counter
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn

from topokit import design, with_failures
from topokit.errors import TopokitError
from topokit.network.steps import EARLY_TRIPS, LONG_LINK
from topokit.schedule import Schedule
from topokit_trainer import train
from topokit_trainer.common import torch_private
from topokit_trainer.common.ranks.world import MAX_SHORT_VALUE_BYTES
from topokit_trainer.common.transport import exchange, mailbox, shared_memory
from topokit_trainer.gossip import GossipMixer, init_process_group
from topokit_trainer.gossip.ranks import world_of
from topokit_trainer.runner.nodes import Nodes

from support.processes.blocked_pairs import pretended_firewall
from support.processes.ranks import in_turn

RANKS = 4
TIMEOUT = 30
WIDTH = 48  # parameters are padded to multiples of 64 bytes


def through_sockets(calls, blocked=()):
    """Make the calls in one process group, in which some pairs may be `blocked`."""
    os.environ["TOPOKIT_CHECKS"] = "0"  # `Loop` sets the weights in each round
    with pretended_firewall(blocked) if blocked else on_own_host(), as_if_distant():
        init_process_group("gloo", timeout=TIMEOUT)
        return in_turn(calls)


def as_if_distant():
    return mock.patch.multiple(mailbox, EARLY_TRIPS=(1e12, 1e12), LONG_LINK=0)


def on_own_host(ranks_per_host=1):
    return mock.patch.object(shared_memory, "_host", return_value=str(int(os.environ["RANK"]) // ranks_per_host))


def box():
    return mailbox._mailboxes[dist.group.WORLD]


def early():
    """Return the number of early receives of each size."""
    return Counter(size for (_, size), receives in box()._early.items() for _ in receives)


def schedule_of(name):
    if name == "failures":
        return with_failures(design("complete", RANKS), link_failures=0.4, seed=1)
    return design(name, RANKS)


class Loop:
    """A mixer whose every round is compared with the product of its matrix and all ranks' values."""

    numbers = count()

    def __init__(self, name, width=WIDTH, overlaps=False):
        self.schedule, self.overlaps = schedule_of(name), overlaps
        self.weight = nn.Parameter(torch.zeros(width))
        self.frozen = nn.Parameter(torch.zeros(16), requires_grad=False)
        self.mixer = GossipMixer([self.weight, self.frozen], self.schedule, broadcast=False, scale_weights=False)
        self.begin_anew()

    def begin_anew(self):
        """Draw other values from now on, so that an old message cannot pass for a new one."""
        self.number = next(self.numbers)

    def start(self):
        t = self.mixer.rounds
        values = np.random.default_rng([self.number, t]).random((RANKS, len(self.weight)), dtype=np.float32)
        self.weight.data.copy_(torch.from_numpy(values[dist.get_rank()]))
        self.expected = (self.schedule.round(t).to_dense() @ values)[dist.get_rank()]
        if self.overlaps:
            self.mixer.start()

    def finish(self):
        self.mixer.finish() if self.overlaps else self.mixer.mix()
        np.testing.assert_allclose(self.weight.detach().numpy(), self.expected, atol=1e-6)

    def run(self, rounds=7):
        for _ in range(rounds):
            self.start()
            self.finish()
        return self


def require_usable_group():
    total = torch.ones(1)
    dist.all_reduce(total)
    assert total == RANKS
    value, rank = torch.tensor([dist.get_rank()]), dist.get_rank()
    if rank < 2:
        dist.send(value, 1) if rank == 0 else dist.recv(value, 0)
        assert value == 0


def plain(name, overlaps):
    Loop(name, overlaps=overlaps).run(12)
    return early()


def two_per_host():
    with on_own_host(2):
        return plain("complete", True)


def with_round_times(name, times):
    """Return the early receives after each series of rounds, which last the given numbers of round trips."""
    loop = Loop(name).run(1)
    box()._round_trip = 1.0
    found = []
    for seconds in times:
        clock = partial(next, count(0, seconds))
        with mock.patch.multiple(mailbox, EARLY_TRIPS=EARLY_TRIPS, monotonic=clock):
            loop.run(9)
        found.append(sum(early().values()))
    return found


def with_round_trip(seconds):
    """Return the early receives if the ranks' fastest all-gathers have taken `seconds` for each hop."""
    loop = Loop("directed-ring")
    loop.mixer._group.world.traffic.round_trip = seconds
    clock = mock.patch("topokit_trainer.common.ranks.world.monotonic", partial(next, count(0, 60)))
    with clock, mock.patch.object(mailbox, "LONG_LINK", LONG_LINK):
        loop.run()
    return sum(early().values())


def new_schedules(names):
    """Replace the mixer by one with another schedule or size. Only one rank collects the old mixer."""
    kept = []
    for name, width in names:
        kept.append(Loop(name, width).run())
        if dist.get_rank() == 1:
            kept.clear()
            gc.collect(1)
        require_usable_group()
    return early()


def loading(overlaps):
    loop = Loop("one-peer-exponential", overlaps=overlaps).run(3)
    state = loop.mixer.state_dict()
    loop.run(4).start()
    loop.mixer.load_state_dict(state)
    loop.begin_anew()
    return loop.run().mixer.rounds


def two_mixers(width):
    """Let a second mixer begin during a round of the first, and then take turns."""
    first = Loop("one-peer-exponential", overlaps=True).run(3)
    first.start()
    second = Loop("ring", width).run(2)
    first.finish()
    for _ in range(6):
        first.start()
        second.run(1)
        first.finish()
    return first.mixer.rounds, second.mixer.rounds


def two_orders():
    """Return the largest error of two mixers of one size, whose ranks play the nodes in different orders."""
    W = np.array([[4, 1, 2, 3], [1, 4, 3, 2], [2, 3, 4, 1], [3, 2, 1, 4]]) / 10
    schedule, values = Schedule.cyclic([W], provenance={"labels": list("abcd")}), 10.0 ** np.arange(RANKS)
    nodes = [order[dist.get_rank()] for order in ([0, 1, 2, 3], [0, 1, 3, 2])]
    weights = [nn.Parameter(torch.zeros(WIDTH)) for _ in nodes]
    mixers = [GossipMixer([x], schedule, node="abcd"[k], broadcast=False) for x, k in zip(weights, nodes, strict=True)]
    errors = []
    for _ in range(8):
        for x, node, mixer in zip(weights, nodes, mixers, strict=True):
            x.data.fill_(values[node])
            mixer.mix()
            errors.append(abs(x[0].item() - W[node] @ values))
    return max(errors)


def freezing():
    loop = Loop("ring").run()
    loop.frozen.data.fill_(dist.get_rank())
    loop.frozen.requires_grad_(True)
    loop.run()
    loop.weight.requires_grad_(False)
    loop.run()
    return early(), loop.frozen[0].item()


def unequal_budgets():
    """Let the ranks post 0, 1, 2 and 4 rounds ahead."""
    rounds = [0, 1, 2, 9][dist.get_rank()]
    with mock.patch.object(mailbox.Mailbox, "_post_early", _limited(rounds)):
        Loop("directed-ring").run()
        return sum(early().values())


def _limited(rounds, post=mailbox.Mailbox._post_early):
    return lambda self, world, upcoming: post(self, world, list(upcoming)[:rounds])


def with_budget(budget):
    """Return the early receives of a ring, if their buffers may have `budget` bytes."""
    world = world_of(dist.group.WORLD, torch.device("cpu"))
    mailbox.reset_mailbox_and_gather(world)  # the tags depend on the budget
    with mock.patch.object(mailbox, "EARLY_REQUEST_MAX_BYTES", budget):
        Loop("ring").run()
        found = early()
        exception("load")
        mailbox.reset_mailbox_and_gather(world)
    return found


def exception(way_on):
    """Rank 1 fails before a round, which the others have begun when they hear of it. Then all continue."""
    loop = Loop("ring", overlaps=True).run(3)
    state = loop.mixer.state_dict()
    loop.run(3)
    if dist.get_rank() != 1:
        loop.start()
    require_usable_group()
    if way_on == "load":
        loop.mixer.load_state_dict(state)
        loop.begin_anew()
        return loop.run().mixer.rounds
    rounds = Loop("ring").run().mixer.rounds
    if dist.get_rank() in (0, 2):  # their round has no message from rank 1
        with pytest.raises(TopokitError, match="a round of gossip was interrupted"):
            loop.finish()
    return rounds


@contextmanager
def interrupted_at(event):
    """Raise KeyboardInterrupt at one of the places in the mailbox's file at which Python handles signals."""
    events = count()

    def profile(frame, kind, _):
        if frame.f_code.co_filename == mailbox.__file__ and kind in ("call", "c_return") and next(events) == event:
            raise KeyboardInterrupt

    sys.setprofile(profile)
    try:
        yield
    finally:
        sys.setprofile(None)


def interrupted_everywhere():
    """Interrupt rank 0 at each place of a round in turn, and resume. Return the number of interruptions."""
    loop = Loop("ring", overlaps=True).run(1)
    state = loop.mixer.state_dict()
    for done in count():
        loop.run(4)
        has_passed = torch.zeros(1)
        if dist.get_rank() == 0:
            with suppress(KeyboardInterrupt), interrupted_at(done):
                loop.run(1)
                has_passed += 1
        else:
            loop.start()
        dist.all_reduce(has_passed)
        loop.mixer.load_state_dict(state)
        loop.begin_anew()
        if has_passed:
            loop.run()
            return done
    return None


def continued_after_interruption():
    """Return the error of a rank that continues its loop after Ctrl-C has hit the posting of a round."""
    loop = Loop("ring").run()
    with pytest.raises(KeyboardInterrupt), interrupted_at(6):
        loop.run(1)
    with pytest.raises(TopokitError) as error:
        loop.run(1)
    Loop("ring").run()
    return str(error.value)


def continued_after_interrupted_wait():
    """Return the error of a rank that continues its loop after Ctrl-C has hit the wait of a round."""
    loop = Loop("ring").run()
    with pytest.raises(KeyboardInterrupt), mock.patch.object(mailbox.Mailbox, "_wait", side_effect=KeyboardInterrupt):
        loop.run(1)
    with pytest.raises(TopokitError) as error:
        loop.run(1)
    Loop("ring").run()
    return str(error.value)


def ctrl_c_while_waiting():
    """Send a real SIGINT to rank 0 while it waits for a message."""
    loop = Loop("complete", overlaps=True).run(5)  # after rounds 4 and 8, rank 0 also reports on the frozen layer
    store = torch_private.default_store()
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)

    def wait_for_ctrl_c():
        store.set("waits", str(os.getpid()))
        loop.finish()
        time.sleep(TIMEOUT)

    if dist.get_rank() == 0:
        loop.start()
        with pytest.raises(KeyboardInterrupt):
            wait_for_ctrl_c()
    else:
        if dist.get_rank() == 1:
            store.wait(["waits"])
            time.sleep(0.05)
            os.kill(int(store.get("waits")), signal.SIGINT)
        loop.run(1)
    signal.signal(signal.SIGINT, previous)
    require_usable_group()
    return Loop("complete").run().mixer.rounds


def both_ways(function, *arguments):
    """Return the results of a function with early receives, and without. Also return the number of early receives."""
    found = function(*arguments)
    posted = sum(early().values())
    with mock.patch.object(exchange, "mailbox_of", return_value=None):
        return found, function(*arguments), posted


def trained(overlaps, options):
    torch.manual_seed(dist.get_rank())
    model = nn.Sequential(nn.Linear(5, 3).bfloat16(), nn.Linear(3, 3))
    if options.get("correct_drift"):
        optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    else:
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    mixer = GossipMixer(model, "base-2" if options else "exponential", optimizer=optimizer, **options)
    for _ in range(9):
        if overlaps:
            mixer.start()
        optimizer.zero_grad()
        model[1](model[0](torch.randn(4, 5).bfloat16()).float()).square().sum().backward()
        if overlaps:
            mixer.finish()
        optimizer.step()
        if not overlaps:
            mixer.mix()
    return [x.tolist() for x in model.parameters()]


def run_of(name, nodes, options):
    final = train(name, nodes=nodes, problem="quadratic", steps=12, lr=0.02, **options).final
    return {key: value for key, value in final.items() if key != "seconds"}


def failed_run():
    """Let a run of the trainer fail on all ranks, rank 1 one round before the others. Then run it again."""

    def fails(nodes, step, compute=Nodes.compute_gradients):
        if step == (4 if dist.get_rank() == 1 else 5):
            raise ZeroDivisionError
        compute(nodes, step)

    options = {"order": "awc"}
    before = run_of("directed-ring", RANKS, options)
    with mock.patch.object(Nodes, "compute_gradients", fails), pytest.raises(ZeroDivisionError):
        run_of("directed-ring", RANKS, options | {"seed": 1})
    return before, run_of("directed-ring", RANKS, options)


def all_gathers():
    """Return the all-gathers of a mixer's creation and of its first round. Also gather values of unequal lengths."""
    with pretended_firewall([]), mock.patch.object(dist, "all_gather", wraps=dist.all_gather) as gather:
        dist.init_process_group("gloo")
        mixer = GossipMixer(nn.Linear(3, 3), "ring")
        created = gather.call_count
        mixer.mix()
        counts = created, gather.call_count - created
    for length in range(MAX_SHORT_VALUE_BYTES - 30, MAX_SHORT_VALUE_BYTES + 2):
        values = [b"", b" " * length]
        assert mixer._group.world.gather(values[dist.get_rank()]) == values
    return counts


def with_lost_rank(name):
    """Return the error of a rank whose peer is killed."""
    loop = Loop(name).run()
    dist.barrier()
    if dist.get_rank() == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    with pytest.raises(TopokitError) as error:
        loop.run(100)
    return str(error.value)


def ending_at_once(width):
    """Run a directed ring and return without any collective operation."""
    init_process_group("gloo", timeout=TIMEOUT)
    loop = Loop("directed-ring", width)
    with as_if_distant():
        return loop.run(14).mixer.rounds
