"""The speed-up of a split batch over the fastest site alone, for three durations of a step, networks and speeds.

Each run would take ten minutes on the fastest site, and exchanges the 1.6 MB of distilgpt2's LoRA adapter. A virtual
clock fills the grid, with the mean of three seeds; see tests/support/mixer/virtual_sites.py. A cell has the way that
the run chooses, its speed-up, and the fraction of the speed-up of the best division into whole samples with free
exchanges.

Real sites then check one cell of each way, in shorter runs on emulated links. That needs root on Linux. The sites run
unequal_site.py, and mostly sleep, so the four runs take place at the same time.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import product
from multiprocessing import Manager
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).parents[1]))

from topokit.planner import split_batch_seconds

from support.mixer.virtual_sites import NAMES, NOISE, VALUES, Links, VirtualRun, Work
from support.processes.hosts import Uplink, namespaces_allowed, network_hosts

WORKS = {"50 ms": Work(4, 3, 0.015, 0.0005), "0.5 s": Work(4, 3, 0.07, 0.025), "5 s": Work(4, 8, 0.125, 0.125)}
LINKS = {
    "LAN": Links((1e9,) * 3, 1e9, 0.0),
    "fibre": Links((300e6,) * 3, 300e6, 0.01),
    "home": Links((40e6, 20e6, 10e6), 100e6, 0.03),
}
SPEEDS = {"1:1:1": (1, 1, 1), "1:0.3": (1, 0.3), "1:0.02": (1, 0.02)}
SECONDS = 600  # of a run on the fastest site alone
SEEDS = (0, 1, 2)
SCRIPT = str(Path(__file__).with_name("unequal_site.py"))
REPLACED = ("--runs", "--steps", "--batch", "--sample-seconds")


class Cell(NamedTuple):
    """The keys of `WORKS`, `LINKS` and `SPEEDS`."""

    step: str
    links: str
    speeds: str

    def virtual(self, seconds=SECONDS, seed=0):
        work = WORKS[self.step]
        return VirtualRun(work, LINKS[self.links], SPEEDS[self.speeds], work.steps_in(seconds), seed)

    def best_speed_up(self):
        return WORKS[self.step].best_speed_up(SPEEDS[self.speeds])

    def planned_speed_up(self, seconds=SECONDS):
        """Return the planner's prediction, which knows no fixed cost of a pass."""
        work, links, speeds = WORKS[self.step], LINKS[self.links], SPEEDS[self.speeds]
        run = {"step_seconds": work.seconds(work.batch), "steps": work.steps_in(seconds), "batch_size": work.batch}
        rates = {"upload": [rate / 8 for rate in links.uploads[: len(speeds)]], "download": links.download / 8}
        found = split_batch_seconds(speeds, every=None, message_bytes=4 * VALUES, latency=links.latency, **run, **rates)
        return run["steps"] * run["step_seconds"] / found


CELLS = [Cell(*keys) for keys in product(WORKS, LINKS, SPEEDS)]
CHECKED = (
    Cell("5 s", "LAN", "1:1:1"),
    Cell("5 s", "home", "1:0.3"),
    Cell("0.5 s", "home", "1:1:1"),
    Cell("50 ms", "home", "1:0.02"),
)


def predicted(cell, seconds=SECONDS):
    """Return the ways of the seeds' runs on the virtual clock, and their mean speed-up."""
    runs = [cell.virtual(seconds, seed) for seed in SEEDS]
    return " or ".join(dict.fromkeys(run.way for run in runs)), fmean(run.speed_up for run in runs)


def grid():
    """Yield the lines of the table in tests/reproductions/results/README.md."""
    yield f"| step | network | {' | '.join(SPEEDS)} |"
    yield "| --- " * (2 + len(SPEEDS)) + "|"
    for step, links in product(WORKS, LINKS):
        entries = []
        for cell in (Cell(step, links, speeds) for speeds in SPEEDS):
            way, speed_up = predicted(cell)
            entries.append(f"{way} {speed_up:.2f} ({speed_up / cell.best_speed_up():.0%})")
        yield f"| {step} | {links} | {' | '.join(entries)} |"


def wait_for(paths, processes, folder):
    while not all(path.exists() for path in paths):
        if any(process.poll() for process in processes):
            raise RuntimeError("\n".join(path.read_text()[-2000:] for path in folder.glob("*.out")))
        time.sleep(0.1)


def train(folder, sites, links, loaded):
    """Run the sites to their end, and return the time at which they began."""
    uplinks = [Uplink((k,), links.uploads[k], links.download, links.latency / 2) for k in range(len(sites))]
    with network_hosts([1e9] * len(sites), uplinks) as hosts, ExitStack() as stack:

        def start(name, host, *arguments, **environment):
            output = stack.enter_context((folder / f"{name}.out").open("w"))
            options = {"env": os.environ | environment, "stdout": output, "stderr": output}
            process = stack.enter_context(subprocess.Popen(hosts.command(host, sys.executable, *arguments), **options))
            stack.callback(process.kill)
            return process

        invitation = folder / "invitation.txt"
        lighthouse = ["-m", "topokit_cli", "lighthouse", "--invite", hosts.address(0), "--invitation-file", invitation]
        wait_for([invitation], [start("lighthouse", 0, *lighthouse)], folder)
        run = partial(start, TOPOKIT_INVITE=str(invitation))
        processes = [run(site, k, SCRIPT, folder, TOPOKIT_SITE=site) for k, site in enumerate(sites)]
        wait_for([folder / f"{site}.ready" for site in sites], processes, folder)
        loaded.wait(timeout=600)  # no run is timed while another one imports its libraries
        (folder / "go").touch()
        began = time.time()
        if any(process.wait() for process in processes):
            raise RuntimeError("\n".join(path.read_text()[-2000:] for path in folder.glob("*.out")))
    return began


def measured(cell, folder, seconds, loaded):
    """Return the way of a run of real sites, and its speed-up."""
    work = WORKS[cell.step]
    speeds = dict(zip(NAMES, SPEEDS[cell.speeds], strict=False))
    steps = work.steps_in(seconds)
    folder.mkdir(parents=True)
    (folder / "settings.json").write_text(json.dumps({"work": work, "speeds": speeds, "steps": steps, "noise": NOISE}))
    began = train(folder, list(speeds), LINKS[cell.links], loaded)
    results = [json.loads((folder / f"{site}.json").read_text()) for site in speeds]
    if len({result["sum"] for result in results}) > 1:
        raise RuntimeError(f"the sites of {cell} have ended with different models")
    way = Counter(results[0]["ways"]).most_common(1)[0][0]
    return way, steps * work.seconds(work.batch) / (max(result["ended"] for result in results) - began)


def checks(seconds, folder):
    """Yield the lines of a table that compares real sites with the virtual clock and with the planner."""
    folders = [folder / " ".join(cell) for cell in CHECKED]
    with Manager() as manager, ProcessPoolExecutor(len(CHECKED)) as pool:
        found = list(
            pool.map(partial(measured, seconds=seconds, loaded=manager.Barrier(len(CHECKED))), CHECKED, folders)
        )
    yield f"| step | network | speeds | virtual clock, {seconds:g} s alone | real sites | planner |"
    yield "| --- " * 6 + "|"
    for cell, real in zip(CHECKED, found, strict=True):
        entries = [f"{way} {speed_up:.2f}" for way, speed_up in (predicted(cell, seconds), real)]
        yield f"| {' | '.join([*cell, *entries])} | {cell.planned_speed_up(seconds):.2f} |"


def main(arguments=None):
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=("grid", "checks"))
    parser.add_argument("--seconds", type=float, default=180, help="the length of a checked run on the fastest site")
    parser.add_argument("--keep", type=Path, help="a new folder that keeps the logs of the real sites")
    parser.add_argument("--text", help=argparse.SUPPRESS)  # `make bench` passes TEXT on, which is not needed
    parser.add_argument(*REPLACED, dest="replaced", nargs="*", help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if options.replaced is not None:
        parser.error(f"{', '.join(REPLACED)} were replaced by a fixed grid; shorten the run with --only or --seconds")
    if options.only != "checks":
        print(*grid(), "", sep="\n", flush=True)
    if options.only == "grid":
        return
    if not namespaces_allowed():
        sys.exit("the checks need network namespaces; run as root where iproute2 is installed, or pass --only grid")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))  # takes the hosts down
    with tempfile.TemporaryDirectory() as temporary:
        print(*checks(options.seconds, (options.keep or Path(temporary)).resolve()), sep="\n")


if __name__ == "__main__":
    main()
