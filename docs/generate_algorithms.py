"""Write the table of docs/algorithms.md from what the algorithms declare: ``python docs/generate_algorithms.py``."""

import re
from pathlib import Path

from topokit_trainer.runner.catalog import ALGORITHMS

PAGE = Path(__file__).with_name("algorithms.md")
HEAD = "| `--algorithm` | schedule | memory | traffic |\n"


def table() -> str:
    """Return the table; algorithms that declare the same share a row."""
    names: dict[str, list[str]] = {}
    for name, facts in ALGORITHMS.items():
        cells = re.sub(r"--[a-z-]+", r"`\g<0>`", f"{facts.needs} | {facts.memory} | {facts.traffic}")
        names.setdefault(cells, []).append(f"`{name}`")
    rows = [f"| {', '.join(alike)} | {cells} |\n" for cells, alike in names.items()]
    return "".join([HEAD, "| --- | --- | --- | --- |\n", *rows])


if __name__ == "__main__":
    before, _, rest = PAGE.read_text(encoding="utf-8").partition(HEAD)
    PAGE.write_text(before + table() + re.sub(r"\A(\|.*\n)*", "", rest), encoding="utf-8")
