"""One training plan: its predicted time, and the lines and commands that run it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from topokit.errors import InputError
from topokit.matrix import MixingMatrix
from topokit.network.strategies import LOCAL, StrategyName
from topokit.planner.methods import ALL_REDUCE, DDP_LABELS, UNCHECKED, WITHOUT_GOSSIP, PlanMethod
from topokit.planner.scripts import (
    DDP_IMPORT,
    FSDP_IMPORT,
    GROUP_IMPORT,
    MESH_IMPORT,
    ROUTED_GROUP,
    all_reduce_lines,
    callback_lines,
    elastic_lines,
    hook_callback_lines,
    hook_lines,
    mixer_arguments,
    mixer_lines,
    site_lines,
)
from topokit.planner.steps import MOST_OUTER_NODES, Task, fewest_steps
from topokit.schedule import Schedule
from topokit.text.commands import command_line, options_to_argv

MARGIN = 1.03  # the factor by which a plan must be faster than a simpler one to rank above it
HOOK_MARGIN = 1.02  # the same for PyTorch's hooks and bucket sizes, so that they rank above an equally fast mixer
FILE_MARGIN = 1.002  # the same for trees that are designed for the network, because every host needs their file
DERIVED: Any = None  # the default of a field that `__post_init__` fills in


def single_node() -> Schedule:
    """Return the trivial schedule of one node, for plans without communication between replicas."""
    return Schedule.cyclic([MixingMatrix.from_matrix(np.ones((1, 1)))], provenance={"topology": "alone"})


@dataclass(frozen=True)
class Plan:
    """One way to train, and how long it is predicted to take.

    Attributes
    ----------
    method : PlanMethod
        The algorithm with its options.
    schedule : Schedule
        The schedule, with one node per replica.
    step_seconds : float
        The mean seconds of a step, including communication.
    exchange_seconds : float
        The seconds of one exchange, including compression and the outer step.
    memory : float
        The bytes that each machine needs, without activations.
    task : Task
        What is trained.
    disagreement : tuple of float
        How far the replicas drift apart: from gradient noise, and from heterogeneous data.
    machines : tuple of int
        The nodes of the network that train, in the order of their ranks.
    team : int
        The number of machines per site that hold one replica together.
    sharded : bool
        Whether a site uses FSDP instead of DDP.
    final_seconds : float
        The seconds to compute the averaged model at the end of the run; 0 if all replicas end with the same model.
    firewalled : bool
        Whether some pairs of the machines cannot connect.
    shares : tuple of float
        With ``split_batch=True``, each replica's share of the batch. Empty if every machine computes a whole batch.
    elastic : bool
        Whether each host is a site of an elastic run, instead of a part of one torchrun job.
    start_seconds : float
        The seconds that the run loses at its start, for example until the speeds have been measured.
    way : str or None
        The way that a split batch is expected to choose: ``"exact"``, ``"compressed"`` or ``"local"``. None if the
        printed lines leave it no choice.
    bucket_bytes : float or None
        The size of DDP's buckets, if the plan sets it.
    """

    method: PlanMethod = ALL_REDUCE
    schedule: Schedule = field(default=DERIVED, repr=False)
    step_seconds: float = 0.0
    exchange_seconds: float = 0.0
    memory: float = 0.0
    task: Task = field(default=DERIVED, repr=False)
    disagreement: tuple[float, float] = field(default=(0.0, 0.0), repr=False)
    machines: tuple[int, ...] = DERIVED
    team: int = 1
    sharded: bool = False
    final_seconds: float = 0.0
    firewalled: bool = False
    shares: tuple[float, ...] = ()
    elastic: bool = False
    start_seconds: float = 0.0
    way: StrategyName | None = None
    bucket_bytes: float | None = None

    def __post_init__(self) -> None:
        if not isinstance(self.method, PlanMethod):
            raise InputError(f"the method is {self.method!r}; pass all arguments by keyword")
        schedule = single_node() if self.schedule is None else self.schedule
        machines = self.machines or tuple(range(schedule.nodes * self.team))
        vars(self).update(schedule=schedule, task=self.task or Task(), machines=machines)

    @property
    def algorithm(self) -> str:
        """The value of ``topokit train --algorithm``, if that command can run the method.

        A split batch without local steps has ``"gradients"``, and the variants of DDP begin with ``"ddp-"``.
        """
        return self.method.algorithm

    @property
    def options(self) -> Mapping[str, Any]:
        """The other options of ``topokit train``, by their names in `topokit_trainer.TrainConfig`."""
        return self.method.options

    @property
    def optimizer(self) -> str:
        """The optimizer of the local steps."""
        return self.task.optimizer

    @property
    def steps(self) -> float:
        """The steps needed to reach the target loss, divided by those of the same machines with an all-reduce."""
        return self._steps_over_all_reduce(self.task)

    def _steps_over_all_reduce(self, task: Task) -> float:
        if self.shares:
            factor = task.split_factor(self.method, self.shares, *self.disagreement)
        else:
            factor = task.factor(self.method, len(self.machines), *self.disagreement, team=self.team)
        if task.iterations is None or task.known_factor is not None:
            return factor
        return max(factor, fewest_steps(self.method) / (task.iterations * self._all_reduce_share(task)))

    def _all_reduce_share(self, task: Task) -> float:
        """Return the steps of an all-reduce with the same total batch, divided by those of one machine."""
        return 1.0 if self.shares else task.share(len(self.machines))

    @property
    def time(self) -> float:
        """The seconds to reach the target loss, divided by the number of steps that a single machine would need."""
        return self.time_for(self.task)

    def time_for(self, task: Task) -> float:
        """Return the value that `time` would have for a different `task`, such as another noise scale."""
        once = 0.0 if task.iterations is None else (self.start_seconds + self.final_seconds) / task.iterations
        return self.step_seconds * self.steps_over_one_machine(task) + once

    def steps_over_one_machine(self, task: Task) -> float:
        """Return the steps to the target loss of a task, divided by the steps that a single machine needs."""
        return self._steps_over_all_reduce(task) * self._all_reduce_share(task)

    @property
    def total_steps(self) -> float | None:
        """The predicted steps to reach the target loss, or None if the task's number of iterations is unknown."""
        iterations = self.task.iterations
        return None if iterations is None else iterations * self.steps_over_one_machine(self.task)

    @property
    def planned_steps(self) -> int | None:
        """The number of steps to train: `total_steps`, rounded to whole rounds unless the batch is split."""
        if self.total_steps is None:
            return None
        local_steps = 1 if self.shares else self.method.local_steps
        return local_steps * max(1, round(self.total_steps / local_steps))

    @property
    def seconds(self) -> float | None:
        """The predicted seconds to reach the target loss, or None if the task's number of iterations is unknown."""
        return None if self.task.iterations is None else self.time * self.task.iterations

    @property
    def extrapolated(self) -> bool:
        """Whether the prediction goes beyond the runs that it was fitted to.

        That is the case if the plan has more local steps than those runs, or uses outer momentum on more nodes.
        """
        too_many_nodes = self.method.has_outer_momentum and self.schedule.nodes > MOST_OUTER_NODES
        return self.method.extrapolated or too_many_nodes

    @property
    def checked(self) -> bool:
        """Whether the planner's benchmark checks this kind of plan. Other plans are listed, but not recommended."""
        return self.algorithm not in UNCHECKED

    @property
    def is_pytorch_ddp(self) -> bool:
        """Whether the plan is DDP, without a hook or with one that ships with PyTorch."""
        return self.label == "allreduce" or self.method.exchange == "ddp"

    @property
    def has_enough_rounds(self) -> bool:
        """Whether the run has the minimum number of rounds of its method. The planner lengthens a shorter run."""
        return self.planned_steps is None or self.planned_steps >= fewest_steps(self.method)

    @property
    def margin(self) -> float:
        """The factor by which this plan must be faster than an all-reduce to rank above it."""
        if self.algorithm == "allreduce":
            return 1.0
        margin = HOOK_MARGIN if self.is_pytorch_ddp else MARGIN
        if self.method.overlap:
            margin *= MARGIN
        if self.schedule.origin.is_packed:
            margin *= FILE_MARGIN
        return margin

    @property
    def rank(self) -> float:
        """The value by which plans are sorted: `time`, with a margin in favour of simpler plans."""
        return self.time * self.margin

    @property
    def label(self) -> str:
        """The algorithm with its options and schedule, for instance ``dsgd --order awc on base-2-25``."""
        if self.schedule.nodes == 1:
            return "FSDP" if self.sharded else "alone"
        if self.method.has_buckets:
            return ", ".join(filter(None, [DDP_LABELS[self.algorithm], self.options.get("compressor")]))
        if self.way == LOCAL:
            return f"split batch, {self.method.local_steps} local steps"
        if self.way is not None:
            return f"split batch, {self.way} gradients"
        label = " ".join([self.algorithm, *options_to_argv(self.options)])
        if self.shares:
            label = f"split batch, {label}"
        if self.team > 1:
            label = f"{'FSDP' if self.sharded else 'DDP'} inside {self.schedule.nodes} sites, {label}"
        return label if self.algorithm in WITHOUT_GOSSIP else f"{label} on {self.schedule.name}"

    def command(self, file: str | None = None, **options: object) -> str | None:
        """Return the ``topokit train`` command that runs the plan.

        Return None if the plan requires your own script: for a variant of DDP, DDP or FSDP inside sites, a split batch
        or an elastic run.

        Parameters
        ----------
        file : str, optional
            The schedule file. Default: the name of the schedule, with ``.json``.
        **options
            Further options of the command. They replace those of the plan, and None omits one.
        """
        if self.team > 1 or self.shares or self.elastic or self.method.has_buckets:
            return None
        settings = {"algorithm": self.algorithm, **self.options}
        if self.optimizer != "sgd":  # the default learning rate of `topokit train` suits SGD only
            settings |= {"optimizer": self.optimizer, "lr": 0.003}
        return command_line("train", self._file(file), **(settings | options))

    def set_up(self) -> list[str]:
        """Return the Python lines that wrap the model in DDP or FSDP within each site, if the plan needs that.

        Run them before you create the optimizer.
        """
        return site_lines(self.schedule.nodes, self.team, self.sharded) if self.team > 1 else []

    def in_a_loop(self, file: str | None = None) -> str | None:
        """Return the Python expression that creates the plan's mixer, or None if the plan uses no mixer.

        Examples
        --------
        >>> Plan(ALL_REDUCE._replace(algorithm="outer-auto", options={"local_steps": 30})).in_a_loop("plan.json")
        'GossipMixer(model, "plan.json", every=30, outer="auto")'
        """
        arguments = self._arguments(file)
        if arguments is None:
            return None
        if self.elastic:
            return f"ElasticMixer(model, {arguments}, state=[optimizer])"
        halves = ", with start() and finish()" if self.options.get("order") == "awc" else ""
        return f"GossipMixer(model, {arguments}){halves}"

    def script_lines(self, file: str | None = None) -> list[str]:
        """Return the Python lines to add to your own training script, which has ``model`` and ``device``.

        The list is empty for one machine.

        Parameters
        ----------
        file : str, optional
            The schedule file, or the name of a topology. Default: the name of the schedule, with ``.json``.

        Examples
        --------
        >>> Plan(ALL_REDUCE._replace(algorithm="dsgd")).script_lines("ring")[1:]
        ['mixer = GossipMixer(model, "ring")', 'mixer.mix()  # in the loop, after optimizer.step()']
        """
        lines = []
        if self.team > 1:
            lines = [MESH_IMPORT, FSDP_IMPORT if self.sharded else DDP_IMPORT, *self.set_up()]
        elif self.method.has_buckets or (self.algorithm == "allreduce" and len(self.machines) > 1):
            lines = all_reduce_lines(has_group=self.firewalled, bucket_bytes=self.bucket_bytes)
            lines += hook_lines(self.method, self._file(file))
        arguments = self._arguments(file)
        if arguments is not None and self.elastic:
            lines = elastic_lines(self.method, arguments, with_ddp=len(self.machines) > self.schedule.nodes)
        elif arguments is not None:
            lines += mixer_lines(self.method, arguments, split=bool(self.shares))
        return self._with_process_group(lines)

    def trainer_lines(self, file: str | None = None) -> list[str]:
        """Return the Python lines to add to a script with the Hugging Face ``trainer``; `file` as in `script_lines`.

        The list is empty if the script needs no change, or if the callback does not support the plan, as with FSDP.

        Examples
        --------
        >>> Plan(ALL_REDUCE._replace(algorithm="dsgd")).trainer_lines("ring")[-1]
        'trainer.add_callback(GossipCallback(trainer, "ring"))'
        """
        if self.bucket_bytes is not None:
            return hook_callback_lines(self.method, self._file(file), self.bucket_bytes)
        arguments = self._arguments(file)
        if arguments is None or self.sharded or self.method.needs_own_loop:
            return []
        return self._with_process_group(callback_lines(self.method, arguments, self.schedule.nodes, self.team))

    def _arguments(self, file: str | None) -> str | None:
        """Return the arguments of the plan's mixer or callback as source code. Sites build their own trees."""
        schedule = "tree-packing" if self.elastic else self._file(file)
        arguments = mixer_arguments(self.method, schedule, self.team, is_chosen_by_run=self.way is not None)
        if arguments is None:
            return None
        if self.shares:
            arguments += ", split_batch=True"
        return f"{arguments}, min_sites={self.schedule.nodes}" if self.elastic else arguments

    def _with_process_group(self, lines: list[str]) -> list[str]:
        """Add the process group that routes around missing links if the plan needs it, and put the imports first."""
        if lines and self.firewalled:
            lines = [GROUP_IMPORT, ROUTED_GROUP, *lines]
        return sorted(lines, key=lambda line: not line.startswith("from "))

    def _file(self, file: str | None) -> str:
        if not file:
            return f"{self.schedule.name}.json"
        return f"./{file}" if file.startswith("-") else file  # which a command would mistake for an option

    def to_dict(self, file: str | None = None) -> dict[str, Any]:
        """Return the plan as JSON values. The schedule is represented by its name; `file` as in `command`."""
        return {
            "algorithm": self.algorithm,
            "options": dict(self.options),
            "schedule": self.schedule.name,
            "step_seconds": self.step_seconds,
            "exchange_seconds": self.exchange_seconds,
            "steps": self.steps,
            "total_steps": self.total_steps,
            "seconds": self.seconds,
            "start_seconds": self.start_seconds,
            "final_seconds": self.final_seconds,
            "memory_bytes": self.memory,
            "machines": list(self.machines),
            "team": self.team,
            "sharded": self.sharded,
            "shares": list(self.shares),
            "way": self.way,
            "elastic": self.elastic,
            "extrapolated": self.extrapolated,
            "checked": self.checked,
            "command": self.command(file),
            "script": self.script_lines(file),
            "trainer": self.trainer_lines(file),
        }
