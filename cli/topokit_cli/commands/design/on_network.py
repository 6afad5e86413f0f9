"""How ``topokit design --for training`` prints its ranking on a network, and the command that races the finalists."""

from __future__ import annotations

import csv
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from topokit_cli.commands.design.training import TrainingResult
from topokit_cli.printing.output import out
from topokit_cli.printing.schedules import DISTANCE

if TYPE_CHECKING:
    from topokit.request import Request
    from topokit.request.on_network import NetworkRecommendation
    from topokit.skew import LabelCounts

MUCH_FASTER = 2
TIME = "Time: the time to a target loss, relative to the first row. This is a rough prediction; train to confirm it."
TIGHTER = "A tighter target favours denser schedules, which have a smaller distance."
# These suit the default model and dataset. Without --exact-eval, a plotted estimate could cross the target too early.
TRAINING = "--batch-size 8 --lr 0.3,0.6 --steps 600 --eval-every 20 --exact-eval --target-loss 0.5"


@dataclass(frozen=True)
class NetworkResult(TrainingResult):
    """A ranking for training on a network, and the recommended schedule."""

    ranking: NetworkRecommendation

    legend = f"{DISTANCE}\n{TIME}"

    def _summary(self) -> dict[str, Any]:
        front = [candidate.label for candidate in self.ranking.front]
        return {"front": front, "memory": self.ranking.memory, "distance_cost": self.ranking.distance_cost}

    def _verdict(self) -> str:
        return self.ranking.sentence()

    def _short_table(self) -> tuple[list[str], list[list[Any]]]:
        """Return the candidates that no other beats in both seconds per step and distance, and the baselines."""
        ranking = self.ranking
        shown = {c.label: c for c in (*ranking.front, *ranking.baselines)}
        rows = [[c.label, c.max_degree, c.seconds, c.distance_cell, ranking.relative_time(c)] for c in shown.values()]
        return ["topology", "peers", "step [s]", "distance", "time"], rows

    def _print_advice(self) -> None:
        from topokit.request.on_network import outer_speedup

        best = self.ranking.candidates[0]
        if self.request.label_counts is None:
            out.text("This assumes that the nodes' data differ somewhat; pass --label-counts.")
        if best is not min(self.ranking.front, key=lambda candidate: candidate.steady_distance or 0):
            out.text(TIGHTER)
        self._print_if_cut_short()
        out.status("comparing with outer steps")
        if (speedup := outer_speedup(self.request, best) or 0) >= MUCH_FASTER:
            out.text(
                f"Outer steps are predicted to be {speedup:.0f} times as fast. They average all models once in many "
                "steps, instead of gossiping after each: see `topokit plan`."
            )


def save_race(ranking: NetworkRecommendation, request: Request, file: Path) -> None:
    """Save the winner's rivals, the network and the labels beside `file`, and print the command that races them."""
    assert request.network is not None
    folder = file.with_name(f"{file.stem}-race")
    folder.mkdir(exist_ok=True)
    words: list[object] = ["topokit", "train", file]
    for rival in {c.label: c for c in (*ranking.front, *ranking.baselines)}.values():
        if rival is not ranking.best and rival.schedule is not None:
            words.append(path := folder / f"{re.sub(r' [a-z]+=', '-', rival.label)}.json")
            rival.schedule.save(path)
    if request.label_counts is not None:
        words += ["--partition", _saved_shares(request.label_counts, request.names, folder / "shares.csv")]
    request.network.save(folder / "links.csv")  # `train` lacks options such as --avoid and --sites
    words += ["--links", folder / "links.csv", "--model-size", request.message_bytes]
    words += ["--step-time", request.step_seconds, *(["--waiting", request.waiting] * (request.waiting != "mixer"))]
    words += ["--plot", folder / "race.pdf", *TRAINING.split()]
    out.note(f"wrote the inputs of a race to {folder}")
    out.advise("Race the finalists; then add your own --model and --data", shlex.join(map(str, words)))


def _saved_shares(counts: LabelCounts, names: Sequence[int | str] | None, path: Path) -> Path:
    """Save the counts as proportions, which `topokit train` scales to a dataset of any size."""
    shares = counts.counts / counts.counts.sum(axis=1, keepdims=True) / counts.nodes
    with path.open("w", newline="", encoding="utf-8") as file:
        writer = csv.writer(file)
        writer.writerow(["node", *(counts.classes or range(shares.shape[1]))])
        writer.writerows([name, *row] for name, row in zip(names or range(counts.nodes), shares.tolist(), strict=True))
    return path
