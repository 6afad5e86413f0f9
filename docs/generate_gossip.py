"""Write the table of docs/gossip.md from the pairs that the mixer refuses: ``python docs/generate_gossip.py``."""

import re
from pathlib import Path

from topokit_trainer.mixer import refusals

PAGE = Path(__file__).with_name("gossip.md")
HEAD = "| Option | Combines with | `mesh` | Trees | TELEPORTATION |\n"
OPTIONS = {
    "every": refusals.EVERY,
    "outer": refusals.OUTER,
    "compressor": refusals.COMPRESSOR,
    "split_batch": refusals.SPLIT,
    "trigger": refusals.TRIGGER,
    "message_dtype": refusals.DTYPE,
    "momentum_mixing": refusals.MOMENTUM,
    "correct_drift": refusals.DRIFT,
    "rounds_per_step": refusals.ROUNDS,
    "acid": refusals.PAIRWISE,  # it needs such a schedule
}
COLUMNS = (refusals.MESH, refusals.TREES, refusals.TELEPORT)
REFUSED = [{option, other} for option, others, _ in refusals.REFUSALS for other in others]
REFUSED += [{refusals.PAIRWISE, refusals.TREES}, {refusals.PAIRWISE, refusals.TELEPORT}]  # a schedule has one kind


def table() -> str:
    """Return the table, with one row for each option."""
    rows = [HEAD, "|---|---|---|---|---|\n"]
    for name, option in OPTIONS.items():
        partners = [f"`{each}`" for each, other in OPTIONS.items() if each != name and {option, other} not in REFUSED]
        verdicts = ["no" if {option, other} in REFUSED else "yes" for other in COLUMNS]
        rows.append(f"| `{name}` | {', '.join(partners) or 'none'} | {' | '.join(verdicts)} |\n")
    return "".join(rows)


if __name__ == "__main__":
    before, _, rest = PAGE.read_text(encoding="utf-8").partition(HEAD)
    PAGE.write_text(before + table() + re.sub(r"\A(\|.*\n)*", "", rest), encoding="utf-8")
