"""The gateway holds the torchft clients of invited sites."""

import platform
import sys
from contextlib import closing
from importlib.util import find_spec
from threading import Event

import pytest

from topokit.errors import InputError, TopokitError
from topokit_cli.main import main
from topokit_trainer.elastic.connections import delegation, gateway
from topokit_trainer.elastic.connections.clock import after
from topokit_trainer.elastic.connections.connection import Greeting, QuorumRequest, in_background
from topokit_trainer.elastic.connections.delegation import TorchftClient
from topokit_trainer.elastic.quorum import lighthouse
from topokit_trainer.elastic.quorum.lighthouse import Lighthouse
from topokit_trainer.elastic.quorum.reports import SiteReport

from support.elastic.invited import WAIT, Loopback, run_of
from support.elastic.sites import train

pytestmark = [pytest.mark.integration, pytest.mark.skipif(not find_spec("torchft"), reason="needs the extra elastic")]


def ask(run, site, timeout=WAIT, through=None, **fields):
    """Return the future of the reports of the site's quorum."""
    registration = run.add(site, through=through)[0].registration
    client = run.enter_context(closing(Lighthouse("127.0.0.1:1", site, timeout, registration)))
    return in_background(lambda: client.quorum(SiteReport(site=site, replica=site, **fields)))


def connection_of(run, site):
    return run.enter_context(closing(run.add(site)[0].registration.dial(Greeting(purpose="quorum", name=site))))


@pytest.fixture
def calls(monkeypatch):
    """Tell when a call of torchft's quorum has begun, and when one has failed."""
    began, failed = Event(), Event()
    quorum = TorchftClient.quorum

    def watched(*arguments):
        began.set()
        try:
            return quorum(*arguments)
        except OSError:
            failed.set()
            raise

    monkeypatch.setattr(TorchftClient, "quorum", watched)
    return began, failed


def test_an_invited_site_gets_the_same_quorum_as_a_client_of_torchft(monkeypatch):
    monkeypatch.setattr(lighthouse, "FEWEST_SITES", 2)  # so that the long report is sent whole
    long_text = 'a "line"\né\u2028' * 30_000
    own = SiteReport(site="b", replica="b").model_dump_json()
    with run_of(2) as run:
        invited = ask(run, "a", leaves=long_text)
        members = TorchftClient(run.plain_lighthouse, "b", WAIT).quorum(0, own)
        assert invited.result(WAIT) == [SiteReport.model_validate_json(member.report) for member in members]
    assert [report.leaves for report in invited.result()] == [long_text, ""]


def test_a_stopped_site_is_dropped_although_its_connection_is_open():
    with run_of(1, heartbeat_timeout_ms=500) as run:
        stopped = connection_of(run, "stopped")
        stopped.write(b"\n")
        assert stopped.read(1, after(WAIT)) == b"\n"
        assert [report.site for report in ask(run, "a").result(WAIT)] == ["a"]
        assert stopped.is_quiet()


def test_a_part_of_a_report_counts_as_a_heartbeat():
    with run_of(1) as run:
        slow = connection_of(run, "slow")
        for part in (b'{"number"', b": 1"):
            slow.write(part)
            assert slow.read(1, after(WAIT)) == b"\n"


def test_the_call_of_a_killed_site_is_cancelled(calls):
    began, failed = calls
    with run_of(2) as run:
        killed = connection_of(run, "killed")
        killed.write(QuorumRequest(number=1, step=0, report="").model_dump_json().encode() + b"\n")
        assert began.wait(WAIT)
        killed.close()
        assert failed.wait(WAIT)


@pytest.mark.parametrize("line", [b"{}\n", b"\xff\n", b" " * 2000], ids=["no request", "no text", "too long"])
def test_a_bad_line_ends_only_its_own_connection(monkeypatch, line):
    monkeypatch.setattr(delegation, "LONGEST_QUORUM", 1000)
    with run_of(1, join_timeout_ms=1, heartbeat_timeout_ms=500) as run:
        bad = connection_of(run, "bad")
        bad.write(line)
        with pytest.raises(ConnectionError):
            bad.read(1000, after(WAIT))
        assert [report.site for report in ask(run, "a").result(WAIT)] == ["a"]


@pytest.mark.parametrize("fault", ["a NAT forgets the connection", "the gateway restarts"])
def test_a_waiting_site_reconnects_and_asks_again(monkeypatch, calls, fault):
    monkeypatch.setattr(lighthouse, "GRACE", 0)
    began, _ = calls
    with run_of(2) as run:
        proxy = run.proxy(run.invitation.address)
        first = ask(run, "a", timeout=1 if "NAT" in fault else WAIT, through=proxy.address)
        assert began.wait(WAIT)
        began.clear()
        if "NAT" in fault:
            proxy.forget()
        else:
            run.gateway.close()
            run.start_gateway(run.invitation)
        assert began.wait(WAIT)
        second = ask(run, "b")
        assert [report.site for report in second.result(WAIT)] == ["a", "b"]
        assert first.result(WAIT) == second.result()


@pytest.mark.parametrize("version", [1, 3])
def test_a_site_says_that_the_lighthouse_has_another_version(monkeypatch, version):
    monkeypatch.setattr(gateway, "GATEWAY_VERSION", version)
    with Loopback() as run, pytest.raises(InputError, match="runs another version of topokit than this site; install"):
        train("a", invite=run.invitation.text())


@pytest.mark.parametrize(("machine", "why"), [("x86_64", "pip install"), ("arm64", "only on Linux on x86-64")])
def test_without_torchft_the_lighthouse_and_an_uninvited_site_say_what_they_need(monkeypatch, capsys, machine, why):
    monkeypatch.setitem(sys.modules, "torchft.coordination", None)
    monkeypatch.setattr(platform, "machine", lambda: machine)
    assert main(["lighthouse", "--bind", "127.0.0.1:0"]) == 1
    said = " ".join(capsys.readouterr().err.split())
    assert all(words in said for words in ("topokit lighthouse needs torchft", why, "can still be a site"))
    with Loopback() as run, pytest.raises(TopokitError, match=rf"without an invitation needs torchft.*{why}.*--invite"):
        train("a", lighthouse=f"127.0.0.1:{run.closed_address()[1]}")
