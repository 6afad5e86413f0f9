"""Seconds to a target loss with outer steps by gossip, against DiLoCo, on eight hosts of which one has a slow link.

Hosts are network namespaces of this machine (root is needed), one rank each. The GPT, and the search for each method's
settings, are those of ``make reproduce NAME=outer``. First virtual nodes find the shortest runs that end at the target.
Then the hosts time as many steps, and the quickest run of each method is timed again in turns::

    python tests/benchmarks/bench_outer.py --text FOLDER --slow 2 --target 2.25
"""

import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from math import inf
from pathlib import Path
from statistics import median

from timing import emulated_hosts, options, show

sys.path.insert(0, str(Path(__file__).parents[1] / "reproductions"))

from reproduce_outer import FULL, REPRODUCTION, TUNED_ON
from training_runs import Results, Run, load, perform, small_gpt

from topokit.designer import design
from topokit_trainer import TrainConfig, Trainer
from topokit_trainer.ranks.process_group import open_world

HOSTS = 8
MOST_STEPS = 1800
SUBJECTS = {  # with the local steps that are tried
    "diloco": (300, 200, 100, 30),
    "diloco, int:4": (200, 100, 30),
    "diloco, int:3,128": (100,),
    "isoloco, int:4": (200, 100, 30),
    "isoloco, int:3,128": (100, 30),
    "gossip-isoloco, int:4": (200, 100, 30),
    "isotropic, bf16": (100, 30),
}


def runs_of(subject: str, folder: Path, results: Results) -> Iterator[Run]:
    """A subject's runs at the best settings of its method, on the seed that these were best for; also streaming."""
    method, _, compressor = subject.partition(", ")
    for every in SUBJECTS[subject]:
        while trial := FULL.search(results, method, (HOSTS, every))[1]:
            results.add(perform(trial, folder))
        (run,) = FULL.plan(results, [TUNED_ON], method, (HOSTS, every))
        options = run.options | ({"outer_compressor": compressor} if compressor else {})
        yield replace(run, options=options)
        if method in ("diloco", "isoloco"):
            yield replace(run, options=options | {"fragments": 2, "outer_overlap": every // 3})


def seconds_of(run: Run, folder: Path | None) -> float:
    """On a rank: train, and return the seconds until the last exchange has ended on all ranks."""
    own = {"algorithm": run.algorithm, "lr": run.lr, "batch_size": run.batch_size, "gradients": "loop"}
    config, data = TrainConfig(**(run.options | own), device="cpu", timeout=900), load(run.data, folder, 1)
    with open_world(config) as world:
        model = partial(small_gpt, data, run.hidden) if folder else None
        trainer = Trainer(design(run.topology, world.size), config, world, data=data, model=model)
        world.barrier()
        start = time.perf_counter()
        for step in range(run.steps):
            trainer.algorithm.step(trainer.nodes, step)
        trainer.algorithm.finish()
        return max(world.gather(time.perf_counter() - start))


def fewest(reaches: Callable[[int], bool], first: int, most: int) -> int | None:
    """The least number of rounds that reaches the target, by bisection; None where it takes more than the most."""
    low, high = 0, first
    while not reaches(high):
        if high >= most:
            return None
        low, high = high, min(high + (high + 1) // 2, most)
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (low, middle) if reaches(middle) else (middle, high)
    return high


def shortest(target: float, run: Run, folder: Path, results: Results) -> Run | None:
    """The shortest run that ends at a validation loss; its learning rate decays over its own length."""
    every = run.options["local_steps"]

    def of(rounds: int) -> Run:
        return replace(run, steps=rounds * every, every=rounds * every)

    def reaches(rounds: int) -> bool:
        if of(rounds).key not in results.found:
            results.add(perform(of(rounds), folder))
        return results.found[of(rounds).key].last("loss") <= target

    rounds = fewest(reaches, run.steps // every, MOST_STEPS // every)
    return of(rounds) if rounds else None


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options(__doc__, turns=3)
    parser.add_argument("--text", dest="folder", type=Path, required=True, help="folder with text files")
    parser.add_argument("--rate", type=float, default=50.0, help="Mbit/s of the links")
    parser.add_argument("--slow", type=float, nargs="*", default=[0.4], help="Mbit/s of the link of one host")
    parser.add_argument("--target", type=float, default=2.25, help="validation loss of the averaged model")
    given = parser.parse_args(arguments)
    results = Results(Path(".cache") / f"bench-outer-{given.folder.resolve().name}.jsonl")
    results.found |= Results(REPRODUCTION.results).found
    runs = [
        (subject, run, results.found[run.key].last("bytes_sent_per_node"))
        for subject in SUBJECTS
        for tuned in runs_of(subject, given.folder, results)
        if (run := shortest(given.target, tuned, given.folder, results))
    ]
    for slow in given.slow:
        best: dict[str, Run] = {}
        seconds = {subject: [inf] for subject in SUBJECTS}
        with emulated_hosts([slow, *[given.rate] * (HOSTS - 1)]) as up:
            for subject, run, sent in sorted(runs, key=lambda one: one[2]):
                if sent * 8e-6 / slow < seconds[subject][0]:  # else its bytes alone take longer
                    took = up.run(seconds_of, run, given.folder, timeout=3600)[0]
                    print(f"{subject}, {run.steps} steps: {took:.1f} s", file=sys.stderr)
                    if took < seconds[subject][0]:
                        best[subject], seconds[subject] = run, [took]
            for _, (subject, run) in product(range(given.turns - 1), best.items()):
                seconds[subject].append(up.run(seconds_of, run, given.folder, timeout=3600)[0])
        rows = [
            {"Mbit/s": slow, "": subject + ", streaming" * ("fragments" in run.options), "steps": run.steps}
            | {"local steps": run.options["local_steps"], "s to the loss": median(seconds[subject])}
            for subject, run in best.items()
        ]
        show(rows, given.json)


if __name__ == "__main__":
    main()
