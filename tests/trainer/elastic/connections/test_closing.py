"""Sites close every socket that they open, however they leave."""

import socket
import time
from contextlib import closing

import pytest

from topokit_trainer.elastic.connections import routes

from support.elastic.invited import WAIT, Loopback, read
from support.elastic.threads import EVERY, Killed, on_send, run_sites

pytestmark = pytest.mark.integration


@pytest.fixture
def opened(monkeypatch):
    """Return the list of all new sockets. It keeps the garbage collector from closing them."""
    sockets = []
    initialize = socket.socket.__init__

    def recorded(self, *arguments, **options):
        initialize(self, *arguments, **options)
        sockets.append(self)

    monkeypatch.setattr(socket.socket, "__init__", recorded)
    return sockets


def assert_all_close(sockets):
    """Wait for the threads of the connections, which end soon after their endpoint."""
    assert sockets
    deadline = time.monotonic() + WAIT
    while still_open := [one for one in sockets if one.fileno() >= 0]:
        assert time.monotonic() < deadline, still_open
        time.sleep(0.01)


@pytest.mark.parametrize("invited", [False, True])
def test_a_closed_endpoint_opens_no_connection(opened, invited):
    with Loopback() as run:
        run.streams["data"] = [b"abc"]
        endpoint, _ = run.add("a", invited=invited)
        _, peer = run.add("b", invited=invited)
        assert read(endpoint, peer, "data", 3) == b"abc"
        endpoint.close()
        with pytest.raises(ConnectionError, match="the endpoint is closed"):
            endpoint.download(peer, "data")
    assert_all_close(opened)


def test_a_relayed_download_outlasts_its_endpoint_and_then_closes(opened, monkeypatch):
    monkeypatch.setattr(routes, "HEAD_START", WAIT)  # closed ports refuse at once
    with Loopback() as run:
        run.streams["data"] = [b"abc"]
        endpoint, _ = run.add("a", reachable=False)
        _, peer = run.add("b", reachable=False)
        with closing(endpoint.download(peer, "data")) as download:
            endpoint.close()
            data = bytearray(3)
            download.fill(memoryview(data))
        assert data == b"abc"
    assert_all_close(opened)


def test_a_site_that_is_killed_in_a_round_and_its_peers_close_all(opened):
    def kill():
        raise Killed

    def prepare(site):
        if site.at("c", EVERY + 1):
            on_send(site.mixer, 1, kill)

    sites = run_sites("abc", topology="complete", hook=prepare)
    assert [site.step for site in sites.values()] == [3 * EVERY, 3 * EVERY, 2 * EVERY]
    assert_all_close(opened)
