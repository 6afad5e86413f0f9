"""Sites whose lighthouse is hard to reach, and sites that could not send heartbeats."""

import socket
import time
from contextlib import closing
from importlib.util import find_spec
from itertools import count
from multiprocessing.pool import ThreadPool
from unittest import mock

import pytest

from topokit.errors import TopokitError
from topokit_trainer.elastic.connections import registration
from topokit_trainer.elastic.connections.delegation import TorchftClient
from topokit_trainer.elastic.connections.host_port import joined_address
from topokit_trainer.elastic.connections.invitation import Invitation
from topokit_trainer.elastic.quorum import lighthouse
from topokit_trainer.elastic.quorum.lighthouse import Lighthouse, coordination, host_and_port
from topokit_trainer.elastic.quorum.reports import SiteReport
from topokit_trainer.elastic.site import access

from support.elastic.invited import LOOPBACK, WAIT, Loopback
from support.elastic.sites import FOREVER, train

pytestmark = [pytest.mark.integration, pytest.mark.skipif(not find_spec("torchft"), reason="needs the extra elastic")]

NAME = "lighthouse.invalid"
DEAD = "127.0.0.2"


@pytest.fixture
def run():
    server = coordination().LighthouseServer("127.0.0.1:0", 1, **FOREVER)
    inner = ("127.0.0.1", host_and_port(server.address())[1])
    with Loopback(inner) as run:
        run.callback(server.shutdown)
        run.plain_lighthouse = inner
        yield run


@pytest.mark.parametrize("invited", [True, False])
def test_a_site_trains_although_the_first_address_of_the_lighthouse_is_dead(run, monkeypatch, invited):
    look_up = socket.getaddrinfo
    connect = socket.create_connection
    ended = ThreadPool(1)  # of a daemon thread: a site that hangs does not hold up the suite
    run.callback(ended.close)

    def two_addresses(host, *rest, **named):
        hosts = [DEAD, "127.0.0.1"] if host == NAME else [host]
        return [entry for one in hosts for entry in look_up(one, *rest, **named)]

    def dropping(address, timeout):
        if address[0] in (DEAD, NAME):
            time.sleep(2 * WAIT)
            raise TimeoutError
        return connect(address, timeout)

    monkeypatch.setattr(socket, "getaddrinfo", two_addresses)
    monkeypatch.setattr(socket, "create_connection", dropping)
    port = run.invitation.address[1] if invited else run.plain_lighthouse[1]
    options = {"lighthouse": f"{NAME}:{port}", "invite": run.invitation.text() if invited else None}
    assert len(ended.apply_async(train, ["a"], options).get(WAIT)["batches"]) == 12


@pytest.mark.parametrize(
    ("invited", "listens", "why"),
    [(True, False, "connection refused"), (False, False, "connection refused"), (True, True, "opens and then stalls")],
)
def test_a_site_that_waits_for_the_lighthouse_says_why(run, monkeypatch, capfd, invited, listens, why):
    def tell_until_there_is_a_reason(message):
        print(message)
        if "last attempt" in message:
            monkeypatch.setattr(lighthouse, "PATIENCE", 0)

    monkeypatch.setattr(lighthouse.logger, "info", tell_until_there_is_a_reason)
    monkeypatch.setattr(access, "PATIENCE", 0)
    monkeypatch.setattr(registration, "DIAL_SECONDS", 0.2)
    address = run.enter_context(socket.create_server(LOOPBACK)).getsockname() if listens else run.closed_address()
    options = {"invite": Invitation(address).text()} if invited else {"lighthouse": joined_address(address)}
    with pytest.raises(TopokitError, match=rf"no lighthouse answers at .* \(last attempt: .*{why}"):
        train("a", timeout=0.5, **options)
    assert capfd.readouterr().out.count(why) == 1


def test_heartbeats_without_an_answer_are_described_as_a_stall(run, monkeypatch):
    """As on a path that drops large packets, where the first quorum's answer blocks the connection."""
    client = mock.Mock(**{"heartbeat.side_effect": TimeoutError})
    monkeypatch.setattr(coordination(), "LighthouseClient", lambda *_: client)
    monkeypatch.setattr(lighthouse, "PATIENCE", 0)
    monkeypatch.setattr(lighthouse, "GRACE", WAIT)
    with closing(Lighthouse(joined_address(run.plain_lighthouse), "a", 0.5)) as site:
        while client.heartbeat.call_count < 2:
            time.sleep(0.01)
        with pytest.raises(TopokitError, match=r"the connection opens and then stalls; .* lower MTU"):
            site.quorum(SiteReport(site="a", replica="a"))


def test_a_site_that_could_not_send_heartbeats_says_so(run, monkeypatch):
    said = []
    monkeypatch.setattr(lighthouse.logger, "info", said.append)
    report = SiteReport(site="a", replica="a")
    with closing(Lighthouse(joined_address(run.plain_lighthouse), "a", WAIT)) as client:
        client.quorum(report)
        monkeypatch.setattr(lighthouse, "time", mock.Mock(monotonic=count(time.monotonic(), 1000).__next__))
        deadline = time.monotonic() + WAIT
        while not said and time.monotonic() < deadline:
            time.sleep(0.01)
    assert "this site sent no heartbeat for" in said[0]
    assert "--heartbeat-timeout" in said[0]


@pytest.mark.slow
def test_after_a_restart_of_the_lighthouse_the_first_quorum_waits_for_a_far_site(monkeypatch):
    def connect_late(address, site, timeout):
        time.sleep(2.5 if site == "far" else 0)  # five round trips of 0.5 s
        return TorchftClient(address, site, timeout)

    monkeypatch.setattr(lighthouse, "TorchftClient", connect_late)
    with Loopback() as stack, ThreadPool(2) as pool:
        address = joined_address(stack.closed_address())
        clients = {site: stack.enter_context(closing(Lighthouse(address, site, WAIT))) for site in ("near", "far")}
        asked = [pool.apply_async(one.quorum, [SiteReport(site=site, replica=site)]) for site, one in clients.items()]
        time.sleep(0.5)
        stack.callback(coordination().LighthouseServer(address, 1, **FOREVER).shutdown)
        assert {report.site for report in asked[0].get(WAIT)} == {"near", "far"}
