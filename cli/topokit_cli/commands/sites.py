"""``topokit sites``: who takes part in an elastic run, how fast each site is, and what holds the run up."""

from __future__ import annotations

import json
import math
import sys
import time
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

from topokit.errors import count
from topokit_cli.commands.replay import LOG
from topokit_cli.options.shared import option
from topokit_cli.printing.output import out

if TYPE_CHECKING:
    from topokit_trainer.elastic.monitoring.overview import Overview, SiteRow

REFRESH = 2.0  # seconds
CLEAR_SCREEN = "\x1b[H\x1b[2J"


def sites(
    log: Path = LOG,
    watch: bool = option(
        False, "--watch", "Follow the log until the run ends; if the log does not exist yet, wait for it."
    ),
    save_links: Path | None = option(None, "--save-links", "Write the measured bandwidths as a links file.", "FILE"),
    as_json: bool = option(False, "--json", "Print JSON; with --watch, one line per update."),
) -> None:
    """Show the sites of an elastic run, their speed, and what holds the run up.

    \b
    Examples:
      topokit sites run --watch
      topokit sites run --save-links links.csv

    The columns "in steps" and "waited" are total seconds over the whole log. With --watch, the file of --save-links is
    written when the run ends.
    """
    from topokit_trainer.elastic.monitoring.overview import Overview
    from topokit_trainer.elastic.quorum.log import read_log, read_notes

    show = _print_json if as_json else _print_tables
    overview = Overview()
    if watch:
        redraws = sys.stdout.isatty() and not as_json
        for number, overview in enumerate(_updates(log, also_unchanged=redraws)):
            if redraws:
                out.data(CLEAR_SCREEN)
            elif number and not as_json:
                out.text("\n")
            show(overview)
            sys.stdout.flush()
            if save_links is None and getattr(sys.stdout, "reader_left", False):
                return  # nobody watches, and there is no file to write
    else:
        for entry in read_log(log):
            overview.add(entry)
        overview.add_notes(read_notes(log))
        show(overview)
    if save_links is not None:
        _save_links(overview, save_links)


def _updates(log: Path, *, also_unchanged: bool) -> Iterator[Overview]:
    """Yield the overview whenever the log has grown, until the run ends."""
    from topokit_trainer.elastic.monitoring.overview import Overview
    from topokit_trainer.elastic.quorum.log import LogFollower, read_notes

    follower = LogFollower(log)
    overview = Overview()
    is_first_look = True
    while True:
        entries, from_start = follower.read()
        if from_start:
            overview = Overview()
        for entry in entries:
            overview.add(entry)
        if follower.lines:
            has_new_notes = overview.add_notes(read_notes(log))
            if entries or has_new_notes or also_unchanged:
                yield overview
            if overview.has_ended(follower.writers):
                return
        elif is_first_look:
            out.note(f"waiting for a log in {log}; press Ctrl-C to stop")
        is_first_look = False
        time.sleep(REFRESH)


def _print_tables(overview: Overview) -> None:
    last = overview.last
    rows = overview.current_rows()
    out.text(f"round {last.round}, step {last.step}, {max(0.0, time.time() - last.time):.0f} s ago")
    out.table(
        ["site", "state", "ranks", "last round", "local steps", "batch"],
        [[row.site, row.state, row.ranks, row.last_round, row.local_steps, row.batch] for row in rows],
    )
    out.text("\n".join(overview.events))
    out.text()
    out.table(["site", "loss", "steps/s", "in steps [s]", "waited [s]", "last transfer", "rate"], map(_speeds, rows))
    out.text("\n".join([*overview.left_out(), overview.holdup().sentence]))


def _speeds(row: SiteRow) -> list[object]:
    from topokit_trainer.elastic.monitoring.overview import format_bit_rate, format_bytes

    transfer = None
    rate = None
    if row.transfer is not None:
        transfer = f"{format_bytes(row.transfer.size)} from {row.transfer_from}"
        rate = None if row.transfer.rate is None else format_bit_rate(row.transfer.rate)
    seconds = [_rounded(row.step_seconds), _rounded(row.waited_seconds)]
    return [row.site, row.loss, row.steps_per_second, *seconds, transfer, rate]


def _rounded(seconds: float | None) -> float | None:
    """Round seconds so that a table shows long times without an exponent."""
    if seconds is None:
        return None
    return round(seconds, 1 if seconds < 1000 else None)


def _print_json(overview: Overview) -> None:
    out.json(
        {
            "round": overview.last.round,
            "step": overview.last.step,
            "sites": [_as_json(row) for row in overview.current_rows()],
            "events": list(overview.events),
            "holdup": overview.holdup()._asdict(),
        }
    )


def _as_json(row: SiteRow) -> dict[str, Any]:
    values = asdict(row)
    del values["transfer"]
    if row.loss is not None and not math.isfinite(row.loss):
        values["loss"] = json.dumps(row.loss)  # the string "NaN" or "Infinity", as in the log
    values["transfer_bytes"] = None if row.transfer is None else row.transfer.size
    values["transfer_bytes_per_second"] = None if row.transfer is None else row.transfer.rate
    return values


def _save_links(overview: Overview, path: Path) -> None:
    from topokit_trainer.elastic.routing.links import measured_network, relayed_pairs

    names = sorted(overview.reports)
    network, unmeasured = measured_network(names, overview.rates, relayed_pairs(overview.reports.values()))
    network.save(path)
    out.note(f"wrote {path}: {count(len(network.links), 'link')} between {count(len(names), 'site')}")
    if unmeasured:
        sender, receiver = unmeasured[0]
        out.note(
            f"no large transfer has measured {count(len(unmeasured), 'link')}, such as from {sender} to {receiver}; "
            "their rates are estimated from small transfers, the opposite direction, or the other links"
        )
