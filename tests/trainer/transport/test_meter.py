"""The meter of transfers and its progress display, on a clock that the test sets."""

import io
import sys

from topokit_trainer.transport.meter import Meter


class Clock:
    now = 100.0

    def __call__(self):
        return self.now


class Terminal(io.StringIO):
    def isatty(self):
        return True


def download(seconds):
    clock = Clock()
    with Meter("oslo", clock).item() as progress:
        progress.expect(seconds * 10**6)
        for _ in range(seconds):
            clock.now += 1
            progress.advance(10**6)


def test_the_time_between_messages_is_not_counted():
    clock = Clock()
    meter = Meter("oslo", clock)
    for _ in range(3):
        clock.now += 50
        with meter.message() as progress:
            clock.now += 0.25
            progress.advance(1000)
    assert meter.take() == (3000, 0.75)
    assert meter.take() == (0, 0.0)


def test_parallel_transfers_share_their_seconds_and_are_reported_while_under_way():
    clock = Clock()
    meter = Meter(None, clock)
    with meter.item() as state:
        clock.now += 1
        with meter.message() as message:
            clock.now += 2
            message.advance(10)
        state.advance(20)
        assert meter.take() == (30, 3.0)
        clock.now += 4
        state.advance(40)
    assert meter.take() == (40, 4.0)


def test_a_file_gets_two_lines_a_minute(capsys):
    download(20)
    assert capsys.readouterr().err == ""
    download(100)
    lines = capsys.readouterr().err.split("\n")
    assert [line[:24] for line in lines] == [f"download from oslo:  {done}%" for done in (30, 60, 90)] + [""]
    assert "1.00MB/s" in lines[0]


def test_a_terminal_gets_a_bar_only_for_a_long_transfer(monkeypatch):
    monkeypatch.setattr(sys, "stderr", Terminal())
    download(1)
    assert sys.stderr.getvalue() == ""
    download(4)
    assert "download from oslo:  50%|" in sys.stderr.getvalue()
    assert "\n" not in sys.stderr.getvalue()
