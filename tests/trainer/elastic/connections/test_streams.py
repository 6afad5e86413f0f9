"""Streams arrive whole by every route and on any number of connections, or fail; they are never wrong."""

import random
import threading
import time
from collections import Counter
from concurrent.futures import Future, wait
from contextlib import closing, suppress
from itertools import chain, repeat
from types import SimpleNamespace

import pytest

from topokit.errors import InputError
from topokit_trainer.elastic.connections import downloads, meetings, routes
from topokit_trainer.elastic.connections.connection import ACCEPTED, StreamRequest, in_background
from topokit_trainer.elastic.connections.invitation import Invitation
from topokit_trainer.elastic.connections.listener import Listener
from topokit_trainer.elastic.connections.pool import Width
from topokit_trainer.elastic.connections.routes import Peer
from topokit_trainer.elastic.connections.uploads import END, FRAME, LARGEST_FRAME

from support.elastic.invited import LOOPBACK, WAIT, Loopback, read

pytestmark = pytest.mark.integration

DATA = random.Random(0).randbytes(1 << 20)


@pytest.fixture
def run(monkeypatch):
    monkeypatch.setattr(routes, "HEAD_START", WAIT)  # closed ports refuse at once here, so no race decides
    monkeypatch.setattr(Width, "count", lambda *_: None)  # nor does a measured rate
    with Loopback() as run:
        run.streams["data"] = [DATA[:5], b"", DATA[5:]]
        yield run


def pool_of(endpoint, peer):
    return endpoint._pools[peer]


def wait_until(condition):
    deadline = time.monotonic() + WAIT
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


def widen(endpoint, peer, connections):
    read(endpoint, peer, "data", len(DATA))
    pool = pool_of(endpoint, peer)
    pool.width.wanted = connections
    return pool


@pytest.mark.parametrize(
    ("reachable", "way", "relayed"),
    [
        ("abc", routes.DIRECT, {}),
        ("b", routes.DIRECT, {}),
        ("a", routes.REVERSED, {}),
        ("c", routes.SITE_RELAY, {"b": "c"}),
        ("", routes.GATEWAY_RELAY, {"b": ""}),
    ],
)
def test_the_best_route_is_found_and_carries_several_connections(run, monkeypatch, reachable, way, relayed):
    monkeypatch.setattr(routes, "GRACE", WAIT if way == routes.REVERSED else 0)
    (a, _), (_, b), (_, c) = (run.add(name, name in reachable) for name in "abc")
    a.set_peers([b, c])
    if way == routes.SITE_RELAY:  # no race with the gateway either
        monkeypatch.setattr(run.gateway._meetings, "relay", lambda *_: None)
    pool = widen(a, b, 4)
    assert read(a, b, "data", len(DATA)) == DATA
    assert (pool.route.way, a.relayed()) == (way, relayed)
    wait_until(lambda: len(pool._idle) >= 4)
    assert run.asked == ["data", "data"]


def test_a_relay_that_has_left_is_replaced(run, monkeypatch):
    monkeypatch.setattr(routes, "GRACE", 0)
    (a, _), (_, b), (relay, c) = (run.add(name, name == "c") for name in "abc")
    a.set_peers([b, c])
    with monkeypatch.context() as patch:
        patch.setattr(run.gateway._meetings, "relay", lambda *_: None)
        assert read(a, b, "data", len(DATA)) == DATA
    assert a.relayed() == {"b": "c"}
    relay.close()
    a.set_peers([b])
    assert read(a, b, "data", len(DATA)) == DATA
    assert a.relayed() == {"b": ""}


def test_a_better_route_is_awaited(monkeypatch):
    monkeypatch.setattr(routes, "GRACE", WAIT)
    attempts = {routes.PeerRoute(way): Future() for way in (routes.DIRECT, routes.SITE_RELAY, routes.GATEWAY_RELAY)}
    direct, by_site, by_gateway = attempts.values()
    by_gateway.set_result("connection")
    best = in_background(lambda: routes._best_of(attempts))
    assert not wait([best], 0.05).done
    by_site.set_result("connection")
    direct.set_exception(TimeoutError())
    assert best.result(WAIT).way == routes.SITE_RELAY


def test_another_site_at_the_same_private_address_is_not_taken_for_the_peer(run):
    (a, _), (sender, b), (other, c) = (run.add(name) for name in "abc")
    assert read(a, b._replace(address=c.address), "data", len(DATA)) == DATA
    assert (other.bytes_sent, sender.bytes_sent > len(DATA)) == (0, True)


def test_connections_serve_one_transfer_after_the_other(run):
    (a, _), (_, b) = run.add("a"), run.add("b")
    proxy = run.proxy(b.address)
    b = b._replace(address=proxy.address)
    pool = widen(a, b, 8)
    wait_until(lambda: pool._idle)
    for _ in range(5):
        assert read(a, b, "data", len(DATA)) == DATA
        wait_until(lambda: len(pool._idle) == 8)
    assert proxy.connections == 8


def test_connections_that_a_nat_has_forgotten_are_replaced(run, monkeypatch):
    (a, _), (_, b) = run.add("a"), run.add("b")
    proxy = run.proxy(b.address)
    b = b._replace(address=proxy.address)
    pool = widen(a, b, 1)
    wait_until(lambda: pool._idle)
    proxy.forget()
    monkeypatch.setattr(downloads, "RETRY_SHARE", 0.001)
    assert read(a, b, "data", len(DATA)) == DATA
    assert proxy.connections == 2


@pytest.mark.slow
def test_a_relayed_peer_is_found_again_after_its_nat_has_forgotten_everything(run):
    proxy = run.proxy(run.invitation.address)
    a, _ = run.add("a", reachable=False, timeout=5)
    _, b = run.add("b", reachable=False, through=proxy.address)

    def arrives():
        with suppress(OSError):
            assert read(a, b, "data", len(DATA)) == DATA
            return True
        return False

    wait_until(arrives)
    proxy.forget()  # also the registration, by which the peer is called
    wait_until(arrives)


def test_a_restarted_gateway_relays_again_unless_its_invitation_is_new(run, monkeypatch):
    monkeypatch.setattr(routes, "GRACE", 0)
    (a, _), (callee, b) = run.add("a", reachable=False), run.add("b", reachable=False)
    assert read(a, b, "data", len(DATA)) == DATA
    run.gateway.close()
    wait_until(lambda: not a.registration.wait(0) and not callee.registration.wait(0))
    run.start_gateway(run.invitation)
    assert callee.registration.wait(WAIT)
    assert read(a, b, "data", len(DATA)) == DATA
    run.gateway.close()
    wait_until(lambda: not a.registration.wait(0))
    run.start_gateway(Invitation(run.invitation.address))
    with pytest.raises(InputError, match="has another invitation"):
        a.registration.wait(WAIT)


def test_a_relayed_peer_that_is_gone_is_given_up_and_found_after_its_restart(run, monkeypatch):
    monkeypatch.setattr(routes, "GRACE", 0)
    (a, _), (gone, b) = run.add("a", reachable=False), run.add("b", reachable=False)
    assert read(a, b, "data", len(DATA)) == DATA
    gone.close()
    with monkeypatch.context() as patch:
        patch.setattr(meetings, "MEETING_SECONDS", 0.05)
        with pytest.raises(ConnectionError):
            read(a, b, "data", len(DATA))
    _, b = run.add("b again", reachable=False)
    assert read(a, b, "data", len(DATA)) == DATA


def test_a_reader_that_is_behind_limits_the_memory(run, monkeypatch):
    monkeypatch.setattr(downloads, "AHEAD", LARGEST_FRAME)
    (a, _), (_, b) = run.add("a", invited=False), run.add("b", invited=False)
    widen(a, b, 4)
    run.streams["long"] = repeat(DATA, 8)
    with closing(a.download(b, "long")) as download:
        data = bytearray(len(DATA))
        for _ in range(8):
            wait_until(lambda: download._frames or download._rest)
            assert sum(map(len, download._frames.copy().values())) <= LARGEST_FRAME
            download.fill(memoryview(data))
            assert data == DATA
        with pytest.raises(ConnectionError):
            download.fill(memoryview(data))


def test_silence_ends_a_download(run):
    release = threading.Event()
    run.streams["stalls"] = chain([b"some"], iter(release.wait, True))
    (a, _), (_, b) = run.add("a", timeout=0.2), run.add("b")
    with pytest.raises(TimeoutError):
        read(a, b, "stalls", 5)
    release.set()


def serve_frames(run, frames):
    """Return a peer that answers each request with the next of some bytes, and hangs up."""

    def admit(connection, _):
        with closing(connection):
            connection.write(ACCEPTED)
            connection.receive(StreamRequest)
            connection.write(FRAME.pack(0, 0))
            for part in frames.pop():
                connection.write(part)

    listener = run.enter_context(closing(Listener(LOOPBACK, None, admit)))
    return Peer("b", "b", ("127.0.0.1", listener.port))


def test_signs_of_life_do_not_hide_a_lost_frame(run, monkeypatch):
    monkeypatch.setattr(downloads, "RETRY_SHARE", 2)
    signs = (time.sleep(0.01) or FRAME.pack(2, 0) for _ in repeat(None))
    peer = serve_frames(run, [chain([FRAME.pack(1, 1) + b"x"], signs)])
    with pytest.raises(TimeoutError):
        read(run.add("a", invited=False, timeout=0.2)[0], peer, "", 2)


def test_fuzzed_frames_give_the_right_bytes_or_an_error(run):
    generator = random.Random(0)
    frames = []
    peer = serve_frames(run, frames)
    endpoint, _ = run.add("a", invited=False)
    outcomes = Counter()
    for trial in range(150):
        parts = [(offset, 10) for offset in generator.sample(range(0, 40, 10), 4)]
        odd = (generator.choice([0, 5, 10, 41, 1000]), generator.choice([0, END, -2, 5, LARGEST_FRAME + 1, 2**31 - 1]))
        parts.insert(generator.randrange(5), odd)
        data = b"".join(FRAME.pack(at, size) + DATA[at : at + size] * (0 < size <= 10) for at, size in parts)
        frames[:] = [[data[: generator.randrange(len(data))] if trial % 4 == 0 else data]]
        endpoint.set_peers([])  # no connection of an earlier trial
        try:
            assert read(endpoint, peer, "", 40) == DATA[:40]
            outcomes["whole"] += 1
        except ConnectionError:
            outcomes["refused"] += 1
    assert min(outcomes["whole"], outcomes["refused"]) > 15


@pytest.mark.parametrize(("share", "connections"), [(1, 1), (0.9, 1), (0.5, 4), (0.1, 16), (0.01, 32)])
def test_as_many_connections_as_help(share, connections):
    """One connection gets a share of a link of 10 MB/s."""
    found = Width()
    found.note_round_trip(0.1)
    for _ in range(3000):
        found.count(found.wanted, 32_000, 32_000 / (1e7 * min(1, share * found.wanted)))
    assert found.wanted == connections


@pytest.mark.parametrize(("round_trip", "connections"), [(0.001, 1), (0.05, 4)])
def test_connections_are_dropped_if_the_link_is_shorter_than_the_first_request_suggested(round_trip, connections):
    found = Width()
    found.note_round_trip(0.06)
    for _ in range(100):
        found.count(found.wanted, 32_000, 32_000 / (125_000 if found.wanted == 1 else 200_000))
    assert found.wanted == 4
    found.note_round_trip(round_trip)
    assert found.wanted == connections


def test_transfers_do_not_compete_for_a_full_card_with_more_connections():
    """Two transfers share 2 Mbit/s, in proportion to their numbers of connections."""
    transfers = [Width(), Width()]
    used = set()
    for transfer in transfers:
        transfer.note_round_trip(0.005)
    for _ in range(100):
        for transfer in transfers:
            rate = 250_000 * transfer.wanted / sum(one.wanted for one in transfers)
            transfer.count(transfer.wanted, 32_000, 32_000 / rate)
            used.add(transfer.wanted)
    assert used == {1}


@pytest.mark.parametrize(("share", "connections"), [(1, 1), (0.1, 16), (0.01, 32)])
def test_the_number_of_connections_does_not_drift_over_a_day(monkeypatch, share, connections):
    """Each measurement of the rate is off by about 10 %."""
    generator = random.Random(0)
    clock = SimpleNamespace(monotonic=lambda: now)
    monkeypatch.setattr("topokit_trainer.elastic.connections.pool.time", clock)
    found = Width()
    found.note_round_trip(0.1)
    used = Counter()
    for now in range(0, 86_400, 5):  # noqa: B007
        found.count(found.wanted, 1e7 * min(1, share * found.wanted) * generator.lognormvariate(0, 0.1), 1)
        used[found.wanted] += 1
    assert used[connections] > 0.6 * used.total()
