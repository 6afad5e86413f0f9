"""Write the table of docs/gossip.md from the pairs that the mixer refuses: ``python docs/generate_gossip.py``."""

import re
from pathlib import Path

from topokit_trainer.mixer import combinations

PAGE = Path(__file__).with_name("gossip.md")
HEAD = "| Option | Combines with | `mesh` | Trees | TELEPORTATION |\n"
OPTIONS = {
    "every": combinations.EVERY,
    "outer": combinations.OUTER,
    "compressor": combinations.COMPRESSOR,
    "split_batch": combinations.SPLIT,
    "trigger": combinations.TRIGGER,
    "message_dtype": combinations.DTYPE,
    "momentum_mixing": combinations.MOMENTUM,
    "correct_drift": combinations.DRIFT,
    "rounds_per_step": combinations.ROUNDS,
    "acid": combinations.PAIRWISE,  # it needs such a schedule
}
COLUMNS = (combinations.MESH, combinations.TREES, combinations.TELEPORT)
REFUSED = [{option, other} for option, others, _ in combinations.REFUSALS for other in others]
# A schedule has one kind.
REFUSED += [{combinations.PAIRWISE, combinations.TREES}, {combinations.PAIRWISE, combinations.TELEPORT}]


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
