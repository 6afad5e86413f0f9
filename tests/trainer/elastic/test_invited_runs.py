"""Runs with an invitation: the real lighthouse behind its gateway, and sites that nobody can reach."""

import pickle
import signal
import ssl
from contextlib import closing
from dataclasses import replace
from importlib.util import find_spec
from multiprocessing.pool import ThreadPool
from types import SimpleNamespace

import numpy as np
import pytest
from numpy.testing import assert_allclose

from topokit.errors import InputError
from topokit_cli.commands import lighthouse as command
from topokit_cli.main import main
from topokit_trainer.elastic.connections import routes
from topokit_trainer.elastic.connections.clock import after
from topokit_trainer.elastic.connections.connection import Greeting, StreamRequest, dial
from topokit_trainer.elastic.connections.host_port import joined_address
from topokit_trainer.elastic.connections.invitation import Invitation, tls_of
from topokit_trainer.elastic.connections.routes import Peer
from topokit_trainer.elastic.quorum.lighthouse import coordination, host_and_port
from topokit_trainer.elastic.quorum.log import read_log
from topokit_trainer.elastic.routing import schedules
from topokit_trainer.elastic.site import access
from topokit_trainer.elastic.site.access import Access
from topokit_trainer.elastic.transfers.outbox import Outbox

from support.elastic.invited import WAIT, Loopback, answer_to, framed, read
from support.elastic.sites import CONTEXT, FEW, FOREVER, by_equations, led_site, processes, relayed_shards, train
from support.elastic.threads import without_optimizer_hook
from support.processes.ranks import run_ranks

pytestmark = [pytest.mark.integration, pytest.mark.skipif(not find_spec("torchft"), reason="needs the extra elastic")]


@pytest.fixture
def run(monkeypatch):
    monkeypatch.setattr(schedules, "PREPARED", FEW)
    server = coordination().LighthouseServer("127.0.0.1:0", 2, **FOREVER)
    inner = ("127.0.0.1", host_and_port(server.address())[1])
    with Loopback(inner) as run:
        run.callback(server.shutdown)
        run.plain_lighthouse = inner
        yield run


def test_a_relayed_run_follows_its_equations_among_strangers_and_shows_nothing(run, tmp_path, monkeypatch, capfd):
    monkeypatch.setattr(routes, "GRACE", 0)
    proxy = run.proxy(run.invitation.address)
    invite = replace(run.invitation, address=proxy.address).text()
    ports = {site: run.closed_address() for site in "ab"}
    other_run = tls_of(Invitation(proxy.address)).client
    other_run.verify_mode = ssl.CERT_NONE
    messages = []
    checkpoints = []
    send = Outbox.send

    def recorded(outbox, peer, message):
        messages.append(message.numpy().tobytes())
        send(outbox, peer, message)

    def visit(mixer):
        if mixer.step == 5:
            greeting = Greeting(purpose="fetch", name=f"{mixer._group.participant.identity.replica}/0")
            request = framed(greeting, StreamRequest(transfer="1", path=f"/{mixer._group.ranks.outbox.digest}/model"))
            for address in (ports[mixer.site], run.invitation.address):
                assert len(answer_to(address, request)) <= 7  # an alert of TLS
                assert answer_to(address, request, other_run) == b""
            checkpoints.append(pickle.dumps(mixer.state_dict()))

    def site(name):
        unreachable = {"port": ports[name][1], "public_address": joined_address(run.closed_address())}
        return train(name, hook=visit, invite=invite, log=tmp_path, **unreachable)

    monkeypatch.setattr(Outbox, "send", recorded)
    pool = ThreadPool(2)
    with without_optimizer_hook():
        results = pool.map_async(site, "ab")
        pool.close()
        found = dict(zip("ab", results.get(100), strict=True))
    expected = by_equations({name: result["batches"] for name, result in found.items()}, [({"a": 4, "b": 4}, {})] * 3)
    for name, result in found.items():
        assert_allclose(result["weights"], expected[name], atol=1e-12)
    assert [report.relayed for report in read_log(tmp_path)[-1].reports] == [{"b": ""}, {"a": ""}]
    weights = [weight.tobytes() for weight in np.frombuffer(b"".join(messages)) if weight]
    assert len(weights) >= 6 * 12
    assert not any(map(proxy.has_seen, [*weights, b"fingerprint"]))
    kept = b"".join([*checkpoints, *(log.read_bytes() for log in tmp_path.iterdir()), capfd.readouterr().err.encode()])
    for secret in (invite[8:40].encode(), run.invitation.secret, run.invitation.secret.hex().encode()):
        assert secret not in kept


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.timeout(400)
def test_each_shard_is_relayed_to_its_counterpart(run, tmp_path):
    ranks = run_ranks(relayed_shards, 4, tmp_path, run.invitation.text(), timeout=300)
    batches = {}
    for name, (first, second) in zip("ab", (ranks[:2], ranks[2:]), strict=True):
        batches[name] = {step: batch + second["batches"][step] for step, batch in first["batches"].items()}
    expected = by_equations(batches, [({"a": 4, "b": 4}, {})] * 3)
    for name, result in zip("aabb", ranks, strict=True):
        assert_allclose(result["weights"], expected[name], atol=1e-12)
    assert [report.relayed for report in read_log(tmp_path)[-1].reports] == [{"b": ""}, {"a": ""}]


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.timeout(400)
def test_a_relayed_site_is_killed_in_an_exchange_and_returns_with_nothing(tmp_path):
    pipes = {}

    def begin(site, *stops):
        pipes[site], end = CONTEXT.Pipe()
        unreachable = {"port": run.closed_address()[1], "public_address": joined_address(run.closed_address())}
        options = {"steps": 24, "outer": "auto", "invite": run.invitation.text(), "timeout": 50, **unreachable}
        process = start(led_site, site, end, stops, options | {"log": tmp_path})
        end.close()
        return process

    # The killed site has gone once its heartbeats have; nothing proceeds without three sites.
    server = coordination().LighthouseServer("127.0.0.1:0", 3, join_timeout_ms=10**6, heartbeat_timeout_ms=10_000)
    with Loopback(("127.0.0.1", host_and_port(server.address())[1])) as run, processes() as start:
        run.callback(server.shutdown)
        begin("a")
        begin("b")
        victim = begin("c", 6)
        assert pipes["c"].recv() == 6
        pipes["c"].send("die in the exchange")
        victim.join(100)
        assert victim.exitcode == -signal.SIGKILL
        begin("c")
        a, b, c = (pipes[site].recv() for site in "abc")
    assert (a["weights"] == b["weights"]).all()
    assert (a["weights"] == c["weights"]).all()
    assert 8 <= min(c["batches"]) < max(c["batches"]) == 23
    log = read_log(tmp_path)
    events = [event for entry in log for event in entry.events]
    assert any(what == "got no message from c" for _, what in events)
    assert any(site == "c" and what.startswith("joined with the state of") for site, what in events)
    assert {report.site: report.relayed for report in log[-1].reports}["c"] == {"a": "", "b": ""}


def test_a_site_that_trains_alone_serves_nothing(run):
    stranger, _ = run.add("stranger", invited=False)

    def fetch_from(way):
        with closing(way.open("a", 0, True, lambda _: iter([b"weights"]), WAIT)) as endpoint:
            return read(stranger, Peer("a", "a", endpoint.address), "/frozen/0", 7)

    assert fetch_from(Access(replays=True)) == b"weights"
    with pytest.raises(ConnectionError):
        fetch_from(Access())


def test_a_site_and_a_lighthouse_that_do_not_fit_say_so_at_once(run):
    with pytest.raises(InputError, match="has another invitation than this site"):
        train("a", invite=Invitation(run.invitation.address).text())
    with pytest.raises(InputError, match="does not use TLS; start it with --invite"):
        train("a", invite=Invitation(run.plain_lighthouse).text())
    with pytest.raises(InputError, match="admits only invited sites; set TOPOKIT_INVITE"):
        train("a", lighthouse=joined_address(run.invitation.address), timeout=0.5)


def test_arguments_come_before_the_environment(monkeypatch, tmp_path):
    invitation = Invitation(("::1", 1))
    invitation.save(tmp_path / "invitation")
    monkeypatch.setenv("TOPOKIT_INVITE", str(tmp_path / "invitation"))
    monkeypatch.setenv("TOPOKIT_PUBLIC_ADDRESS", "localhost:7")
    assert Access.of(None, None, None, None) == Access("[::1]:1", invitation, 7, ("localhost", 7))
    monkeypatch.setenv("TOPOKIT_PORT", "5")
    assert Access.of(None, None, None, None).port == 5
    moved = replace(invitation, address=("localhost", 2))
    assert Access.of("localhost:2", None, 6, "::1") == Access("localhost:2", moved, 6, ("::1", 0))
    for port in ("x", -1, 65536, 0.5):
        with pytest.raises(InputError, match="the port of this site"):
            Access.of(None, None, port, None)


def test_a_fixed_port_that_is_taken_is_named(run):
    with pytest.raises(InputError, match=r"cannot listen at 127.0.0.1:\d+: Address already in use; choose another"):
        train("a", invite=run.invitation.text(), port=run.invitation.address[1])


def test_only_a_plain_site_beyond_loopback_warns(run, monkeypatch):
    def open_and_close(invitation):
        Access("127.0.0.1:1", invitation).open("a", 0, True, iter, WAIT).close()

    open_and_close(None)
    monkeypatch.setattr(access, "is_loopback", lambda _: False)
    open_and_close(run.invitation)
    with pytest.warns(RuntimeWarning, match="neither encrypted nor authenticated") as caught:
        open_and_close(None)
    assert len(caught) == 1


def test_the_command_keeps_its_invitation_until_it_is_renewed(run, tmp_path, monkeypatch, capsys):
    address = run.closed_address()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    file = tmp_path / "topokit" / f"invitation-{address[1]}"
    line = ["lighthouse", "--invite", joined_address(address)]
    invitations = []
    resource = pytest.importorskip("resource")
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most - 1, most))

    def visit_and_stop(_):
        said = capsys.readouterr()
        invitation = Invitation.parse(said.out)
        assert invitation.text() not in said.err
        connection = dial(invitation.address, tls_of(invitation), Greeting(purpose="register"), WAIT)
        connection.await_acceptance(after(WAIT))
        connection.close()
        assert main([*line, "--new-invitation"]) == 1
        assert "Address already in use" in capsys.readouterr().err
        assert Invitation.read(file) == invitation
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (most, most)
        invitations.append(invitation)
        raise KeyboardInterrupt

    monkeypatch.setattr(command, "time", SimpleNamespace(sleep=visit_and_stop))
    for more in ([], [], ["--new-invitation"]):
        assert main(line + more) == 130
    assert invitations[0] == invitations[1] != invitations[2]
    assert main(["lighthouse", "--new-invitation"]) == 2


def test_the_command_prints_no_secret_if_it_is_given_a_file(tmp_path, monkeypatch, capsys):
    def stop(_):
        raise KeyboardInterrupt

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(command, "time", SimpleNamespace(sleep=stop))
    assert main(["lighthouse", "--invite", "127.0.0.1", "--bind", "127.0.0.1:0", "--invitation-file", "key.txt"]) == 130
    said = capsys.readouterr()
    assert said.out == "TOPOKIT_INVITE=key.txt\n"
    assert Invitation.read(tmp_path / "key.txt").text() not in said.err
