"""A long asynchronous run whose ranks are killed, stopped and started again at random: ``python tests/faults/soak.py``.

Two ranks are left in peace, to see whether they keep what they have: that they live, that their gradients and
averagings grow, and that their memory, their threads and their open files do not. Rank 0 is not among them.

It runs for ``--seconds``. ``pytest -m slow tests/faults`` runs the other fault tests: half an hour, partly as root.
"""

import argparse
import random
import signal
import sys
import time
from collections import Counter
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

ROOT = Path(__file__).parents[2]
sys.path[:0] = [str(ROOT / part) for part in (".", "trainer", "tests")]

from topokit import design  # noqa: E402

from support.processes.launched import Launched, launched  # noqa: E402
from support.runner.async_workers import OPTIONS, last_step, snapshots  # noqa: E402

LOOK = 5.0  # seconds between two looks at the ranks in peace
STALL = 45.0  # seconds within which gradients and averagings have to grow
SLACK = {"memory": 10.0, "threads": 4.0, "files": 10.0}  # MB and numbers by which a rank may grow


def figures(pid: int) -> dict[str, float]:
    """What one process has at this moment."""
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines() if ":" in line)
    files = len(list(Path(f"/proc/{pid}/fd").iterdir()))
    return {"memory": int(status["RssAnon"].split()[0]) / 1024, "threads": int(status["Threads"]), "files": files}


def soak(run: Launched, seconds: float, peaceful: list[int], draw: random.Random) -> dict[int, list[dict[str, float]]]:
    """Do harm to the others, so that most ranks live at any time, and look at the peaceful ones; give their figures."""
    begin = time.monotonic()
    harm, look, asleep, killed = begin + 15, begin, dict[int, float](), Counter[int]()
    seen: dict[int, list[dict[str, float]]] = {rank: [] for rank in peaceful}
    progress = dict.fromkeys(peaceful, (begin, (0, 0)))
    while (now := time.monotonic()) < begin + seconds:
        assert run.process.poll() is None, f"the run has ended:\n{run.process.communicate()[1]}"
        pids = run.pids()
        for rank in [rank for rank, until in asleep.items() if now > until]:
            del asleep[rank]
            run.send(rank, signal.SIGCONT)
        victims = [rank for rank in pids if rank not in (*peaceful, *asleep)]
        if now > harm and victims and len(pids) - len(asleep) > run.size / 2 + 1:
            rank, harm = draw.choice(victims), now + draw.uniform(3, 15)
            if draw.random() < 0.6:
                run.send(rank, signal.SIGKILL)
                killed[rank] += 1
            else:
                run.send(rank, signal.SIGSTOP)
                asleep[rank] = now + draw.choice([1.0, 5.0, 12.0])
        if now > look:
            look, saved = now + LOOK, snapshots(run.folder)
            for rank in peaceful:
                seen[rank].append(figures(pids[rank]))
                since, before = progress[rank]
                reached = (saved[rank]["count"], saved[rank]["averagings"])
                if all(a > b for a, b in zip(reached, before, strict=True)):
                    progress[rank] = now, reached
                assert now - since < STALL, f"rank {rank} has stood at {before} for {now - since:.0f} s"
        time.sleep(0.1)
    for rank in asleep:
        run.send(rank, signal.SIGCONT)
    lost = [event for event in run.events() if event["kind"] == "lost"]
    assert Counter(event["rank"] for event in lost) == killed, f"some ranks ended by themselves: {lost}"
    print(f"{sum(killed.values())} ranks were killed")
    return seen


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=900)
    parser.add_argument("--processes", type=int, default=6)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--acid", action="store_true")
    asked = parser.parse_args()
    draw, size = random.Random(asked.seed), asked.processes
    words = ["--survive", "--restarts", 10**6, "--steps", 10**7, *(["--acid"] if asked.acid else [])]
    with TemporaryDirectory() as scratch:
        design("pairwise", size, graph="ring").save(Path(scratch, "pairs.json"))
        with launched(Path(scratch, "run"), Path(scratch, "pairs.json"), size, *OPTIONS, *words) as run:
            run.until(lambda: last_step(run.folder) >= 100, timeout=120)
            seen = soak(run, asked.seconds, sorted(draw.sample(range(1, size), 2)), draw)
    for rank, samples in seen.items():
        warm, third = samples[len(samples) // 4 :], len(samples) // 4
        for name, slack in SLACK.items():
            first, last = (median(each[name] for each in part) for part in (warm[:third], warm[-third:]))
            print(f"rank {rank}: {name} {first:.0f}, then {last:.0f}")
            assert last - first < slack, f"the {name} of rank {rank} have grown"
    return 0


if __name__ == "__main__":
    sys.exit(main())
