"""``topokit sites`` and ``replay``: the commands around an elastic run."""

from __future__ import annotations

import sys
import time
from pathlib import Path

from topokit.errors import InputError, count
from topokit_cli.options import argument, option
from topokit_cli.output import out

LOG = argument("The folder of ElasticMixer(log=...), or a file in it.", "LOG")


def sites(log: Path = LOG, watch: bool = option(False, "--watch", "Refresh every two seconds, until the end.")) -> None:
    """Show the sites of an elastic run, and its last events.

    \b
    Examples:
      topokit sites run --watch
    """
    from topokit_trainer.elastic.quorum import FINISHED, Quorum, read_log

    while True:
        entries, rows = read_log(log), {}
        for entry in entries:
            quorum = Quorum(entry.reports)
            for site, report in quorum.members.items():
                rows[site] = [len(report.addresses), entry.round, report.steps if site in quorum.current else None]
        states = {site: FINISHED if what == FINISHED else "gone" for e in entries for site, what in e.events}
        states |= dict.fromkeys(quorum.current, "training") | dict.fromkeys(
            [*quorum.donors, *quorum.followers], "joining"
        )
        if watch and sys.stdout.isatty():
            out.data("\x1b[H\x1b[2J")  # clears the screen
        out.text(f"round {entry.round}, step {entry.step}, {time.time() - entry.time:.0f} s ago")
        columns = ["site", "state", "ranks", "last round", "local steps"]
        out.table(columns, [[site, states.get(site), *row] for site, row in sorted(rows.items())])
        out.text("\n".join([line for e in entries for line in e.sentences()][-10:]))
        if not watch or not quorum.members:
            return
        sys.stdout.flush()
        time.sleep(2)


def replay(
    log: Path = LOG, script: list[str] = argument("The run's script; its options after --.", "SCRIPT...")
) -> None:
    """Repeat an elastic run on this machine, bit for bit.

    \b
    Examples:
      topokit replay run -- train.py --steps 1000

    The script runs once for each site. The exit status is 3 if any parameters differ from the log.
    """
    from topokit_trainer.elastic.quorum import read_log
    from topokit_trainer.elastic.replay import replay as run

    entries = read_log(log)
    if script[0] != "-m" and not Path(script[0]).is_file():
        raise InputError(f"there is no script {script[0]}; give the Python file, without python or torchrun before it")
    run(entries, script)
    out.text(f"replayed {count(entries[-1].round, 'round')}: the parameters of all sites match the log")
