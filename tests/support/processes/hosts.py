"""Hosts for tests: network namespaces of this machine, joined by a bridge, with links of a chosen rate.

Each host has an interface of its own, shaped on both of its ends by a token bucket, so that what a host sends and what
it receives are each limited to its rate, as by the network card of a real machine. Ranks are forked into the hosts.
Hosts of a site have a bridge of their own, behind an uplink. Firewalls drop the packets that open a TCP connection.
A pair of hosts can have a rate and a delay of its own, in each direction. A host behind NAT has an uplink and a
firewall of its own; its address is not translated.
"""

import ctypes
import fcntl
import heapq
import itertools
import os
import select
import shutil
import struct
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

from support.processes.ranks import run_ranks

INTERFACE = "eth0"
PORT = 29500  # every host has ports of its own
CLONE_NEWNET, CLONE_NEWUTS = 0x40000000, 0x04000000
TUNSETIFF, TAP = 0x400454CA, 0x1002
BURST_SECONDS = 0.003  # a virtual machine may wake some milliseconds late, and a full bucket loses what comes then
# What fits a full bucket passes in no time. Small segments, and buckets of two, make a slow link take its time for a
# small message too; large ones spare the processor at high rates.
SEGMENTS = (2 * 1024, 64 * 1024)
CONGESTION = "reno"  # every kernel has it, and it keeps the links of a bridge without loss full in both directions
# Bytes, more than TCP keeps under way: nothing is dropped, and no time is lost to retransmission.
QUEUE = 8 * 1024 * 1024
ROUTER_SECONDS = 0.25  # of packets that a home router queues


@dataclass(frozen=True)
class Uplink:
    """Hosts that share a link to all others: bits a second out and in, and seconds that a packet takes either way."""

    hosts: tuple[int, ...]
    send: float
    receive: float
    latency: float = 0.0
    queue: int = QUEUE


@dataclass(frozen=True)
class Nat:
    """A host that dials out and cannot be reached: bits a second up and down, and seconds of delay either way."""

    host: int
    upload: float
    download: float = 1e8
    latency: float = 0.0

    def uplink(self) -> Uplink:
        queue = int(self.upload / 8 * ROUTER_SECONDS)
        return Uplink((self.host,), self.upload, self.download, self.latency, max(queue, 2 * SEGMENTS[1]))


@dataclass(frozen=True)
class Pair:
    """The way from one host to another: bits a second, within those of the cards, and seconds that a packet takes."""

    source: int
    target: int
    rate: float
    latency: float = 0.0


@dataclass(frozen=True)
class Hosts:
    """Hosts that are up, by the names of their namespaces."""

    names: tuple[str, ...]

    def address(self, host: int) -> str:
        return f"10.77.0.{host + 1}"

    def command(self, host: int, *words: str) -> list[str]:
        """Return the command line that runs a program on a host."""
        return ["ip", "netns", "exec", self.names[host], *words]

    def limit_socket_buffers(self, size: int) -> None:
        """Limit the bytes that one TCP connection has under way, on all hosts."""
        settings = [f"net.ipv4.tcp_{kind}=4096 {size} {size}" for kind in ("rmem", "wmem")]
        for host in range(len(self.names)):
            _call(*self.command(host, "sysctl", "-qw", *settings))

    def run(
        self, function: Callable[..., Any], *arguments: Any, ranks_per_host: int = 1, timeout: float = 60.0, **more: Any
    ) -> list[Any]:
        """Run a function of an importable module on every rank; give their results, or raise the first failure.

        Rank r lives on host r // ranks_per_host and has the environment that torchrun would give it. All ranks are
        gone when this returns, those that are too slow killed.
        """
        size = len(self.names) * ranks_per_host
        return run_ranks(_on_host, size, self.names, ranks_per_host, function, arguments, timeout=timeout, **more)


def keep_to_one_core() -> None:
    """Pin this rank, and the threads that it starts from now on, to one core. Ranks take the cores in turn."""
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[int(os.environ["RANK"]) % len(cores)]})


@cache
def namespaces_allowed() -> bool:
    """Whether this machine and this user can make network namespaces with shaped links."""
    if not (shutil.which("ip") and shutil.which("tc")):
        return False
    try:
        with network_hosts([1e9]):
            return True
    except (subprocess.CalledProcessError, OSError):
        return False


@contextmanager
def network_hosts(
    rates: Sequence[float],
    uplinks: Sequence[Uplink] = (),
    closed: Sequence[int] = (),
    pairs: Sequence[Pair] = (),
    nats: Sequence[Nat] = (),
    burst_seconds: float = BURST_SECONDS,
) -> Iterator[Hosts]:
    """Make one host for each rate, in bits a second, and take everything down again at the end.

    Host k has the address 10.77.0.(k + 1). Those that are `closed` take no incoming connections. Latencies of
    `pairs` cannot be combined with uplinks or `nats`. After a pause, a host's link passes `burst_seconds` of its rate
    at once, or two small segments if that is more.
    """
    uplinks = [*uplinks, *(nat.uplink() for nat in nats)]
    closed = [*closed, *(nat.host for nat in nats)]
    delays = {(pair.source, pair.target): pair.latency for pair in pairs if pair.latency}
    if delays and uplinks:
        raise ValueError("pairs with a latency cannot be combined with uplinks")
    prefix = f"topokit{os.getpid()}"
    switch, names = f"{prefix}s", tuple(f"{prefix}h{k}" for k in range(len(rates)))
    bridge = {host: k for k, uplink in enumerate(uplinks, 1) for host in uplink.hosts}
    cables = ExitStack()
    try:
        _ip([f"netns add {name}" for name in (switch, *names)])
        _ip(["link add bridge0 type bridge", "link set bridge0 up"], switch)
        for k, uplink in enumerate(uplinks, 1):
            _add_uplink(switch, k, uplink, cables)
        if delays:
            bridge = {host: host + 1 for host in range(len(rates))}
            _add_delaying_switch(switch, len(rates), delays, cables)
        for k, (name, rate) in enumerate(zip(names, rates, strict=True)):
            _add_host(switch, k, name, rate, bridge.get(k, 0), burst_seconds)
            _shape_pairs(name, rate, [pair for pair in pairs if pair.source == k])
        for k in closed:
            _drop_incoming(switch, f"port{k}")
        yield Hosts(names)
    finally:
        cables.close()
        for name in (*names, switch):
            subprocess.run(["ip", "netns", "del", name], stderr=subprocess.DEVNULL, check=False)


def _add_uplink(switch: str, k: int, uplink: Uplink, cables: ExitStack) -> None:
    """Make bridge k, and join it to bridge 0."""
    if uplink.latency:
        cables.enter_context(_long_cables(switch, (f"out{k}", f"in{k}"), lambda end, _: [(1 - end, uplink.latency)]))
    else:
        _ip([f"link add out{k} type veth peer name in{k}"], switch)
    _ip([f"link add bridge{k} type bridge", f"link set bridge{k} up"], switch)
    _ip([f"link set out{k} master bridge{k} up", f"link set in{k} master bridge0 up"], switch)
    for device, rate in ((f"out{k}", uplink.send), (f"in{k}", uplink.receive)):
        _shape(switch, device, rate, max(2 * SEGMENTS[0], int(rate / 8 * BURST_SECONDS)), uplink.queue)


def _add_delaying_switch(switch: str, hosts: int, delays: dict[tuple[int, int], float], cables: ExitStack) -> None:
    """Make bridge k + 1 for each host k, and join them all by cables with the delay of each pair."""
    devices = [f"out{k}" for k in range(1, hosts + 1)]
    cables.enter_context(_long_cables(switch, devices, partial(_by_address, hosts, delays)))
    for k, device in enumerate(devices, 1):
        _ip([f"link add bridge{k} type bridge", f"link set bridge{k} up"], switch)
        _ip([f"link set {device} master bridge{k} up"], switch)


def _by_address(hosts: int, delays: dict[tuple[int, int], float], source: int, frame: bytes) -> list[tuple[int, float]]:
    """Send an IPv4 packet to the host that the last byte of its address names, and anything else (ARP) to all."""
    if frame[12:14] == b"\x08\x00" and 1 <= frame[33] <= hosts:
        target = frame[33] - 1
        return [(target, delays.get((source, target), 0.0))]
    return [(target, 0.0) for target in range(hosts) if target != source]


def _add_host(switch: str, k: int, name: str, rate: float, bridge: int, burst_seconds: float) -> None:
    burst = rate / 8 * burst_seconds
    segment = int(min(max(burst / 2, SEGMENTS[0]), SEGMENTS[1]))
    _ip([f"link add {INTERFACE} netns {name} type veth peer name port{k} netns {switch}"])
    _ip([f"link set port{k} gso_max_size {segment} master bridge{bridge} up"], switch)
    _ip([f"link set {INTERFACE} gso_max_size {segment} up", "link set lo up"], name)
    _ip([f"addr add 10.77.0.{k + 1}/24 dev {INTERFACE}"], name)
    _call("ip", "netns", "exec", name, "sysctl", "-qw", f"net.ipv4.tcp_congestion_control={CONGESTION}")
    for place, device in ((name, INTERFACE), (switch, f"port{k}")):
        _shape(place, device, rate, max(2 * segment, int(burst)))


def _shape_pairs(host: str, card: float, pairs: Sequence[Pair]) -> None:
    """Give the data for each of some hosts a class of its own below the card's, which they share in equal parts."""
    lines = []
    for pair in pairs:
        rate = min(pair.rate, card)
        burst = max(2 * SEGMENTS[0], int(rate / 8 * BURST_SECONDS))
        number = f"{0x100 + pair.target:x}"
        # Hardly any rate is guaranteed: a class borrows from the card, up to the rate of its pair.
        bucket = f"rate 1kbit ceil {rate:.0f}bit burst 1 cburst {burst} quantum {burst} prio 1"
        address = f"match ip dst 10.77.0.{pair.target + 1}/32"
        lines += [
            f"class add dev {INTERFACE} parent 1:10 classid 1:{number} htb {bucket}",
            f"qdisc add dev {INTERFACE} parent 1:{number} tbf rate {rate:.0f}bit burst {burst} limit {QUEUE}",
            f"filter add dev {INTERFACE} parent 1: protocol ip prio 3 u32 {address} flowid 1:{number}",
        ]
    if lines:
        _call("tc", "-n", host, "-batch", "-", lines=lines)


def _shape(place: str, device: str, rate: float, burst: int, queue: int = QUEUE) -> None:
    """Limit what a device sends: one token bucket, from which acknowledgements take first.

    Behind a queue full of data they would hold up what comes the other way, which the fair queues of real network
    cards prevent.
    """
    bucket = f"ceil {rate:.0f}bit burst {burst} cburst {burst} quantum 60000"
    lines = (
        f"qdisc add dev {device} root handle 1: htb default 2",
        f"class add dev {device} parent 1: classid 1:10 htb rate {rate:.0f}bit {bucket}",
        f"class add dev {device} parent 1:10 classid 1:1 htb rate {rate / 4:.0f}bit {bucket} prio 0",
        f"class add dev {device} parent 1:10 classid 1:2 htb rate {rate * 3 / 4:.0f}bit {bucket} prio 1",
        f"qdisc add dev {device} parent 1:1 handle 21: bfifo limit {QUEUE}",
        # This one cuts up the large segments of faster hosts.
        f"qdisc add dev {device} parent 1:2 handle 22: tbf rate {rate:.0f}bit burst {burst} limit {queue}",
        # Packets of less than 96 bytes, headers included. gloo's notices have 100, and must not overtake their stream.
        f"filter add dev {device} parent 1: protocol ip prio 2 u32 match u16 0x0000 0xffc0 at 2 flowid 1:1",
        f"filter add dev {device} parent 1: protocol ip prio 2 u32 match u16 0x0040 0xffe0 at 2 flowid 1:1",
    )
    _call("tc", "-n", place, "-batch", "-", lines=lines)


def _drop_incoming(place: str, device: str) -> None:
    """Put TCP packets with SYN and without ACK into a queue that holds nothing."""
    opening = "match ip protocol 6 0xff match u8 0x02 0x12 at 33"
    lines = (
        f"class add dev {device} parent 1: classid 1:3 htb rate 1mbit",
        f"qdisc add dev {device} parent 1:3 handle 23: bfifo limit 1",
        f"filter add dev {device} parent 1: protocol ip prio 1 u32 {opening} flowid 1:3",
    )
    _call("tc", "-n", place, "-batch", "-", lines=lines)


@contextmanager
def _long_cables(
    place: str, devices: Sequence[str], route: Callable[[int, bytes], Iterable[tuple[int, float]]]
) -> Iterator[None]:
    """Join new TAP devices by a thread that delays every packet; not every kernel has netem.

    `route` gets the index of a device and a frame from it, and returns the indices that it goes to, with their delays.
    """
    ready, done = threading.Event(), threading.Event()

    def carry() -> None:
        _enter(place)  # this thread alone
        ends = [os.open("/dev/net/tun", os.O_RDWR) for _ in devices]
        for end, device in zip(ends, devices, strict=True):
            fcntl.ioctl(end, TUNSETIFF, struct.pack("16sH22x", device.encode(), TAP))
        ready.set()
        packets: list[tuple[float, int, int, bytes]] = []  # a heap of arrival, number, end and frame
        numbers = itertools.count()
        while not done.is_set():
            for end in select.select(ends, [], [], max(0, packets[0][0] - time.monotonic()) if packets else 0.1)[0]:
                frame = os.read(end, 2048)
                for target, delay in route(ends.index(end), frame):
                    heapq.heappush(packets, (time.monotonic() + delay, next(numbers), ends[target], frame))
            while packets and packets[0][0] <= time.monotonic():
                with suppress(OSError):  # the other end is not up yet
                    os.write(*heapq.heappop(packets)[2:])
        for end in ends:
            os.close(end)

    thread = threading.Thread(target=carry, daemon=True)
    thread.start()
    try:
        if not ready.wait(10):
            raise OSError("cannot make TAP devices, which latency needs")
        yield
    finally:
        done.set()
        thread.join()


def _ip(commands: Sequence[str], namespace: str | None = None) -> None:
    place = ["-n", namespace] if namespace else []
    _call("ip", *place, "-batch", "-", lines=commands)


def _call(*words: str, lines: Sequence[str] = ()) -> None:
    text = "".join(f"{line}\n" for line in lines)
    subprocess.run(words, input=text, text=True, check=True, capture_output=True, timeout=10)


def _on_host(names: Sequence[str], ranks_per_host: int, function: Callable[..., Any], arguments: Any) -> Any:
    number = int(os.environ["RANK"])
    host = names[number // ranks_per_host]
    _enter(host)
    # Real hosts share no cores. Here a thread of gloo that preempts the holder of its lock would spin for milliseconds.
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    from topokit_trainer.common.transport import shared_memory

    shared_memory._host = lambda: host  # ranks of different hosts share a machine here, but are to send messages
    os.environ.update(
        LOCAL_RANK=str(number % ranks_per_host),
        LOCAL_WORLD_SIZE=str(ranks_per_host),
        MASTER_ADDR=f"10.77.0.{int(names[0].rpartition('h')[2]) + 1}",
        MASTER_PORT=str(PORT),
        GLOO_SOCKET_IFNAME=INTERFACE,
    )
    del os.environ["TORCHELASTIC_USE_AGENT_STORE"]
    return function(*arguments)


def _enter(host: str) -> None:
    """Move this process, which has one thread, into a host: its network, and a host name of its own."""
    libc = ctypes.CDLL(None, use_errno=True)
    with open(f"/run/netns/{host}") as namespace:
        done = libc.setns(namespace.fileno(), CLONE_NEWNET) or libc.unshare(CLONE_NEWUTS)
    name = host.encode()
    if done or libc.sethostname(name, len(name)):
        error = ctypes.get_errno()
        raise OSError(error, f"cannot enter the host {host}: {os.strerror(error)}")
