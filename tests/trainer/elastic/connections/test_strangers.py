"""Strangers get nothing, requests have limits, and recorded traffic shows nothing."""

import random
import socket
import ssl
from contextlib import ExitStack, closing

import pytest

from topokit_trainer.elastic.connections import connection, listener, routes
from topokit_trainer.elastic.connections.connection import (
    ACCEPTED,
    LONGEST_GREETING,
    LONGEST_REQUEST,
    Call,
    Greeting,
    StreamRequest,
)
from topokit_trainer.elastic.connections.invitation import Invitation, tls_of

from support.elastic.invited import LOOPBACK, WAIT, Loopback, answer_to, framed, read

pytestmark = pytest.mark.integration

MODEL = random.Random(0).randbytes(100_000)
FETCH = Greeting(purpose="fetch", name="b")
REQUEST = StreamRequest(transfer="1", path="model")


@pytest.fixture
def run():
    with Loopback() as run:
        run.streams["model"] = [MODEL]
        run.fetcher, _ = run.add("a")
        run.sender, run.peer = run.add("b")
        yield run
        assert read(run.fetcher, run.peer, "model", len(MODEL)) == MODEL


def trusting(context):
    """Let a client accept any listener, so that it is the listener that has to refuse."""
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def of_an_old_version(run):
    context = tls_of(run.invitation).client
    context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_2
    return context


STRANGERS = {
    "no TLS": lambda _: None,
    "no invitation": lambda _: trusting(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)),
    "another invitation": lambda run: trusting(tls_of(Invitation(run.invitation.address)).client),
    "TLS 1.2": of_an_old_version,
}


@pytest.mark.parametrize("name", STRANGERS)
def test_strangers_get_nothing(run, name):
    context = STRANGERS[name](run)
    answers = [answer_to(run.peer.address, framed(FETCH, REQUEST), context)]
    for purpose in ("register", "quorum", "lighthouse", "ask"):
        greeting = Greeting(purpose=purpose, name="stranger")
        answers.append(answer_to(run.invitation.address, framed(greeting, Call()), context))
    assert max(map(len, answers)) <= (7 if context is None else 0)  # an alert of TLS
    assert (run.asked, run.sender.bytes_sent) == ([], 0)
    assert set(run.gateway._registered) == {"a", "b"}


def test_the_same_bytes_from_a_member_get_the_model(run):
    answer = answer_to(run.peer.address, framed(FETCH, REQUEST, b"end"), tls_of(run.invitation).client)
    assert MODEL[:1000] in answer


def test_a_member_does_not_talk_to_a_strange_listener(run):
    greetings = []
    other = tls_of(Invitation(LOOPBACK))
    other.server.verify_mode = ssl.CERT_NONE
    with closing(listener.Listener(LOOPBACK, other, lambda _, greeting: greetings.append(greeting))) as strange:
        address = ("127.0.0.1", strange.port)
        with pytest.raises(ssl.SSLCertVerificationError):
            connection.dial(address, tls_of(run.invitation), FETCH, WAIT)
        assert connection.speaks_tls(address, WAIT)
    assert not greetings


OVERSIZED = {
    "greeting": ((LONGEST_GREETING + 1).to_bytes(4, "little"), b""),
    "request": (framed(FETCH) + (LONGEST_REQUEST + 1).to_bytes(4, "little"), ACCEPTED),
}
STALLED = {
    "greeting that never begins": (b"", b""),
    "greeting": (framed(FETCH)[:-1], b""),
    "length of a request": (framed(FETCH) + b"\1", ACCEPTED),
    "request": (framed(FETCH, REQUEST)[:-1], ACCEPTED),
}


@pytest.mark.parametrize("name", OVERSIZED)
def test_oversized_messages_are_dropped_unread(run, monkeypatch, name):
    monkeypatch.setattr(listener, "GREETING_SECONDS", 10 * WAIT)
    monkeypatch.setattr(connection, "MESSAGE_SECONDS", 10 * WAIT)
    data, answer = OVERSIZED[name]
    assert answer_to(run.peer.address, data, tls_of(run.invitation).client) == answer


@pytest.mark.parametrize("name", STALLED)
def test_stalled_messages_are_dropped(run, name):
    data, answer = STALLED[name]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(*((connection, "MESSAGE_SECONDS") if answer else (listener, "GREETING_SECONDS")), 0.1)
        assert answer_to(run.peer.address, data, tls_of(run.invitation).client) == answer
    assert not run.asked


def test_a_stalled_handshake_is_dropped(run):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(listener, "GREETING_SECONDS", 0.1)
        assert answer_to(run.invitation.address, b"\x16\x03\x01") == b""


def test_idle_strangers_are_limited_and_do_not_lock_members_out(run, monkeypatch):
    monkeypatch.setattr(listener, "MOST_STRANGERS", 4)
    monkeypatch.setattr(listener, "GREETING_SECONDS", 10 * WAIT)
    with ExitStack() as stack:
        idle = [stack.enter_context(socket.create_connection(run.peer.address, WAIT)) for _ in range(10)]
        assert [one.recv(1) for one in idle[:6]] == [b""] * 6
        assert read(run.fetcher, run.peer, "model", len(MODEL)) == MODEL


def mutated(data, generator):
    data = bytearray(data)
    for _ in range(generator.randrange(1, 3)):
        place = generator.randrange(len(data))
        data[place : place + generator.randrange(3)] = generator.choice([b"", b"\0", b"\xff", b'"', b"[" * 300, b"9"])
    return bytes(data)


@pytest.mark.parametrize("trials", [300, pytest.param(10_000, marks=pytest.mark.slow)])
@pytest.mark.parametrize("message", [FETCH, REQUEST, Call(callee="b", token="t", host="::1", port=1)], ids=type)
def test_fuzzed_and_truncated_messages_are_read_or_refused(message, trials):
    generator = random.Random(0)
    text = message.model_dump_json().encode()
    refused = 0
    for trial in range(trials):
        data = framed(mutated(text, generator)) if trial % 2 else mutated(framed(text), generator)
        near, far = socket.socketpair()
        with far:
            far.sendall(data[: generator.randrange(len(data))] if trial % 7 == 0 else data)
        with closing(connection.Connection(near)) as reader:
            try:
                assert isinstance(reader.receive(type(message)), type(message))
            except ConnectionError:
                refused += 1
    assert trials / 2 < refused < trials


@pytest.mark.parametrize("invited", [True, False])
def test_recorded_traffic_shows_the_model_only_without_an_invitation(run, invited):
    (fetcher, _), (_, peer) = run.add("c", invited=invited), run.add("d", invited=invited)
    proxy = run.proxy(peer.address)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(routes, "HEAD_START", WAIT)
        assert read(fetcher, peer._replace(address=proxy.address), "model", len(MODEL)) == MODEL
    assert sum(map(len, proxy.recorded)) > len(MODEL)
    seen = [proxy.has_seen(part) for part in (b"model", MODEL[:16], MODEL[50_000:50_016])]
    assert seen == [not invited] * 3
