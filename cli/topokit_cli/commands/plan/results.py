"""The result of ``topokit plan``: its plans, and the code and the commands that run the best."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from topokit.system import shell
from topokit.text.commands import command_line
from topokit_cli.printing.output import out
from topokit_cli.printing.result import Block, Code, Result, Table, View
from topokit_cli.printing.schedules import format_node_numbers

if TYPE_CHECKING:
    from topokit import Schedule
    from topokit.planner import Plan, Plans

TERMS = {
    "allreduce": "is plain DDP",
    "dsgd": "is gossip with neighbours",
    "--order awc": "overlaps messages with the step",
    "outer-auto": "takes local steps, and then an outer step with momentum",
    "average": "takes local steps, and then averages the models",
}
LONG_FLAGS = {"--iterations": "--steps", "-T": "--steps", "-n": "--nodes", "-p": "--processes", "-o": "--out"}
HOST_NAME = re.compile(r"[A-Za-z0-9][\w.-]*", re.ASCII)  # also matches an IPv4 address


@dataclass(frozen=True)
class PlansResult(Result):
    """The ranked plans, with the words of the user's script and settings for the commands that run the best."""

    plans: Plans
    file: str | None
    script: list[str]
    settings: list[str]
    invite: str | None  # the address of the lighthouse, for an elastic run
    explain: bool  # whether the formulas are shown

    def headline(self) -> str:
        """Return the verdict."""
        return self.plans.sentence()

    def print_json(self) -> None:
        """Print all plans. The best one has the same command as in the text."""
        values = self.plans.to_dict(self.file)
        values["plans"][0]["command"] = _train_command(self.plans.best, self.file, self.settings)
        if self.invite and self.plans.best.elastic:
            values["lighthouse"] = _lighthouse_command(self.invite)
        out.json(values, indent=2)

    def blocks(self, view: View) -> Iterator[Block]:
        """Yield the table, its caveats, and how to run the best plan."""
        from topokit.planner.plans import SHOWN

        plans = self.plans
        if comparison := plans.comparison():
            yield comparison
        algorithms = {View.SHORT: 2, View.FULL: SHOWN, View.ALL: len(plans.plans)}
        rows = plans.rows(algorithms[view])
        yield Table(plans.columns, rows)
        yield _legend(str(label) for label, *_ in rows)
        explanation = plans.explanation().splitlines() if self.explain else []
        if remarks := [*explanation, *plans.caveats()]:
            yield ""
            yield from map(str.strip, remarks)  # indented lines would not wrap
        for block in self._instructions():
            if isinstance(block, str):
                yield ""
            yield block

    def _instructions(self) -> Iterator[Block]:
        if self.invite and self.plans.best.elastic:
            return _site_instructions(self.plans, self.invite, self.script)
        return _cluster_instructions(self.plans, self.file, self.script, self.settings)


def _legend(labels: Iterable[str]) -> str:
    """Explain the table's columns, and the terms that occur in the labels of its plans."""
    shown = f" {' '.join(labels)} "
    meanings = [f"`{term}` {meaning}." for term, meaning in TERMS.items() if f" {term} " in shown]
    return " ".join(["Steps and speed-up are relative to one machine.", *meanings, "See `topokit list algorithms`."])


def _cluster_instructions(plans: Plans, file: str | None, script: list[str], settings: list[str]) -> Iterator[Block]:
    """Yield the instructions for running the best plan: the code to add, and the commands for each host."""
    from topokit.page.design_command import design_command

    best = plans.best
    hosts = ranks_by_host(plans)
    design = None if file else design_command(best.schedule)
    name = None if file else _topology_name(best.schedule)
    command = _train_command(best, file, settings)
    if best is plans.alone:
        yield f"run your script on {next(iter(hosts))}:"
        yield Code(shell.join(["python", *script]))
    else:
        yield from _script_lines(best, file or name)
        yield from _launch_lines(hosts, shell.join(script))
        yield from _way_lines(best)
        yield _settings_line(best, settings)
    if command:
        yield "or train without a script:"
        yield from map(Code, filter(None, (design, command)))
    elif best.method.has_buckets:
        yield from _best_without_script(plans, settings)
    if file is None and not (name or (design and command)):
        yield f"add -o {best.schedule.name}.json to write the schedule, and copy it to every host"


def _site_instructions(plans: Plans, invite: str, script: list[str]) -> Iterator[Block]:
    """Yield the instructions for an elastic run: the code to add, and the commands of the lighthouse and the sites."""
    hosts = ranks_by_host(plans)
    yield from _script_lines(plans.best, None)
    yield "start the lighthouse, and copy invitation.txt to every site:"
    yield Code(_lighthouse_command(invite))
    for ranks in sorted(set(hosts.values())):
        names = ", ".join(name for name, own in hosts.items() if own == ranks)
        program = "python" if ranks == 1 else f"torchrun --standalone --nproc-per-node {ranks}"
        yield f"launch it on {names}, replacing NAME with a different name on each:"
        variables = {"TOPOKIT_INVITE": "invitation.txt", "TOPOKIT_SITE": "NAME"}
        yield Code(shell.with_variables(variables, f"{program} {shell.join(script)}"))
    yield from _way_lines(plans.best)
    yield _settings_line(plans.best, [])


def ranks_by_host(plans: Plans) -> Counter[str]:
    """Return the number of ranks that the best plan has on each of its hosts."""
    return Counter(plans.network.hosts[plans.network.host_of[node]].name for node in plans.best.machines)


def _best_without_script(plans: Plans, settings: Sequence[str]) -> Iterator[Block]:
    """Yield the commands of the best plan that ``topokit train`` can run on the same machines, since it has no DDP."""
    from topokit.page.design_command import design_command

    for plan in plans.plans:
        design = design_command(plan.schedule)
        command = _train_command(plan, None, settings)
        if design and command and plan.checked and plan.machines == plans.best.machines:
            yield f"or train without a script, by another plan with a speed-up of {plans.gain(plan):.3g}:"
            yield from map(Code, (design, command))
            return


def _lighthouse_command(invite: str) -> str:
    """Return the command that starts the lighthouse of an elastic run."""
    return command_line("lighthouse", invite=invite, invitation_file="invitation.txt")


def _topology_name(schedule: Schedule) -> str | None:
    """Return the name from which a mixer builds this schedule without a file, if there is one."""
    from topokit.page.design_command import design_command

    name = schedule.origin.topology
    plain = command_line("design", topology=name, nodes=schedule.nodes, o=f"{schedule.name}.json")
    return str(name) if design_command(schedule) == plain else None


def _script_lines(plan: Plan, schedule: str | None) -> Iterator[Block]:
    """Yield the code to add to a plain training loop, and the alternative for the Hugging Face Trainer."""
    yield "add to your training script:"
    yield from map(Code, plan.script_lines(schedule))
    callback = plan.trainer_lines(schedule)
    if callback:
        slower = " (slower, because it cannot overlap messages with a step)" if plan.method.exchange == "hidden" else ""
        yield f"or to a script with the Hugging Face Trainer{slower}:"
        yield from map(Code, callback)
    elif not plan.sharded:
        yield "the Hugging Face Trainer uses DDP by default, and needs no change"


def _way_lines(plan: Plan) -> Iterator[Block]:
    """Yield the way that a split batch is expected to choose."""
    from topokit.network.strategies import COMPRESSED, EXACT, LOCAL

    ways = {
        EXACT: "average exact gradients, which gives the result of one machine",
        COMPRESSED: "average compressed gradients, which changes the result slightly",
        LOCAL: f"average after about {plan.method.local_steps} local steps, which changes the result",
    }
    if plan.way is not None:
        yield f"the run is expected to {ways[plan.way]}"


def _settings_line(plan: Plan, settings: Sequence[str]) -> str:
    """Return the settings that the plan assumes for the user's script."""
    steps = _planned_steps(plan)
    length = ""
    if steps is not None:
        length = f"train for {'at least ' if plan.seconds is None else ''}{steps} steps, and "
    measured = f" ({shell.join(settings)})" if settings else ""
    if plan.shares:
        return f"{length}keep the batch size and the learning rate of one machine{measured}"
    rate = "use the learning rate that suits DDP on these machines"
    if plan.algorithm == "dsgd":
        rate += "; with Adam, gossip ends at a higher loss, so tune the rate again"
    elif plan.algorithm == "outer-auto" and plan.optimizer == "sgd":
        rate += "; with SGD, start at a quarter of that rate"
    return f"{length}keep the batch size per rank{measured}; {rate}"


def _planned_steps(plan: Plan) -> int | None:
    """Return the number of training steps, rounded to whole rounds; None if `topokit train`'s default is enough."""
    from topokit.planner.steps import fewest_steps

    if plan.planned_steps is not None:
        return plan.planned_steps
    if plan.method.extrapolated:  # the default --steps may give too few rounds
        return fewest_steps(plan.method)
    return None


def _train_command(plan: Plan, file: str | None, settings: Sequence[str]) -> str | None:
    """Return the plan's command with its steps and the user's settings; None if the plan needs a script."""
    # The user's options replace the plan's, so that the command has each option once.
    flags = [word.partition("=")[0] if word.startswith("--") else word[:2] for word in settings if word.startswith("-")]
    flags = [LONG_FLAGS.get(flag, flag) for flag in flags if flag.startswith("--") or flag in LONG_FLAGS]
    replaced = dict.fromkeys(flag.removeprefix("--").replace("-", "_") for flag in flags)
    command = plan.command(file, **{"steps": _planned_steps(plan), **replaced})
    return command and f"{command} {shell.join(settings)}".rstrip()


def _launch_lines(hosts: Counter[str], program: str) -> Iterator[Block]:
    """Yield the torchrun command for each host; `hosts` has the number of ranks per host."""
    first = next(iter(hosts))
    equal = len(set(hosts.values())) == 1
    names = [name if equal else f"{name} (G = {ranks})" for name, ranks in hosts.items()]
    order = format_node_numbers(names, len(names))
    if HOST_NAME.fullmatch(first):
        address = first
        yield f"launch it on each host, replacing K with the host's number: {order}"
    else:  # a label, such as the name of a cloud region
        address = "ADDRESS"
        yield (
            f"launch it on each host, replacing ADDRESS with the address of {first}, and K with the host's number: "
            f"{order}"
        )
    yield Code(
        f"torchrun --nnodes {len(hosts)} --nproc-per-node {hosts[first] if equal else 'G'} --node-rank K "
        f"--rdzv-backend static --rdzv-endpoint {address}:29500 {program}"
    )
