"""Exchanges between two ends: exact, in both directions, and over at once when the other end is gone."""

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from unittest import mock

import pytest
import torch

from topokit_trainer.common.transport.peer_link import PeerLink


@contextmanager
def connection():
    """Both ends of a connection; waits end after a minute."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        here = PeerLink(socket.create_connection(listener.getsockname(), 60.0))
        there = PeerLink(listener.accept()[0])
    there.connection.settimeout(60.0)
    yield here, there
    here.close()
    there.close()


@pytest.fixture
def ends():
    with connection() as both:
        yield both


def values(seed):
    generator = torch.Generator().manual_seed(seed)
    shapes = [((1,), torch.float32), ((3, 7), torch.bfloat16), ((0,), torch.int64), ((3_000_000,), torch.float64)]
    return [torch.randn(shape, generator=generator).to(dtype) for shape, dtype in shapes]


def test_exchange_swaps_the_tensors_of_both_ends(ends):
    with ThreadPoolExecutor(2) as pool:
        for _ in range(2):
            seen = [pool.submit(end.exchange, values(seed)) for seed, end in enumerate(ends)]
            for found, other in zip(seen, (1, 0), strict=True):
                assert all(map(torch.equal, found.result(), values(other)))
            assert [end.receive_json() for end in ends] == [{}, {}]


@pytest.mark.gpu
def test_the_sending_thread_does_not_read_from_the_gpu():
    """That thread has the default stream, which does not wait for the stream that computes the values."""
    with connection() as (here, there), mock.patch.object(here, "send", wraps=here.send) as send:
        there.send([torch.ones(3)])
        there.send_json({})
        [seen] = here.exchange([torch.full((3,), 2.0, device="cuda")])
        assert there.receive([torch.empty(3)])[0].tolist() == [2.0] * 3
    assert (seen.device.type, seen.tolist()) == ("cuda", [1.0] * 3)
    assert [sent.device.type for sent in send.call_args.args[0]] == ["cpu"]


def test_json_messages_and_tensors_arrive_unchanged(ends):
    here, there = ends
    here.send_json({"purpose": "fetch"})
    assert there.receive_json() == {"purpose": "fetch"}
    with ThreadPoolExecutor(1) as pool:
        given = pool.submit(there.send, values(5))
        assert all(map(torch.equal, here.receive(values(6)), values(5)))
        given.result()


@pytest.mark.parametrize("received", [False, True])
def test_exchange_fails_without_an_acknowledgement(ends, received):
    here, there = ends
    small = [torch.ones(3)]
    if received:  # all but the acknowledgement
        there.send(small)
    there.close()

    def exchange_and_confirm():
        here.exchange(small)
        here.receive_json()

    with pytest.raises(OSError, match=r"closed|reset|[Pp]ipe"):
        exchange_and_confirm()


def test_a_message_that_a_timeout_interrupts_arrives_on_the_detached_link(ends):
    here, there = ends
    there._send_all_bytes(b'{"a"')
    here.connection.settimeout(0.05)
    with pytest.raises(TimeoutError):
        here.receive_json()
    with closing(here.detach()) as detached:
        here.close()
        detached.connection.settimeout(60.0)
        there._send_all_bytes(b": 1}\n{}")
        there.close()
        assert detached.receive_json() == {"a": 1}
        with pytest.raises(ConnectionError, match="closed"):  # the second message is incomplete
            detached.receive_json()


def test_tensors_that_arrive_together_with_a_message_are_not_lost(ends):
    here, there = ends
    sent = [torch.arange(3.0), torch.arange(2000.0)]
    there.send_json({})
    there.send(sent)
    assert here.receive_json() == {}
    assert all(map(torch.equal, here.receive(sent), sent))


def test_a_silent_peer_causes_a_timeout(ends):
    ends[0].connection.settimeout(0.1)
    with pytest.raises(TimeoutError):
        ends[0].exchange(values(0))


def test_a_message_that_is_not_json_raises_connection_error(ends):
    ends[0]._send_all_bytes(b"GET / HTTP/1.1\r\n")
    with pytest.raises(ConnectionError, match="not a rank of this run"):
        ends[1].receive_json()
