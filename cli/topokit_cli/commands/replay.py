"""``topokit replay``: repeats an elastic run from its log."""

from __future__ import annotations

from pathlib import Path

from topokit.errors import InputError, count
from topokit_cli.options.shared import argument
from topokit_cli.printing.output import out

LOG = argument("The log folder, as passed to ElasticMixer(log=...), or a file in that folder.", "LOG")


def replay(
    log: Path = LOG,
    script: list[str] = argument(
        "The training script of the run; put the script's own options after '--'.", "SCRIPT..."
    ),
) -> None:
    """Repeat an elastic run on this machine, bit for bit.

    \b
    Examples:
      topokit replay run -- train.py --steps 1000

    The script runs once for each site. The exit status is 3 if any parameters differ from the log.
    """
    from topokit_trainer.elastic.quorum.log import read_log
    from topokit_trainer.elastic.quorum.replay import replay as replay_entries

    entries = read_log(log)
    if script[0] != "-m" and not Path(script[0]).is_file():
        raise InputError(f"there is no script {script[0]}; pass the Python file itself, without python or torchrun")
    replay_entries(entries, script)
    out.text(f"replayed {count(entries[-1].round, 'round')}: the parameters of all sites match the log")
