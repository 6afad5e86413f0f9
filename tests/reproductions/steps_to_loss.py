"""The steps that each way of training needs on eight nodes, to reach the held-out loss that DDP has after 600 steps.

The learning rate decays over a run, so each length is a run of its own. Lengths grow by half until the loss is reached,
and the steps are interpolated between the last two. Learning rates are tuned at DDP's length.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from math import inf

from reproduce_ways import GPT, SKEWED_CNN, Runs, Setup
from training_runs import Run

from support.gossip.ways import HALF, LOW_RANK, OUTER, POST_LOCAL, late_start

NODES = 8
GROWTH = 1.5
LONGEST = 2040  # steps
ROUND = 30  # lengths are whole rounds of all outer steps


@dataclass(frozen=True)
class Task:
    """A setup, and the ways that train it. Those that are `untuned` keep DDP's rate. `options` apply to all runs."""

    setup: Setup
    optimizer: str
    seeds: int
    ways: Sequence[str]
    untuned: Sequence[str]
    options: dict = field(default_factory=dict)

    def on_ranks(self, way: str, nodes: int) -> Run:
        optimizer = {} if self.optimizer == "AdamW" else {"optimizer": self.optimizer}
        return self.setup.on_ranks(way, nodes, **optimizer, **self.setup.split, **self.options)

    def virtual(self, nodes: int = NODES, algorithm: str = "dsgd", **options) -> Run:
        return self.setup.virtual(self.optimizer, nodes, algorithm, **options, **self.options)

    @property
    def fewest_nodes(self) -> int:
        """The nodes that stand for all eight in a method that depends only on the mean gradient."""
        return NODES if self.setup.split else 2


def pytorch_ways(*more_ranks: str) -> tuple[str, ...]:
    """Return the baselines of a task: DDP, its fp16 hook, PowerSGD in both precisions, and post-local SGD."""
    low_rank = ("powersgd", "powersgd-8", "powersgd-16", *more_ranks)
    post_local = ("post-local-4", "post-local-8", "post-local-8-late", "post-local-16", "post-local-32")
    return "ddp", "fp16", *low_rank, *(HALF + way for way in low_rank), *post_local


LONG_ROUNDS = ("outer", "outer-overlap")
GOSSIP = {"overlap-int8": {}, "momentum-int8": {"momentum_mixing": "mixed"}, "corrected-int8": {"correct_drift": True}}
TASKS = {
    # DDP's seeds differ by 0.003, which is about 2 % in steps.
    "gpt": Task(
        setup=GPT,
        optimizer="AdamW",
        seeds=2,
        ways=(*pytorch_ways("powersgd-16-late", "powersgd-32"), "hook-int4", "overlap-int8", "outer-15", *LONG_ROUNDS),
        # The ranks 4 and 16 and the period 8 were tuned, and are best at DDP's rate.
        untuned=("hook-int4", *LONG_ROUNDS, *LOW_RANK, *POST_LOCAL),
    ),
    "cnn": Task(
        setup=replace(SKEWED_CNN, lr=0.05),
        optimizer="SGD",
        seeds=3,
        ways=(
            *pytorch_ways("powersgd-2", "powersgd-2-late", "powersgd-late"),
            "hook-int4",
            *GOSSIP,
            "average-4",
            "outer-15",
        ),
        untuned=("hook-int4",),
        options={"clip": None},  # clipping each node's gradient would bias the mean, because their data differs
    ),
}


def first_run(runs: Runs, task: Task, way: str) -> Run:
    """Return the run of a way that is as long as DDP's, at its learning rate."""
    ddp = runs.tuned(task.virtual(task.fewest_nodes, "allreduce"))
    if way == "ddp":
        return ddp
    if way == "overlap-int8":  # the rounding hardly changes the loss, so the runs without it serve to tune the rate
        exact = runs.tuned(replace(task.virtual(order="awc"), lr=ddp.lr))
        return replace(exact, options=exact.options | {"message_dtype": "int8"})
    # At DDP's rate, the CNN dies in long periods, and tuning would only compare dead networks.
    run = replace(_run_of(task, way), lr=task.setup.lr if way in POST_LOCAL else ddp.lr)
    return run if way in task.untuned else runs.tuned(run)


def _run_of(task: Task, way: str) -> Run:
    if way == "hook-int4":
        return task.on_ranks(way, NODES)
    if way in LOW_RANK:  # it is linear in the gradients, so only their mean matters
        return task.on_ranks(way, task.fewest_nodes)
    if way in POST_LOCAL:
        return task.virtual(algorithm=post_local_algorithm(way))
    if way in GOSSIP:
        return task.virtual(order="awc", message_dtype="int8", **GOSSIP[way])
    algorithm, options = outer_settings(way)
    return replace(task.virtual(algorithm=algorithm, **options), topology="tree-packing")


def post_local_algorithm(way: str) -> str:
    return f"post_local:PostLocalSGD,period={POST_LOCAL[way]},start={late_start(way)}"


def outer_settings(way: str) -> tuple[str, dict]:
    """Return the algorithm and the options that a way with outer steps has in `topokit train`, and in plans."""
    every, outer = OUTER[way]
    options = {"local_steps": every, "outer_compressor": "int:4"}
    if outer.overlap:
        options |= {"fragments": outer.fragments, "outer_overlap": outer.overlap}
    return "outer-auto" if outer.method == "auto" else outer.method, options


def with_steps(run: Run, steps: float) -> Run:
    whole = ROUND * round(steps / ROUND)
    return replace(run, steps=whole, every=whole)


def steps_to_ddp_loss(runs: Runs, task: Task, way: str) -> float:
    """Return the steps at which the mean loss of the seeds is DDP's; infinity if the longest run stays above it."""
    ddp = first_run(runs, task, "ddp")
    # In favour of PyTorch's hooks, half precision is assumed to cost no steps.
    if way in ("ddp", "fp16"):
        return ddp.steps
    first = first_run(runs, task, way.removeprefix(HALF))
    if first.experiment == "ranks":  # they draw other batches than virtual nodes, so DDP trains on those batches too
        target = runs.loss(replace(first, method="ddp", lr=ddp.lr), task.seeds).mean
    else:
        target = runs.loss(ddp, 3).mean
    return interpolated_steps(first, lambda run: runs.loss(run, task.seeds).mean - target)


def interpolated_steps(first: Run, excess: Callable[[Run], float]) -> float:
    """Return the length at which ``excess(run)`` is zero, if it is linear in the logarithm of the steps."""
    factor = GROWTH if excess(first) > 0 else 1 / GROWTH
    before = first
    while before.steps < LONGEST:
        after = with_steps(before, factor * before.steps)
        if (excess(after) > 0) != (excess(before) > 0):
            fraction = excess(before) / (excess(before) - excess(after))
            return before.steps * (after.steps / before.steps) ** fraction
        before = after
    return inf
