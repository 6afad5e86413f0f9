"""Encrypted transfers between two sites: a state on loopback, and states and messages on a long link.

The long link joins two network namespaces, which needs root. Its socket buffers are so small that one connection gets
about a tenth of it. Rates count the bytes of tensors, from the request to the last byte, handshakes included.
"""

import argparse
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import torch

sys.path.insert(0, str(Path(__file__).parents[1]))

from topokit_trainer.elastic.connections import pool
from topokit_trainer.elastic.connections.endpoint import Endpoint
from topokit_trainer.elastic.connections.gateway import Gateway
from topokit_trainer.elastic.connections.invitation import Invitation, tls_of
from topokit_trainer.elastic.connections.routes import Peer
from topokit_trainer.elastic.transfers import encoding
from topokit_trainer.elastic.transfers.fetching import Inflow, Source, fetch
from topokit_trainer.elastic.transfers.outbox import Outbox

from support.processes.hosts import Uplink, namespaces_allowed, network_hosts

RATE = 40e6  # bits a second of the long link
ROUND_TRIP = 0.1
BUFFER_SHARE = 1 / 8  # of the bytes that fill the link; the kernel needs a part of each buffer for itself
TIMEOUT = 30.0
ROUNDS = 5
MEGABYTE = 10**6
SECRET = bytes(20)  # the traffic never leaves this machine


def numbers(megabytes):
    return torch.arange(megabytes * MEGABYTE // 4, dtype=torch.int32)


def send(host):
    """Print two ports, and then publish what each line of the input asks for."""
    outbox = Outbox(lambda _: [], TIMEOUT)
    gateway = Gateway((host, 0), tls_of(Invitation((host, 0), SECRET)), ("127.0.0.1", 0))
    endpoint = Endpoint("sender", (host, 0), outbox.answer, TIMEOUT, Invitation((host, gateway.port), SECRET))
    print(gateway.port, endpoint.address[1], flush=True)
    for line in sys.stdin:
        digest, kind, megabytes = line.split()
        outbox.begin(digest)
        if kind == "state":
            outbox.publish("state", encoding.encode(numbers(int(megabytes))))
        else:
            outbox.send("receiver", numbers(int(megabytes)).view(torch.uint8))
        outbox.end()
        print("ready", flush=True)


class Pair:
    """A sender in another process, and the endpoint that fetches from it."""

    def __init__(self, stack, launcher, host, own_host):
        line = [*launcher, sys.executable, __file__, "--send", host]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self._sender = stack.enter_context(subprocess.Popen(line, **pipes))
        gateway, port = map(int, self._sender.stdout.readline().split())
        self._peer = Peer("sender", "sender", (host, port))
        endpoint = Endpoint("receiver", (own_host, 0), iter, TIMEOUT, Invitation((host, gateway), SECRET))
        self._endpoint = stack.enter_context(closing(endpoint))
        self._transfers = 0

    def forget(self):
        """Close all connections, and forget how many help."""
        self._endpoint.set_peers([])

    def transfer(self, kind, megabytes):
        """Return bits a second."""
        self._transfers += 1
        print(self._transfers, kind, megabytes, file=self._sender.stdin, flush=True)
        self._sender.stdout.readline()
        path = f"/{self._transfers}/" + ("state" if kind == "state" else "stream/any/receiver")
        source = Source(self._endpoint, self._peer, path)
        began = time.perf_counter()
        if kind == "state":
            arrived = fetch(source).tensors[0]
        else:
            with closing(Inflow(source)) as inflow:
                arrived = inflow.expect(megabytes * MEGABYTE).result().view(torch.int32)
        seconds = time.perf_counter() - began
        assert torch.equal(arrived, numbers(megabytes))
        return 8 * megabytes * MEGABYTE / seconds

    @property
    def connections(self):
        return self._endpoint._pools[self._peer].width.wanted


def on_loopback(megabytes):
    with ExitStack() as stack:
        pair = Pair(stack, [], "127.0.0.1", "127.0.0.1")
        rates = [pair.transfer("state", megabytes) / 1e9 for _ in range(3)]
    listed = ", ".join(f"{rate:.1f}" for rate in rates)
    print(f"loopback, three states of {megabytes} MB: {listed} Gbit/s (target: 2)")


@contextmanager
def one_connection():
    widths = pool.WIDTHS
    pool.WIDTHS = (1,)
    yield
    pool.WIDTHS = widths


def receive_on_long_link(namespace, host, own_host, rate):
    def report(what, bits):
        print(f"{what:38} {bits / 1e6:5.1f} Mbit/s {bits / rate:5.0%} {pair.connections:3} connections", flush=True)

    megabytes = round(rate / 8 / MEGABYTE * 25)
    with ExitStack() as stack:
        pair = Pair(stack, ["ip", "netns", "exec", namespace], host, own_host)
        with one_connection():
            report("one connection, state of 2 MB", pair.transfer("state", 2))
        pair.forget()
        report(f"first contact, state of {megabytes} MB", pair.transfer("state", megabytes))
        report(f"later, state of {megabytes // 3} MB", pair.transfer("state", megabytes // 3))
        rates = []
        for _ in range(ROUNDS):
            time.sleep(1)  # the local steps, during which TCP forgets its window
            rates.append(pair.transfer("message", megabytes // 8))
        report(f"median of rounds, messages of {megabytes // 8} MB", statistics.median(rates))


def on_long_link(rate):
    if not namespaces_allowed():
        print("the long link needs root, ip and tc")
        return
    print(f"a link of {rate / 1e6:.0f} Mbit/s and {1000 * ROUND_TRIP:.0f} ms (target: 80 %)", flush=True)
    with network_hosts([1e9, 1e9], [Uplink((0,), rate, rate, ROUND_TRIP / 2)]) as hosts:
        hosts.limit_socket_buffers(int(rate / 8 * ROUND_TRIP * BUFFER_SHARE))
        places = [hosts.names[0], hosts.address(0), hosts.address(1)]
        subprocess.run(hosts.command(1, sys.executable, __file__, f"--rate={rate}", "--receive", *places), check=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rate", type=float, default=RATE, help="bits a second of the long link; 0 leaves it out")
    parser.add_argument("--megabytes", type=int, default=500, help="of the state on loopback; 0 leaves it out")
    parser.add_argument("--send", help=argparse.SUPPRESS)
    parser.add_argument("--receive", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.send:
        send(options.send)
    elif options.receive:
        receive_on_long_link(*options.receive, options.rate)
    else:
        if options.megabytes:
            on_loopback(options.megabytes)
        if options.rate:
            on_long_link(options.rate)


if __name__ == "__main__":
    main()
