"""Time to DDP's loss on eight hosts: DDP and its hooks, topokit's hook, gossip and outer steps, on three networks.

The seconds to the loss are steps times seconds per step. `steps_to_loss` counts the steps of a GPT with AdamW, and of a
CNN with SGD whose nodes have different data. `loss_hosts` times the same models on network namespaces, which need root;
the hosts sleep in place of most computation. The networks are:

    limited   sending the model in float32 takes as long as one step
    slow      it takes ten steps
    distant   it takes a tenth of a step, but the hosts are 20 to 100 ms apart, one way

Counts and times are stored in tests/reproductions/results, and the tables are written from them::

    make bench NAME=time-to-loss                               # about an hour, on an idle machine
    make bench NAME=time-to-loss OPTIONS="--networks distant"
    make bench NAME=time-to-loss OPTIONS=--count TEXT=FOLDER   # count the steps that are missing, and time nothing
"""

import argparse
import json
import sys
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from math import inf
from pathlib import Path

from loss_hosts import NETWORKS, STEP_SECONDS, Setting, measure
from reproduce_ways import RESULTS, Runs, perform
from results_page import FOLDERS, PAGE, RAW_PAGE, documented
from steps_to_loss import LONGEST, NODES, TASKS, outer_settings, steps_to_ddp_loss
from training_runs import RESULTS_FOLDER, Results, Table

from topokit.errors import InputError
from topokit.planner import Plan, Plans, plan
from topokit.planner.methods import FP16_HOOK, POWER_SGD, SMALL_BUCKETS, TREE_HOOK

from support.gossip.ways import HALF, LATE, LOW_RANK, OUTER, POST_LOCAL, RANKS, TOPOLOGY, late_start

TIMES = RESULTS_FOLDER / "step-seconds.json"
NO_MESSAGES = "local"
WAYS_OF_PYTORCH = ("ddp", "fp16", *LOW_RANK, *POST_LOCAL)
ROWS = {
    NO_MESSAGES: "the limit: DDP's steps without messages",
    "ddp": "DDP",
    "fp16": "DDP, fp16 hook",
    **{way: "PowerSGD in fp16" if way.startswith(HALF) else "PowerSGD" for way in LOW_RANK},
    **dict.fromkeys(POST_LOCAL, "post-local SGD"),
    "hook-int4": "topokit's hook",
    "overlap-int8": "gossip",
    "momentum-int8": "gossip with mixed momentum",
    "corrected-int8": "gossip with drift correction",
    "average-4": "`average`, every 4 steps",
    "outer-15": "`auto`, every 15",
    "outer": "`auto`, every 30",
    "outer-overlap": "`auto`, every 30, overlapped",
}
# What a cell says about the best of the ways that share its row.
SETTINGS = {way: f"rank {rank}" for way, rank in LOW_RANK.items()}
SETTINGS |= {way: f"every {period}" for way, period in POST_LOCAL.items()}
# What the planner is told of each task. A Dirichlet split of ten classes with alpha 0.1 has a heterogeneity of 0.5.
DESCRIBED = {"gpt": {"optimizer": "adamw"}, "cnn": {"optimizer": "sgd", "heterogeneity": 0.5}}
PLANNED_AS = {
    "ddp": (SMALL_BUCKETS, {}),
    "fp16": (FP16_HOOK, {}),
    **{way: (POWER_SGD, {"rank": rank}) for way, rank in RANKS.items()},
    "hook-int4": (TREE_HOOK, {"compressor": "int:4"}),
    "overlap-int8": ("dsgd", {"order": "awc", "message_dtype": "int8"}),
    **{way: outer_settings(way) for way in OUTER},
}

Times = dict[str, dict[str, dict[str, float]]]  # the seconds of a step, by task, network and way


def counted(runs: Runs, task: str) -> dict[str, float]:
    """Return the steps that each way needs."""
    steps = {way: steps_to_ddp_loss(runs, TASKS[task], way) for way in TASKS[task].ways}
    return {NO_MESSAGES: steps["ddp"], **steps}


def seconds_to_loss(steps: Mapping[str, float], step_seconds: Mapping[str, float]) -> dict[str, float]:
    """Return the seconds of each way. Before a late start, a step takes as long as DDP's with its best buckets."""
    seconds = {}
    for way, count in steps.items():
        before = late_start(way) * step_seconds["fp16" if way.startswith(HALF) else "ddp"]
        after = (count - late_start(way)) * step_seconds[way.removesuffix(LATE)]
        seconds[way] = before + after
    return seconds


def fastest(seconds: Mapping[str, float]) -> str:
    return min((way for way in seconds if way != NO_MESSAGES), key=seconds.__getitem__)


def table(task: str, steps: Mapping[str, float], times: Times) -> Table:
    """Return each method's steps, and its seconds to the loss on each network. A method's settings share one row."""
    rows = []
    for label in dict.fromkeys(ROWS[way] for way in steps):
        ways = [way for way in steps if ROWS[way] == label]
        counts = sorted(steps[way] for way in ways)
        span = " to ".join(dict.fromkeys(_number(count, LONGEST) for count in (counts[0], counts[-1])))
        rows.append((label, span, *(_best_of(ways, steps, step_seconds) for step_seconds in times[task].values())))
    return Table(["method", "steps", *(f"{network}, s" for network in times[task])], rows)


def speed_ups(steps: Mapping[str, float], times: Mapping[str, Mapping[str, float]]) -> Table:
    """Return the fastest method on each network, and its speed-up over DDP and over PyTorch's fastest method."""
    rows = []
    for network, step_seconds in times.items():
        seconds = seconds_to_loss(steps, step_seconds)
        best = fastest(seconds)
        rival = fastest({way: seconds[way] for way in seconds if way in WAYS_OF_PYTORCH})
        over_ddp = _two_digits(seconds["ddp"] / seconds[best])
        over_rival = _two_digits(seconds[rival] / seconds[best])
        rows.append((network, ROWS[best], over_ddp, f"{over_rival} ({ROWS[rival]})"))
    return Table(["network", "fastest method", "speed-up over DDP", "over PyTorch's best method"], rows)


def _two_digits(factor: float) -> str:
    return f"{factor:.1f}" if factor < 10 else f"{factor:.0f}"


def pages(task: str, steps: Mapping[str, float], times: Times) -> dict[Path, str]:
    """Return the text of the raw results with a task's table, and that of the manual with the GPT's speed-ups."""
    texts = documented({f"time-to-loss-{task}": table(task, steps, times)}, RAW_PAGE)
    if task == "gpt":
        texts |= documented({"speed-ups": speed_ups(steps, times[task])}, PAGE)
    return texts


def _best_of(ways: Sequence[str], steps: Mapping[str, float], step_seconds: Mapping[str, float]) -> str:
    seconds = seconds_to_loss(steps, step_seconds)
    way = min(ways, key=seconds.__getitem__)
    cell = _number(seconds[way], LONGEST * step_seconds[way.removesuffix(LATE)])
    if way in SETTINGS:
        cell += f" ({SETTINGS[way]}{', late' if way.endswith(LATE) else ''})"
    return f"**{cell}**" if way == fastest(seconds) else cell


def _number(value: float, at_least: float) -> str:
    return f"{value:,.0f}" if value < inf else f"over {at_least:,.0f}"


def planned(setting: Setting) -> Plans:
    sizes = {"message_bytes": setting.model_bytes, "step_seconds": STEP_SECONDS[setting.task]}
    return plan(NODES, network=setting.as_network(), **sizes, **DESCRIBED[setting.task])


def way_of(one: Plan) -> str | None:
    """Return the way that a plan describes, if it is one of those that are timed."""
    if len(one.machines) < NODES or (one.algorithm == "dsgd" and one.schedule.provenance["topology"] != TOPOLOGY):
        return None
    return next((way for way, method in PLANNED_AS.items() if method == (one.algorithm, one.options)), None)


def predictions(plans: Plans) -> dict[str, Plan]:
    """Return the plan of each way that the planner knows. The timed ways use the default trees, not designed ones."""
    undesigned = [one for one in plans.considered if "packing" not in one.schedule.provenance]
    return {way: one for one in undesigned if (way := way_of(one))}


def against_the_planner(setting: Setting, steps: Mapping[str, float], times: Times) -> Iterator[str]:
    """Yield the planner's choice, and its predictions beside the measured steps and seconds per step."""
    step_seconds = times[setting.task][setting.network]
    plans = planned(setting)
    yield f"{setting.task}, {setting.network}, {setting.mbit:g} Mbit/s"
    yield f"  fastest: {ROWS[fastest(seconds_to_loss(steps, step_seconds))]}; the planner chooses {plans.best.label}"
    for way, one in predictions(plans).items():
        if way in steps:
            counts = f"{one.steps * steps['ddp']:.0f} / {steps[way]:.0f} steps"
            yield f"  {way}: predicted / measured {counts} of {one.step_seconds:.3f} / {step_seconds[way]:.3f} s"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--text", default="", help=f"{FOLDERS['TEXT']}, for counts that are missing")
    parser.add_argument("--count", action="store_true", help="count the steps that are missing, and time nothing")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=TASKS, help="default: both")
    parser.add_argument("--networks", nargs="+", choices=NETWORKS, default=NETWORKS, help="default: all")
    parser.add_argument(
        "--keep-windows", action="store_true", help="set net.ipv4.tcp_slow_start_after_idle=0, and store nothing"
    )
    options = parser.parse_args(arguments)
    runs = Runs(Results(RESULTS), partial(perform, text=options.text))
    steps = {task: counted(runs, task) for task in options.tasks}  # first, so that a missing count fails at once
    times = json.loads(TIMES.read_text())
    for task in options.tasks:
        for network in options.networks:
            setting = Setting(task, network)
            if not options.count:
                ways = [way for way in steps[task] if not way.endswith(LATE)]
                times[task][network] = measure(setting, ways, options.keep_windows)
            print(*against_the_planner(setting, steps[task], times), sep="\n", flush=True)
        made = table(task, steps[task], times)
        print(f"\n{made.markdown}\n", flush=True)
        if not options.keep_windows:
            TIMES.write_text(json.dumps(times, indent=1) + "\n")
            for path, text in pages(task, steps[task], times).items():
                path.write_text(text)


if __name__ == "__main__":
    try:
        main()
    except InputError as error:
        sys.exit(f"error: {error}")
