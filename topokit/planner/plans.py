"""The ranking of training plans: the best plan, and whether it pays off."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import cached_property
from html import escape
from math import inf
from typing import Any

from topokit.errors import InputError, count
from topokit.network import Network, format_rate, format_seconds, format_size
from topokit.planner.devices import device_named
from topokit.planner.machines import GAP, sampled_pairs
from topokit.planner.methods import POWER_SGD
from topokit.planner.one_plan import DERIVED, HOOK_MARGIN, MARGIN, Plan
from topokit.planner.steps import LOSS_RANGE, MOST_OUTER_NODES, PESSIMISTIC, Task
from topokit.planner.timing import FORMULAS
from topokit.system.pickling import PickledWithoutCaches
from topokit.text.tables import to_html

SHOWN = 5
NOTICEABLE = 100  # a warning names the time of an averaged model that takes as long as this many steps
FINER = 1.25  # the factor from one noise scale that `sensitivity` tries to the next
TRIES = 42  # which reaches 10,000 times more or less


@dataclass(frozen=True)
class Plans(PickledWithoutCaches):
    """All plans that the network allows, the fastest first.

    Attributes
    ----------
    considered : tuple of Plan
        All plans, including those that need too many steps or too much memory.
    network : Network
        The network that the plans are for.
    compute_seconds : float
        The seconds of a step on the slowest node, without communication.
    memory, most_steps : float
        The limits that were passed to `topokit.plan`.
    device : str
        The device whose costs the plans assume.
    """

    considered: tuple[Plan, ...] = field(default=(), repr=False)
    network: Network = field(default=DERIVED, repr=False)
    compute_seconds: float = 0.0
    memory: float = inf
    most_steps: float = inf
    device: str = "cpu"

    def __post_init__(self) -> None:
        if not self.considered:
            raise InputError("there are no plans; pass at least one")
        if self.network is None:  # only its number of nodes is used
            vars(self)["network"] = Network.uniform(1 + max(max(plan.machines) for plan in self.considered), inf)

    @cached_property
    def plans(self) -> tuple[Plan, ...]:
        """The best plan of each method and number of machines, among the plans that respect the limits.

        The plans that are not `Plan.checked` come last.
        """
        best: dict[str, Plan] = {}
        for one in self._serving:
            if one.memory <= self.memory:
                method = POWER_SGD if one.algorithm == POWER_SGD else one.method  # only its best rank is listed
                best.setdefault(str((method, len(one.machines), one.team, bool(one.shares))), one)
        return tuple(best.values())

    @cached_property
    def _serving(self) -> list[Plan]:
        """The plans that use all the data and respect the limit on steps, in the order of `plans`."""
        return sorted(filter(self._serves, self.considered), key=lambda plan: not plan.checked)

    def _serves(self, plan: Plan) -> bool:
        has_all_data = self._of_all(plan) or not plan.task.heterogeneity
        return has_all_data and plan.steps <= self.most_steps

    def _of_all(self, plan: Plan) -> bool:
        return len(plan.machines) == self.network.nodes

    def for_own_script(self) -> Plans:
        """Return the plans that any script can run, whether it has a plain loop or a trainer."""
        plans = replace(self, considered=tuple(plan for plan in self.considered if not plan.method.needs_own_loop))
        if not plans.plans:
            raise InputError("no plan for your own script respects the limits on memory and steps; raise these limits")
        return plans

    @property
    def best(self) -> Plan:
        """The recommended plan: the fastest of those that are `Plan.checked`."""
        return self.plans[0]

    @cached_property
    def alone(self) -> Plan:
        """The baseline plan that trains on the fastest single machine, with all the data."""
        for plan in self.considered:
            if len(plan.machines) == 1:
                return plan
        return Plan(step_seconds=self.compute_seconds, task=self.best.task._replace(known_factor=1.0))

    @cached_property
    def all_reduce(self) -> Plan | None:
        """The plan of all machines with an all-reduce after every step; None if a link that it needs is missing."""
        return next((plan for plan in self.considered if plan.label == "allreduce" and self._of_all(plan)), None)

    @cached_property
    def baseline(self) -> Plan | None:
        """The best plan of DDP, its fp16 hook and PowerSGD, on any number of machines; None if none can run."""
        return min((plan for plan in self.plans if plan.is_pytorch_ddp), key=lambda plan: plan.rank, default=None)

    def comparison(self) -> str | None:
        """Return one sentence that compares the best plan with `baseline`; None without one, or if one machine wins."""
        baseline = self.baseline
        if baseline is None or self.best is self.alone:
            return None
        name = baseline.label if baseline.method.has_buckets else "plain DDP"
        if baseline.algorithm == POWER_SGD:
            name += f" of rank {baseline.options['rank']}"
        if len(baseline.machines) != len(self.best.machines):
            name += f" on {self._counted(len(baseline.machines))}"
        if baseline is self.best:
            return f"Use {name}: no checked plan of topokit is clearly faster."
        ratio = baseline.time / self.best.time
        if ratio < 1:
            return f"Also try {name}{_remark(baseline)}: it may be {_times(1 / ratio)} as fast as this plan."
        return f"This plan is {_times(ratio)} as fast as the best of DDP and two of its hooks ({name})."

    def speedup(self, plan: Plan) -> float | None:
        """Return the speed-up of a plan over an all-reduce after every step."""
        return None if self.all_reduce is None else self.all_reduce.time / plan.time

    def gain(self, plan: Plan) -> float:
        """Return the speed-up of a plan over one machine alone."""
        return self.alone.time / plan.time

    def sentence(self) -> str:
        """Return one sentence that says whether more machines pay off.

        Examples
        --------
        >>> from topokit.planner import plan
        >>> print(plan(8, network=Network.uniform(8, "100Gbit/s"), message_bytes="4MB", step_seconds="100ms"))
        8 machines train 7.4 times as fast as one.
        """
        best = self.best
        nodes = self.network.nodes
        duration = "" if best.seconds is None else f", in {_duration(best.seconds)}"
        if best is not self.alone:
            who = self._counted(nodes) if self._of_all(best) else f"{len(best.machines)} of {self._counted(nodes)}"
            return f"{who} train {_times(self.gain(best))} as fast as one{duration}{_remark(best)}."
        of_all = next(filter(self._of_all, self.plans), None)
        if of_all is None:
            return f"Train on {self._counted(1)}{duration}: no plan for {nodes} respects the limits."
        return f"Train on {self._counted(1)}{duration}: {nodes} would take {_times(1 / self.gain(of_all))} as long."

    def _counted(self, number: int) -> str:
        word = "machine" if len(self.network.hosts) == self.network.nodes else "node"
        return f"one {word}" if number == 1 else count(number, word)

    def sensitivity(self) -> str:
        """Describe how far the gradient noise scale must change for a different number of machines to be best."""
        found = []
        for word, factor in (("less", 1 / FINER), ("more", FINER)):
            for power in range(1, TRIES):
                scale = float(f"{self.best.task.noise_scale * factor**power:.2g}")
                machines = self._best_machines(self.best.task._replace(noise_scale=scale))
                if machines != len(self.best.machines):
                    found.append(f"at {scale:g} or {word}, use {self._counted(machines)}")
                    break
        return "; ".join(found) or "the best number of machines does not depend on it"

    def _best_machines(self, task: Task) -> int:
        return len(min(self.plans, key=lambda plan: (not plan.checked, plan.time_for(task) * plan.margin)).machines)

    def too_large(self) -> list[str]:
        """Return a warning for the fastest plan and one for the single-machine plan, if it exceeds the memory limit."""
        named = {p.label: p.memory for p in (self._serving[0], self.alone)}
        return [f"does not fit: {label} needs {_size(size)}" for label, size in named.items() if size > self.memory]

    def caveats(self) -> list[str]:
        """Return warning lines about the TCP window, the ending, a split batch, uncertainty and the rendezvous."""
        costs = self._window_lines() + self._final_average_lines()
        uncertainty = self._extrapolation_lines() + self._unchecked_lines()
        uncertainty += device_named(self.device).caveat.splitlines()
        return costs + self._split_lines() + uncertainty + self._rendezvous_lines()

    def _promising(self) -> list[Plan]:
        """Return the best plan of each unchecked algorithm, if it beats the recommended plan by its margin."""
        found: dict[str, Plan] = {}
        for plan in self.plans:
            if not plan.checked and plan.rank < self.best.time:
                found.setdefault(plan.algorithm, plan)
        return list(found.values())

    def _unchecked_lines(self) -> list[str]:
        names = " and ".join(plan.algorithm for plan in self._promising())
        if not names:
            return []
        return [
            f"unchecked: {names} might be faster, but the planner's benchmark does not check that prediction",
            "  to compare it in a trial run, take its command or its lines from --json",
        ]

    def _split_lines(self) -> list[str]:
        """Warn that a split batch favours the data of fast machines, or name it if another plan is best."""
        best = self.best
        if best.shares and best.task.heterogeneity and max(best.shares) > GAP * min(best.shares):
            return ["each machine's data counts in proportion to its speed; to change that, pass weight="]
        split = next((plan for plan in self.plans if plan.shares), None)
        if best.shares or best is self.alone or split is None:
            return []
        return [
            "the best plan enlarges the total batch, so its speed-up depends on the noise scale",
            f"  to keep your batch and learning rate, for a speed-up of {self.gain(split):.2g}, pass split_batch=True "
            f"on {self._counted(len(split.machines))}",
        ]

    def _rendezvous_lines(self) -> list[str]:
        """Warn if a host of the best plan has no link to the first host, which runs torchrun's rendezvous."""
        network = self.network
        first, *others = self.best.machines
        cut_off = [node for node in others if not network.linked[node, first]] if self.best.firewalled else []
        if not cut_off:
            return []
        endpoint, stranded = (network.hosts[network.host_of[node]].name for node in (first, cut_off[0]))
        return [
            f"{stranded} has no link to {endpoint}, but every host must be able to reach the rendezvous endpoint",
            "  in the links file, list a host first that all hosts can reach",
        ]

    def _final_average_lines(self) -> list[str]:
        best = self.best
        if best.final_seconds < NOTICEABLE * best.step_seconds:
            return []
        return [f"each averaged model (for evaluation, saving, and at the end) takes {_duration(best.final_seconds)}"]

    def _window_lines(self) -> list[str]:
        network = self.network
        source, target = sampled_pairs(network.nodes)
        limited = network.limited_by_window(source, target)
        if not limited.any():
            return []
        rate = network.window_rate(source[limited], target[limited]).min()
        return [
            f"one TCP connection carries only {format_rate(_rounded(8 * rate) / 8)} here: one window of "
            f"{network.window / 2**20:.3g}MiB per round trip of {_short(network.window / rate)}",
            "  gloo opens one connection per peer; an elastic run with an invitation opens several",
            "  or raise net.ipv4.tcp_wmem and net.ipv4.tcp_rmem on all hosts, and pass --tcp-window",
        ]

    def _extrapolation_lines(self) -> list[str]:
        best = self.best
        if not best.extrapolated:
            return []
        if best.method.extrapolated:
            worst = self.alone.time / best.time_for(best.task._replace(outer_effect=PESSIMISTIC, risk=1.0))
            lines = [
                f"extrapolated: {LOSS_RANGE}",
                f"  the table is close to the lower cost; at the higher cost, this plan's speed-up is {worst:.2g}",
            ]
        else:
            lines = [f"extrapolated: {best.algorithm} has not been tested on more than {MOST_OUTER_NODES} nodes"]
        tested = next((plan for plan in self.plans if not _remark(plan)), None)
        if tested is self.alone:
            lines.append(f"  without extrapolation, train on {self._counted(1)}")
        elif tested is not None:
            lines.append(
                f"  the best plan without extrapolation has a speed-up of {self.gain(tested):.2g}: {tested.label}"
            )
        return lines

    def __str__(self) -> str:
        return self.sentence()

    def _repr_html_(self) -> str:
        return f"<p>{escape(self.sentence())}</p>{to_html(self.columns, self.rows())}"

    def explanation(self) -> str:
        """Return the formulas of the predictions, and their inputs."""
        given = f"here c = {_short(self.compute_seconds)}"
        if self.all_reduce is not None:
            given += f", x = {_short(self.all_reduce.exchange_seconds)} for an all-reduce"
        shown = [f"  x = {_short(p.exchange_seconds)} for {p.label}" for p in self._shown(SHOWN) if p.exchange_seconds]
        margins = [
            f"to rank above DDP, a plan must be {MARGIN} times as fast, and a hook of PyTorch {HOOK_MARGIN} times",
            "  overlap needs the same factor again",
        ]
        return "\n".join([*FORMULAS, given, *shown, *self.best.task.formulas(), *margins])

    def to_dict(self, file: str | None = None) -> dict[str, Any]:
        """Return the plans and the verdict as JSON values; `file` is the file that holds the best plan's schedule."""
        why = self.sentence()
        if self.best is not self.alone:  # the table, which names the plan for a reader, is not part of the JSON
            why = f"{why.removesuffix('.')}, with {self.best.label}"
        return {
            "best": self.best.label,
            "why": why,
            "baseline": None if self.baseline is None else self.baseline.label,
            "caveats": self.caveats(),
            "compute_seconds": self.compute_seconds,
            "plans": [self._entry(plan, file if plan is self.best else None) for plan in self.plans],
        }

    def _entry(self, plan: Plan, file: str | None) -> dict[str, Any]:
        over_baseline = None if self.baseline is None else self.baseline.time / plan.time
        ratios = {"speedup": self.speedup(plan), "speedup_over_baseline": over_baseline, "gain": self.gain(plan)}
        return plan.to_dict(file) | ratios

    columns = ("plan", "nodes", "step time [s]", "steps", "memory", "speed-up")

    def rows(self, most: int = SHOWN) -> list[tuple[object, ...]]:
        """Return the rows of a table: the best plan of the first `most` algorithms, and some baselines.

        These are the best plan without extrapolation, the best split batch, `baseline`, an all-reduce, and one machine.
        Unchecked plans follow if they are predicted to be faster. Steps and speed-up are relative to one machine.
        """
        rows: list[tuple[object, ...]] = []
        for plan in self._shown(most):
            label = plan.label + _remark(plan)
            if plan.memory > self.memory:
                label += " (does not fit)"
            steps = _rounded(plan.steps_over_one_machine(plan.task))
            speedup = _rounded(self.gain(plan))
            rows.append((label, len(plan.machines), plan.step_seconds, steps, _size(plan.memory), speedup))
        return rows

    def _shown(self, most: int) -> list[Plan]:
        by_algorithm: dict[tuple[str, bool, bool], Plan] = {}
        checked = [plan for plan in self.plans if plan.checked]
        for plan in checked:
            if plan is self.best or plan.method.exchange != "ddp":  # the baseline stands for PyTorch's other hooks
                by_algorithm.setdefault((plan.algorithm, plan is self.alone, bool(plan.shares)), plan)
        tested = next((plan for plan in checked if self._of_all(plan) and not plan.extrapolated), None)
        split = next((plan for plan in self.plans if plan.shares), None)
        wanted = [*list(by_algorithm.values())[:most], tested, split, self.baseline, self.all_reduce, self.alone]
        promising = self._promising()
        unique = {id(plan): plan for plan in wanted if plan is not None and plan not in promising}
        return sorted(unique.values(), key=lambda plan: (plan is not self.best, plan.rank)) + promising


def _remark(plan: Plan) -> str:
    """Return the mark of a plan whose prediction is uncertain, or an empty string."""
    if not plan.checked:
        return " (unchecked)"
    return " (extrapolated)" if plan.extrapolated else ""


def _rounded(value: float) -> float:
    return float(f"{value:.3g}")


def _times(value: float) -> str:
    return f"{_rounded(value) if abs(value - 1) < 0.1 else float(f'{value:.2g}'):g} times"


def _short(seconds: float) -> str:
    return format_seconds(_rounded(seconds))


def _duration(seconds: float) -> str:
    if seconds < 600:
        return _short(seconds)
    return f"{_rounded(seconds / 60):g} minutes" if seconds < 7200 else f"{_rounded(seconds / 3600):g} hours"


def _size(size: float) -> str:
    return format_size(_rounded(size))
