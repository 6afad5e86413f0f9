"""Write the table of docs/algorithms.md from what the algorithms declare: ``python docs/generate_algorithms.py``."""

import re
from pathlib import Path

from topokit_trainer.runner.config.catalog import ALGORITHMS

PAGE = Path(__file__).with_name("algorithms.md")
HEAD = "| `--algorithm` | method | extra copies |\n"


def table() -> str:
    """Return the table, with one row for each algorithm."""
    rows = [HEAD, "| --- | --- | --- |\n"]
    for name, facts in ALGORITHMS.items():
        summary = re.sub(r"--[a-z-]+", r"`\g<0>`", facts.summary)
        copies = f"{facts.kept} per neighbour" if facts.kept_for == "neighbour" else facts.kept
        rows.append(f"| `{name}` | {summary} | {copies} |\n")
    return "".join(rows)


if __name__ == "__main__":
    before, _, rest = PAGE.read_text(encoding="utf-8").partition(HEAD)
    PAGE.write_text(before + table() + re.sub(r"\A(\|.*\n)*", "", rest), encoding="utf-8")
