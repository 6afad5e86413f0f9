"""Elastic sites as threads, with real sockets between them, and a stand-in for the lighthouse.

The stand-in waits for exactly the sites that the test has started, so no time-out decides who takes part in a round.
"""

import os
import shutil
import socket
import tempfile
import threading
import time
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from unittest import mock

import numpy as np
import torch
from torch import nn

from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.elastic.quorum.lighthouse import parse_report
from topokit_trainer.elastic.quorum.log import read_log
from topokit_trainer.elastic.quorum.replay import REPLAY
from topokit_trainer.elastic.quorum.roles import Quorum
from topokit_trainer.elastic.routing import schedules
from topokit_trainer.mixer.checks.training import Training

EVERY = 4
LR = 0.05
DECAY = 0.1
WAIT = 100  # seconds after which a site counts as hanging
ENVIRONMENT = threading.Lock()


class Killed(BaseException):
    """Ends a site without a word to the others."""


class Meeting:
    """Hands each site the reports of all, once all expected sites have reported."""

    def __init__(self):
        self._changed = threading.Condition()
        self._expected = set()
        self._waiting = {}

    def expect(self, *sites):
        with self._changed:
            self._expected.update(sites)

    def forget(self, site):
        with self._changed:
            self._expected.discard(site)
            self._announce()

    def quorum(self, report):
        answer = Future()
        with self._changed:
            self._waiting[report.site] = (report.model_dump_json(), answer)
            self._announce()
        return [parse_report(text) for text in answer.result(WAIT)]

    def _announce(self):
        if self._expected <= set(self._waiting):
            for _, answer in self._waiting.values():
                answer.set_result([text for text, _ in self._waiting.values()])
            self._waiting = {}

    def close(self):
        """A site is forgotten when its thread ends."""


def two_layers(width=8, dtype=torch.float32, seed=0):
    return seeded(nn.Sequential(nn.Linear(width, width), nn.Linear(width, width)).to(dtype), seed)


@torch.no_grad()
def seeded(model, seed=0):
    """Set the parameters without the global generator, which threads share."""
    generator = torch.Generator().manual_seed(seed)
    for parameter in model.parameters():
        parameter.copy_(torch.randn(parameter.shape, generator=generator, dtype=parameter.dtype))
    return model


def noise(site, step, number, shape):
    """Return the part of a gradient that stands for a site's data."""
    return np.random.default_rng([ord(site), step, number]).normal(size=shape)


def set_gradients(model, site, step):
    for number, parameter in enumerate(model.parameters()):
        if parameter.requires_grad:
            data = torch.from_numpy(noise(site, step, number, parameter.shape))
            parameter.grad = DECAY * parameter.detach() + data.to(parameter.dtype)


def vector(tensors):
    parts = [torch.view_as_real(x) if x.is_complex() else x for x in tensors]
    return torch.cat([x.detach().double().flatten() for x in parts]).numpy()


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=LR)


class Site:
    """One site's script.

    model, optimizer: functions that make them
    before, hook, after: called with this object before ``with``, before each step, and after the last one
    learns: the steps that have gradients; by default all
    weights: the parameters after each call of ``mix``, by the step of the run
    """

    def __init__(self, run, name, model=two_layers, optimizer=sgd, steps=3 * EVERY, learns=None, **options):
        self.run = run
        self.name = name
        self.model = model()
        self.optimizer = optimizer(self.model)
        self.weights = {}
        self.results = {}
        self._steps = steps
        self._learns = learns
        self._calls = {when: options.pop(when, lambda _: None) for when in ("before", "hook", "after")}
        if hasattr(self.optimizer, "masters"):
            options["master_weights"] = self.optimizer.masters
        defaults = {"topology": "one-peer-exponential", "every": EVERY, "timeout": WAIT, "state": [self.optimizer]}
        if not options.get("split_batch"):
            defaults["outer"] = "gossip-diloco"
        replayed = {REPLAY: run.replayed, "TOPOKIT_SITE": name} if run.replayed else {}
        with ENVIRONMENT, mock.patch.dict(os.environ, replayed):
            self.mixer = ElasticMixer(self.model, site=name, lighthouse="127.0.0.1:9", **defaults | options)

    @property
    def step(self):
        return self.mixer.step

    @property
    def last(self):
        return vector(self.model.parameters())

    def at(self, name, step):
        return (self.name, self.step) == (name, step)

    def train(self):
        self._calls["before"](self)
        with suppress(Killed, SystemExit), self.mixer:
            while self.step < self._steps:
                self._calls["hook"](self)
                self.optimizer.zero_grad()
                if self._learns is None or self.step in self._learns:
                    set_gradients(self.model, self.name, self.step)
                self.optimizer.step()
                result = self.mixer.mix()
                self.results[self.step] = result
                self.weights[self.step] = self.last
            self._calls["after"](self)


class Run:
    """The sites of a run; `own` has the options of single sites, and `common` those of all."""

    def __init__(self, own, common, replayed):
        self.meeting = Meeting()
        self.replayed = replayed
        self.sites = {}
        self.errors = {}
        self.threads = []
        self._own = own
        self._common = common

    def start(self, names):
        """Start sites, which come to the next quorum. A replay has all its sites from the beginning."""
        names = [name for name in names if name not in self.sites]
        for name in names:
            self.sites[name] = Site(self, name, **self._common | self._own.get(name, {}))
        self.meeting.expect(*names)
        for name in names:
            thread = threading.Thread(target=self._train, args=(name,), name=name, daemon=True)
            thread.start()
            self.threads.append(thread)

    def _train(self, name):
        try:
            self.sites[name].train()
        except Exception as error:
            self.errors[name] = error
        finally:
            self.meeting.forget(name)


def without_optimizer_hook():
    """Leave out a hook that belongs to all optimizers of a process: it would look at the models of other threads."""
    return mock.patch.object(Training, "call_before_next_step")


def _join(thread, run):
    """Wait for a site. If a site of a replay has failed, the others wait for it for ever, so give up then."""
    deadline = time.monotonic() + WAIT
    while thread.is_alive() and time.monotonic() < deadline and not (run.replayed and run.errors):
        thread.join(0.1)


def run_sites(names, own=None, failing="", replayed=None, **common):
    """Train, and return the sites by name; those in `failing` must raise an error, which is returned instead."""
    run = Run(own or {}, common, replayed)
    with ExitStack() as stack:
        stack.enter_context(mock.patch("topokit_trainer.elastic.site_group.Lighthouse", return_value=run.meeting))
        stack.enter_context(mock.patch.object(schedules, "PREPARED", 4))
        stack.enter_context(without_optimizer_hook())
        run.start(names)
        for thread in run.threads:  # the list grows when a site starts another
            _join(thread, run)
    for name, error in run.errors.items():
        if name not in failing:
            raise error
    assert not any(thread.is_alive() for thread in run.threads)
    assert set(run.errors) == set(failing)
    return run.sites | run.errors


def assert_replays(log, sites, own=None, **common):
    """Replay a log, which checks the parameters of each round; the last ones must also be those of `sites`."""
    entries = read_log(log)
    names = sorted({name for entry in entries for name in Quorum(entry.reports).members})
    with tempfile.TemporaryDirectory() as folder:
        shutil.copytree(log, folder, dirs_exist_ok=True)
        again = run_sites(names, own, replayed=folder, **common)
    for name, site in sites.items():
        np.testing.assert_array_equal(again[name].last, site.last)


def events(log):
    return [sentence for entry in read_log(log) for sentence in entry.sentences()]


def are_equal(sites, step):
    """Say whether sites had the same bits after a step."""
    return len({site.weights[step].tobytes() for site in sites}) == 1


class _CutOff:
    """A message in the middle of which the connection breaks."""

    def split(self, _):
        raise OSError


def cut_stream(site, peer, after):
    """Break the next stream from a site to a peer after some messages."""
    outbox = site.mixer._group.ranks.outbox
    send = outbox.send
    sent = []

    def faulty(to, message):
        sent.append(to)
        is_cut = to == peer and sent.count(peer) == after + 1
        send(to, _CutOff() if is_cut else message)

    outbox.send = faulty


def on_send(mixer, number, action):
    """Call a function when a site has sent some more messages."""
    outbox = mixer._group.ranks.outbox
    send = outbox.send
    sent = []

    def counted(to, message):
        if len(sent) == number:
            action()
        sent.append(to)
        send(to, message)

    outbox.send = counted


@contextmanager
def socket_reads():
    """Yield a list with the sizes of all that this process reads from sockets: requests and responses."""
    sizes = []
    recv_into = socket.socket.recv_into

    def counted(self, buffer):
        size = recv_into(self, buffer)
        sizes.append(size)
        return size

    with mock.patch.object(socket.socket, "recv_into", counted):
        yield sizes


def with_fixed_ranks(outer, compressor):
    """Return what `GossipMixer` makes of the same gradients, with the exact mean along trees."""
    from topokit_trainer.gossip import GossipMixer

    from support.gossip.workers import designed, rank

    model = two_layers(width=16)
    optimizer = sgd(model)
    mixer = GossipMixer(model, designed("tree-packing", 3), every=EVERY, outer=outer, compressor=compressor)
    for step in range(3 * EVERY):
        set_gradients(model, "abc"[rank()], step)
        optimizer.step()
        mixer.mix()
    return vector(model.parameters())
