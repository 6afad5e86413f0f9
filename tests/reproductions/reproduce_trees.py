"""Whether compressing anew at every hop of a deep tree costs loss: a small GPT on 8 virtual nodes.

A chain of depth 7 and a star carry the same outer steps with int:4, beside the uncompressed mean. All three use the
settings that are tuned for isoloco in float32.

Run it with ``make reproduce NAME=trees TEXT=FOLDER``.
"""

import argparse
from fractions import Fraction
from pathlib import Path
from statistics import mean
from unittest import mock

import training_runs

from topokit import Schedule
from topokit.trees import Tree, Trees

NODES, LOCAL_STEPS = 8, 30
TUNED = {"lr": 0.013, "outer_step": "1,0.7"}
STAR = Tree(Fraction(1), (-1,) + (0,) * (NODES - 1))
CHAIN = Tree(Fraction(1), tuple(range(-1, NODES - 1)))
SUBJECTS = {"star, int:4": (STAR, "int:4"), "chain, int:4": (CHAIN, "int:4"), "star, float32": (STAR, "none")}


def loss_of(tree: Tree, compressor: str, seed: int, text: Path) -> float:
    options = {"optimizer": "adamw", "clip": 1.0, "average_only": True, "gradients": "compiled"}
    options |= {"local_steps": LOCAL_STEPS, "outer_step": TUNED["outer_step"], "outer_compressor": compressor}
    run = training_runs.Run(
        experiment="trees",
        method="isoloco",
        algorithm="isoloco",
        topology="tree-packing",
        nodes=NODES,
        steps=600,
        every=600,
        lr=TUNED["lr"],
        batch_size=8,
        partition="iid",
        seed=seed,
        hidden=32,
        data="text:32",
        options=options,
    )
    with mock.patch.object(training_runs, "schedule_of", return_value=Schedule.of(Trees([tree]))):
        return training_runs.perform(run, text).last("loss")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--text", type=Path, required=True, help="folder with text files")
    parser.add_argument("--seeds", type=int, default=3)
    options = parser.parse_args()
    for name, (tree, compressor) in SUBJECTS.items():
        losses = [loss_of(tree, compressor, seed, options.text) for seed in range(options.seeds)]
        print(f"{name:14} {mean(losses):.4f}  ({', '.join(f'{loss:.4f}' for loss in losses)})", flush=True)


if __name__ == "__main__":
    main()
