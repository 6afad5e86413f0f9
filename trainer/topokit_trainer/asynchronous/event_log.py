"""Who was lost and who came back: each rank logs what it sees in ``ranks/rank-00003.jsonl``, one entry a line."""

from __future__ import annotations

import json
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

SENTENCES = {
    "lost": "was lost after {gradients} gradients",
    "back": "came back",
    "rejoined": "was restarted and has rejoined",
    "left": "left after {gradients} gradients",
    "fetched": "goes on with the parameters of rank {of}",
    "kept": "found nobody to give it newer parameters, and goes on with its own",
}


def log_event(out: Path, by: int, kind: str, rank: int, **details: Any) -> str:
    """Log what one rank has seen of another, and return it in words."""
    entry = {"time": round(time.time(), 3), "kind": kind, "rank": rank, "by": by, **details}
    (out / "ranks").mkdir(parents=True, exist_ok=True)
    with (out / "ranks" / f"rank-{by:05d}.jsonl").open("a") as file:
        file.write(json.dumps(entry) + "\n")
    return f"rank {rank} {SENTENCES[kind].format_map(details)}"


def merged_log(out: Path, window: float) -> list[dict[str, Any]]:
    """Put together what all ranks wrote; what several saw of one rank within ``window`` seconds is one entry."""
    entries: list[dict[str, Any]] = []
    for path in (out / "ranks").glob("rank-*.jsonl"):
        for line in path.read_text().splitlines():
            with suppress(ValueError):  # a line cut off by a crash
                entries.append(json.loads(line))
    merged: list[dict[str, Any]] = []
    for entry in sorted(entries, key=lambda entry: entry["time"]):
        for before in merged:
            same = (before["kind"], before["rank"]) == (entry["kind"], entry["rank"])
            if same and entry["time"] - before["time"] <= window:
                before["by"] = sorted({*before["by"], entry["by"]})
                break
        else:
            merged.append(entry | {"by": [entry["by"]]})
    return merged
