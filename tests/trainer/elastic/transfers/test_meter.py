"""The meter of transfers and its progress display, on a clock that the test sets."""

import io
import sys

import pytest

from topokit_trainer.elastic.connections.downloads import FlowClock
from topokit_trainer.elastic.transfers.meter import Meter

pytestmark = pytest.mark.integration


class Clock:
    now = 100.0

    def __call__(self):
        return self.now


class Terminal(io.StringIO):
    def isatty(self):
        return True


def download(seconds):
    with Meter("oslo").item() as progress:
        progress.expect(seconds * 10**6)
        for _ in range(seconds):
            progress.advance(10**6, 1.0)


def test_neither_the_senders_pauses_nor_a_late_reader_count():
    time = Clock()
    clock = FlowClock(time)
    for number in (1, 2, 3):
        time.now += 50
        for _ in range(2):
            clock.frame_begins(500)
            time.now += 0.25
            clock.frame_ends(500)
            time.now += 0.125  # until the next header arrives
        clock.sender_pauses(1000 * number)
    time.now += 50
    assert (clock.take(), clock.take()) == (2.25, 0.0)


def test_frames_on_several_connections_share_their_seconds_and_may_be_overtaken_by_a_pause():
    time = Clock()
    clock = FlowClock(time)
    clock.frame_begins(10)
    time.now += 1
    clock.frame_begins(20)
    clock.frame_ends(20)
    clock.sender_pauses(30)
    time.now += 2
    assert clock.take() == 3
    time.now += 4
    clock.frame_ends(10)
    time.now += 50
    assert clock.take() == 4


def test_a_file_gets_two_lines_a_minute(capsys):
    download(20)
    assert capsys.readouterr().err == ""
    download(100)
    lines = capsys.readouterr().err.split("\n")
    assert [line[:24] for line in lines] == [f"download from oslo:  {done}%" for done in (30, 60, 90)] + [""]
    assert "1.00MB/s" in lines[0]


def test_an_exchange_has_no_total(capsys):
    Meter("oslo").exchange.advance(4 * 10**6, 40.0)
    assert capsys.readouterr().err == "exchange with oslo: 4.00MB [00:40, 100kB/s]\n"


def test_a_terminal_gets_a_bar_only_for_a_long_transfer(monkeypatch):
    monkeypatch.setattr(sys, "stderr", Terminal())
    download(1)
    assert sys.stderr.getvalue() == ""
    download(4)
    assert "download from oslo:  50%|" in sys.stderr.getvalue()
    assert "\n" not in sys.stderr.getvalue()
