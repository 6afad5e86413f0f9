"""A site does not take the time for which it was suspended for the silence of others."""

import socket
import time
from contextlib import closing
from importlib.util import find_spec
from threading import Event, get_ident
from types import SimpleNamespace

import pytest

from topokit_trainer.elastic.connections import clock
from topokit_trainer.elastic.connections.connection import Connection, StallError, in_background
from topokit_trainer.elastic.connections.host_port import joined_address
from topokit_trainer.elastic.connections.meetings import Meetings
from topokit_trainer.elastic.protocol.admission import Admission
from topokit_trainer.elastic.quorum.lighthouse import Lighthouse
from topokit_trainer.elastic.quorum.log import LogFile
from topokit_trainer.elastic.quorum.reports import SiteReport
from topokit_trainer.elastic.site.access import Access

from support.elastic.invited import WAIT, Loopback, read, run_of

pytestmark = pytest.mark.integration


@pytest.fixture
def suspend(monkeypatch):
    """Return a function that lets ``time.monotonic`` jump by a day, as it does for a process that was stopped."""
    monotonic = time.monotonic
    skipped = []
    monkeypatch.setattr(clock, "_CLOCK", clock._Clock())
    monkeypatch.setattr(clock, "TICK", 0.01)
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + sum(skipped))

    def suspend():
        time.sleep(0.05)  # for waits to begin
        skipped.append(86_400)
        time.sleep(0.15)  # for them to notice

    return suspend


def test_the_clock_counts_short_gaps_and_skips_long_ones(monkeypatch):
    readings = iter([100, 100.25, 100.5, 5000, 5000.25])
    this_thread = get_ident()

    def monotonic():  # threads of earlier tests may still read the clock
        return next(readings) if get_ident() == this_thread else time.monotonic()

    monkeypatch.setattr(clock, "time", SimpleNamespace(monotonic=monotonic))
    own = clock._Clock()
    gap = clock.LONGEST_GAP
    assert [own.read() for _ in range(4)] == pytest.approx([0.25, 0.5, 0.5 + gap, 0.75 + gap])


def test_a_read_goes_on_and_can_still_time_out(suspend):
    near, far = socket.socketpair()
    with closing(Connection(near)) as connection, far:
        data = in_background(lambda: connection.read(1, clock.after(WAIT)))
        suspend()
        far.send(b"x")
        assert data.result(WAIT) == b"x"
        with pytest.raises(StallError):
            connection.read(1, clock.after(0.02))


def test_a_download_goes_on(suspend):
    awake = Event()

    def pieces():
        awake.wait(WAIT)
        yield b"late"

    with Loopback() as run:
        run.streams["/x"] = pieces()
        endpoint, _ = run.add("a")
        _, peer = run.add("b")
        data = in_background(lambda: read(endpoint, peer, "/x", 4))
        suspend()
        awake.set()
        assert data.result(WAIT) == b"late"


def test_a_meeting_goes_on(suspend):
    meetings = Meetings()
    taken = in_background(lambda: meetings.take("token", WAIT))
    suspend()
    meetings.offer("token", "connection")
    assert taken.result(WAIT) == "connection"


def test_the_wait_for_admission_goes_on(suspend):
    with Loopback() as run:
        endpoint, _ = run.add("a")
        run.gateway.close()
        while endpoint.registration.wait(0):
            time.sleep(0.01)
        admitted = in_background(lambda: Access().wait_for_admission(endpoint, None, 0.01))
        suspend()
        run.start_gateway(run.invitation)
        admitted.result(WAIT)
        assert endpoint.registration.wait(0)


@pytest.mark.skipif(not find_spec("torchft"), reason="needs the extra elastic")
def test_the_wait_for_a_quorum_goes_on(suspend, monkeypatch):
    """The site is not connected when it wakes up."""
    awake = Event()
    connect = Lighthouse._connect
    monkeypatch.setattr(Lighthouse, "_connect", lambda self: awake.wait(WAIT) and connect(self))
    report = SiteReport(site="a", replica="a")
    with run_of(1) as run, closing(Lighthouse(joined_address(run.plain_lighthouse), "a", WAIT)) as client:
        asked = in_background(lambda: client.quorum(report))
        suspend()
        awake.set()
        assert asked.result(WAIT) == [report]


def test_a_tied_site_does_not_give_up(suspend):
    report = SiteReport(site="a", replica="a")
    admission = Admission(report, lambda own: [own], LogFile(None), announce=False)
    admission.admits(SimpleNamespace(tied=True, refused={}, dispute=""))
    suspend()
    assert not admission.ask(report)[0].gives_up
