"""``topokit plan``: the fastest training plans on a network, and how to run the best."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from math import ceil, inf
from typing import TYPE_CHECKING, Literal

import topokit
from topokit.system import shell, sizes
from topokit_cli.commands.plan.results import PlansResult, ranks_by_host
from topokit_cli.options.formats import ScheduleFormat
from topokit_cli.options.network import NetworkOptions
from topokit_cli.options.shared import MAX_DEGREE, SEED, STEP_TIME, SYMMETRIC, option, refuse
from topokit_cli.options.sources import check_schedule_path, note_written_file, write_schedule
from topokit_cli.printing.output import out
from topokit_cli.printing.schedules import format_node_numbers
from topokit_trainer.runner.config.option_values import parse_speeds

if TYPE_CHECKING:
    from topokit.planner import Plans


@dataclass(frozen=True, kw_only=True)
class TaskOptions:
    """The options that describe the training to plan, and the machines that compute it."""

    step_time: str | None = STEP_TIME
    optimizer: Literal["sgd", "adamw"] = option("sgd", "--optimizer", "'sgd' or 'adamw'.", "NAME")
    heterogeneity: float = option(
        0.0,
        "--heterogeneity",
        "Data heterogeneity, from 0 (i.i.d.) to 1 (one class per node).",
        "X",
        min=0,
        max=1,
    )
    speeds: list[str] = option(
        ["1"],
        "--speeds",
        "Relative compute speeds: a default, then NODE:SPEED pairs. With '1,3:0.5', all nodes have speed 1, except "
        "that node 3 has 0.5.",
        "TEXT",
    )
    batch_size: int | None = option(
        None, "--batch-size", "Samples per step; a small batch limits how well it can be split by speed.", "N", min=1
    )
    noise_scale: float | None = option(
        None, "--noise-scale", "Gradient noise scale in batches, as reported by `topokit measure --model`.", "B"
    )
    memory: str | None = option(None, "--memory", "Memory per node, excluding activations, such as 16GB.", "SIZE")
    frozen_size: str | None = option(
        None,
        "--frozen-size",
        "Size of the frozen parameters, which need memory but are not sent, such as 14GB.",
        "SIZE",
    )
    jitter: float = option(0.0, "--jitter", "Standard deviation of the step time, divided by its mean.", "X", min=0)
    device: str = option(
        "cpu", "--device", "The device that trains, cpu or cuda; it sets the cost of compression.", "NAME"
    )
    pass_time: str | None = option(
        None,
        "--pass-time",
        "Time of one elementwise operation on all trained parameters, as reported by `topokit measure --model`.",
        "TIME",
    )
    script: str | None = option(
        None,
        "--script",
        "Path of your training script, with its arguments; only plans that the script can run are ranked.",
        "TEXT",
    )
    train_options: str | None = option(
        None, "--train-options", "Options to add to the printed `topokit train` command.", "TEXT"
    )
    invite: str | None = option(
        None,
        "--invite",
        "Plan an elastic run, in which each host is a site; all sites reach the lighthouse at HOST.",
        "HOST[:PORT]",
    )
    explain: bool = option(False, "--explain", "Show the formulas and their inputs.")


@dataclass(frozen=True, kw_only=True)
class PlanOptions:
    """The options of `topokit plan`, in the order in which the help lists them."""

    nodes: int | None = option(None, "--nodes -n", "Number of nodes; default: all in the input file.", "N", min=2)
    network: NetworkOptions
    task: TaskOptions
    iterations: int | None = option(
        None, "--iterations -T", "Steps that one node needs to reach the target loss.", "T", min=1
    )
    max_degree: int | None = MAX_DEGREE
    undirected: bool = SYMMETRIC
    seed: int = SEED
    form: ScheduleFormat

    def check(self) -> None:
        """Reject incompatible options before anything is read or computed."""
        sizes.PLAN_NODES_LIMIT.check(self.nodes or 0)
        if self.task.step_time is None:
            refuse(
                "--step-time", "pass the time of a training step, such as 120ms; `topokit measure --model` measures it"
            )
        if self.task.invite is not None and (self.form.out or self.task.train_options):
            refuse("--invite", "sites run your own script and build their own trees: omit --out and --train-options")
        if self.task.invite is not None and not self.task.invite.strip():
            refuse("--invite", "pass the name or the address at which all sites reach the lighthouse")


def plan(options: PlanOptions) -> None:
    """Find the fastest way to train on your network.

    \b
    Examples:
      topokit plan -n 4 --model-size 100MB --bandwidth 1Gbit/s --step-time 200ms
      topokit plan -n 2 --model-size 5MB --bandwidth 10Mbit/s --step-time 1s
      topokit plan -n 3 --step-time 1s --speeds 1,2:0.3 --optimizer adamw

    The command ranks DDP, its hooks, gossip and outer steps by their predicted time to a target loss. A plan says which
    machines to use, which algorithm, and how many local steps. The best one comes with the lines for your script and
    the command that launches it; -o saves its schedule. If you do not know the inputs, `topokit measure --model` prints
    this command with measured values.
    """
    options.check()
    form = options.form
    check_schedule_path(form.out)
    script = _words(options.task.script, "--script") or ["train.py"]
    settings = _words(options.task.train_options, "--train-options")
    notes: list[str] = []
    plans = _plans(options, notes.append)
    if options.task.script is not None:
        plans = plans.for_own_script()
    _note_assumptions(plans, options, notes.append)
    file = None if form.out == "-" else form.out
    form.show(PlansResult(plans, file, script, settings, options.task.invite, options.task.explain))
    out.note("\n".join(["", *notes]))
    write_schedule(plans.best.schedule, form.out)
    note_written_file(form.out)


def _note_assumptions(plans: Plans, options: PlanOptions, note: Callable[[str], None]) -> None:
    """Note the assumptions that the best plan depends on, and the plans that do not fit the memory."""
    if options.task.noise_scale is None:
        assumed = f"--noise-scale {plans.best.task.noise_scale:g}, which `topokit measure --model` estimates"
        note(f"assumed: {assumed}; {plans.sensitivity()}")
    method = plans.best.method
    if options.task.pass_time is None and plans.device == "cpu":
        if method.has_outer_momentum:
            note("assumed: outer steps run on one CPU core; measure --pass-time with `topokit measure --model`")
        elif method.is_compressed or "message_dtype" in method.options:
            note("assumed: compression runs on one CPU core; for a GPU, pass --device cuda")
    if options.task.batch_size is None and plans.best.shares:
        least = ceil(round(1 / min(plans.best.shares), 3))
        note(f"assumed: a batch of at least {least} samples; for a smaller one, pass --batch-size")
    if options.task.invite is None and _is_far_apart(plans):
        note(
            "assumed: a private network; for machines in different places, pass --invite HOST to plan an encrypted run "
            "with a lighthouse"
        )
    for line in plans.too_large():
        note(line)


def _is_far_apart(plans: Plans) -> bool:
    """Return whether the best plan uses several hosts, on a network with the latency of the internet."""
    from topokit.network.steps import LONG_LINK
    from topokit.planner.exchanges import Exchanges

    return len(ranks_by_host(plans)) > 1 and Exchanges(plans.network, 0.0).longest_latency >= LONG_LINK


def _words(text: str | None, flag: str) -> list[str]:
    """Split the value of an option as a shell would."""
    try:
        return shell.split(text or "")
    except ValueError as error:
        refuse(flag, f"it cannot be split into words: {str(error).lower()}")


def _plans(options: PlanOptions, note: Callable[[str], None]) -> Plans:
    """Rank the plans, and note the assumptions."""
    from topokit.network.names import node_names
    from topokit.planner.steps import NOISE_SCALE

    asked = options.network
    if asked.given is None:
        asked = replace(asked, bandwidth="1Gbit/s")
        note(f"assumed: --bandwidth {asked.bandwidth}")
    if asked.model_size is None:
        asked = replace(asked, model_size="100MB")
        note(f"assumed: --model-size {asked.model_size}")
    data = "data that differ between the nodes" if options.task.heterogeneity else "i.i.d. data"
    note(
        f"assumed: {data} (--heterogeneity {options.task.heterogeneity:g}); `topokit design --for training` designs a "
        "schedule for the nodes' --label-counts"
    )
    if options.iterations is None:
        note("assumed: a long run; for a short one, pass --iterations, the steps that one machine needs")
    network = asked.read(options.nodes)
    assert network is not None
    nodes = network.nodes
    if unshared := asked.describe_unshared_links(asked.load_links() if asked.avoid else network):
        note(unshared)
    if asked.avoid:
        note(f"node numbers in the plans: {format_node_numbers(node_names(network), nodes)}")
    common, own = _merge_speeds(options.task.speeds)
    if strange := [node for node in own if node >= nodes]:
        refuse("--speeds", f"there is no node {strange[0]}; the last is {nodes - 1}")
    return topokit.plan(
        nodes,
        network=network,
        message_bytes=asked.model_size or "",
        step_seconds=options.task.step_time or "",
        optimizer=options.task.optimizer,
        heterogeneity=options.task.heterogeneity,
        speeds=None if common == 1 and not own else [own.get(node, common) for node in range(nodes)],
        noise_scale=NOISE_SCALE if options.task.noise_scale is None else options.task.noise_scale,
        iterations=options.iterations,
        memory=options.task.memory or inf,
        frozen_bytes=options.task.frozen_size or 0,
        jitter=options.task.jitter,
        pass_seconds=options.task.pass_time,
        device=options.task.device,
        max_degree=options.max_degree,
        undirected=options.undirected,
        seed=options.seed,
        batch_size=options.task.batch_size,
        elastic=options.task.invite is not None,
    )


def _merge_speeds(texts: list[str]) -> tuple[float, dict[int, float]]:
    """Return the default speed and the nodes' own. A later ``--speeds`` adds nodes, unless it has its own default."""
    common = 1.0
    own: dict[int, float] = {}
    for text in texts:
        default_speed, node_speeds = parse_speeds(text)
        first_word, _, _ = text.partition(",")
        if ":" not in first_word:  # the text describes all nodes
            common = default_speed
            own = {}
        own |= node_speeds
    return common, own
