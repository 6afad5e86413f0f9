"""The options of `topokit plan`, and the checks that they are compatible."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from topokit.system import sizes
from topokit_cli.options.formats import ScheduleFormat
from topokit_cli.options.network import NetworkOptions
from topokit_cli.options.shared import SEED, option, refuse

MAX_DEGREE = option(None, "--max-degree", "Maximum peers per node, round and direction.", "K", "Limits", min=1)
STEP_TIME = option(None, "--step-time", "Compute time per step, such as 120ms.", "TIME", "Training")
SYMMETRIC = option(False, "--undirected", "Allow only symmetric mixing matrices.")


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
