"""Sites of elastic runs on a regression, and the same runs in NumPy."""

import multiprocessing
import os
import signal
import socket
from contextlib import contextmanager, suppress
from itertools import product
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

from topokit import design
from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.elastic.connections.routes import GATEWAY_RELAY, Dialer, PeerRoute
from topokit_trainer.elastic.quorum.lighthouse import coordination, host_and_port
from topokit_trainer.elastic.routing import schedules

from support.elastic.threads import on_send
from support.processes.ranks import start_server

X, Y = np.random.default_rng(0).normal(size=(400, 4)), np.random.default_rng(1).normal(size=(400, 3))
FOREVER = {"join_timeout_ms": 10**6, "heartbeat_timeout_ms": 10**6}  # only the number of sites makes a quorum
CONTEXT = multiprocessing.get_context("forkserver")
FEW = 4  # sites up to which a new process designs schedules
TWO_RANKS = ({}, {"outer": "isoloco", "compressor": "int:8"})


@contextmanager
def lighthouses(sites):
    """Yield the addresses of two lighthouses, one for a run and one for its resumption, which wait for all sites."""
    servers = [coordination().LighthouseServer("127.0.0.1:0", sites, **FOREVER) for _ in range(2)]
    try:
        yield [f"127.0.0.1:{host_and_port(server.address())[1]}" for server in servers]
    finally:
        for server in servers:
            server.shutdown()


def train(site, steps=12, hook=None, wrap=None, saved=None, batch_size=2, dropout=0.0, **options):
    """Return the last weights, their mean over sites, and the batch and the loss of each step."""
    model = nn.Linear(4, 3, bias=False, dtype=torch.float64)
    nn.init.zeros_(model.weight)
    forward = wrap(model) if wrap else model
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
    options = {"every": 4, "outer": "gossip-diloco", "timeout": 100, "state": [optimizer, scheduler], **options}
    mixer, batches, losses = ElasticMixer(model, "one-peer-exponential", site=site, **options), {}, {}
    if saved:
        mixer.load_state_dict(saved)
    with mixer:
        for batch in mixer.batches(len(X), batch_size, steps=steps):
            if hook:
                hook(mixer)
            optimizer.zero_grad()
            outputs = forward(nn.functional.dropout(torch.tensor(X[batch]), dropout))
            loss = (outputs - torch.tensor(Y[batch])).square().mean()
            loss.backward()
            optimizer.step()
            scheduler.step()
            batches[mixer.step], losses[mixer.step] = batch, loss.item()
            mixer.mix()
        with torch.no_grad():
            with mixer.averaged():
                mean = model(torch.eye(4).double()).numpy()
            return {"weights": model(torch.eye(4).double()).numpy(), "mean": mean, "batches": batches, "losses": losses}


def by_equations(batches, rounds, missed=()):
    """Gossip-DiLoCo; a round is the local steps of its sites, and the donors of those that join at its end."""
    states = {site: np.zeros((3, 4, 3)) for site in rounds[0][0]}  # slow weights, outer and inner momentum
    for number, (steps, donors) in enumerate(rounds):
        sent, h = [], np.array(list(steps.values()))
        for site, count in steps.items():
            slow, outer, inner = states[site]
            fast = slow.copy()
            for t in range(4 * number, 4 * number + count):
                x, y = X[batches[site][t]], Y[batches[site][t]]
                inner[:] = 0.5 * inner + 2 * x.T @ (x @ fast - y) / y.size
                fast -= 0.1 * 0.95**t * inner
            outer[:] = 0.7 * outer + slow - fast
            sent.append(fast - 0.7 * outer)
        W = design("euclid" if len(h) == 3 else "one-peer-exponential", len(h)).round(number).to_dense() * h
        for own, site, row in zip(sent, steps, W, strict=True):
            got = [own if (number, peer) in missed else s for peer, s in zip(steps, sent, strict=True)]
            states[site][0] = np.tensordot(row / row.sum(), got, 1)
        states |= {site: states[donor].copy() for site, donor in donors.items()}
    return {site: state[0] for site, state in states.items()}


def fall_behind(mixer):
    """Site b loses its second round, as if it had missed a quorum."""
    if (mixer.site, mixer.step) == ("b", 5):
        mixer._group.participant.head = "another"
        mixer._state.history = []


def in_two_sites(folder, addresses):
    """Four ranks as two sites, for each of `TWO_RANKS`: with DDP, then with FSDP2."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    schedules.PREPARED = FEW
    site, rank = divmod(int(os.environ["RANK"]), 2)
    dist.init_process_group("gloo", init_method=f"file://{folder}/{site}", rank=rank, world_size=2)
    wraps = (nn.parallel.DistributedDataParallel, lambda model: fully_shard(model, mesh=init_device_mesh("cpu", (2,))))
    return [
        train("ab"[site], wrap=wrap, hook=fall_behind, lighthouse=address, **options)
        for (options, wrap), address in zip(product(TWO_RANKS, wraps), addresses, strict=True)
    ]


def relayed_shards(folder, invite):
    """Four ranks as two sites with FSDP2, whose only route is through the lighthouse."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    schedules.PREPARED = FEW
    site, rank = divmod(int(os.environ["RANK"]), 2)
    dist.init_process_group("gloo", init_method=f"file://{folder}/{site}", rank=rank, world_size=2)
    mesh = init_device_mesh("cpu", (2,))
    route = PeerRoute(GATEWAY_RELAY)
    with mock.patch.object(Dialer, "find", lambda dialer, peer: (route, dialer.connect(peer, route))):
        return train("ab"[site], wrap=lambda model: fully_shard(model, mesh=mesh), invite=invite, log=folder)


def led_site(site, pipe, stops, options):
    """Train; at some steps, wait for the test's word."""

    def hook(mixer):
        if mixer.step in stops:
            pipe.send(mixer.step)
            word = pipe.recv()
            if word == "bug":
                raise KeyError("label")
            if word == "die in the exchange":
                on_send(mixer, 3, lambda: os.kill(os.getpid(), signal.SIGKILL))

    schedules.PREPARED = FEW
    torch.set_num_threads(1)
    torch.manual_seed(0)
    os.environ.update(options.pop("environment", {}))
    result = None
    with suppress(KeyError, SystemExit):
        result = train(site, hook=hook, **options)
    pipe.send(result)


def serve(address, sites):
    _server = coordination().LighthouseServer(address, sites, **FOREVER)
    signal.pause()


@contextmanager
def processes():
    """Give a function that forks a process; all are gone at the end."""
    start_server()
    started = []

    def start(function, *arguments):
        started.append(CONTEXT.Process(target=function, args=arguments, daemon=True))
        started[-1].start()
        return started[-1]

    try:
        yield start
    finally:
        kill(*started)


def kill(*started):
    for process in started:
        process.kill()
        process.join()


@contextmanager
def reserved_address():
    """Give an address for one lighthouse after another, whose port the system gives to nobody else."""
    with socket.socket() as held:
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{held.getsockname()[1]}"
