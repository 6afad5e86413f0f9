"""``topokit plan``: the fastest training plans on a network, and how to run the best."""

from __future__ import annotations

import re
import shlex
import textwrap
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from math import ceil, inf
from typing import TYPE_CHECKING, Any

import topokit
from topokit_cli.commands.plan.options import PlanOptions
from topokit_cli.options.shared import refuse
from topokit_cli.options.sources import check_schedule, write_schedule
from topokit_cli.printing.output import out
from topokit_cli.printing.terminal import COMMAND, width

if TYPE_CHECKING:
    from topokit.planner import Plan, Plans
    from topokit.schedule import Schedule

HOST_NAME = re.compile(r"[A-Za-z0-9][\w.-]*", re.ASCII)  # also matches an IPv4 address
CODE_PIECE = re.compile(r'#.*|(?:"(?:\\.|[^"\\])*"|[^,#"])+(?:, )?')  # a comment, or code up to a comma outside strings
TERMS = {
    "allreduce": "is plain DDP",
    "dsgd": "is gossip with neighbours",
    "--order awc": "overlaps messages with the step",
    "outer-auto": "takes local steps, and then an outer step with momentum",
    "average": "takes local steps, and then averages the models",
}


def plan(options: PlanOptions) -> None:
    """Find the fastest way to train on your network.

    \b
    Examples:
      topokit plan -n 4 --model-size 100MB --bandwidth 1Gbit/s --step-time 200ms
      topokit plan -n 2 --model-size 5MB --bandwidth 10Mbit/s --step-time 1s
      topokit plan -n 3 --step-time 1s --speeds 1,2:0.3 --optimizer adamw

    The command ranks DDP, its hooks, gossip and outer steps by their predicted time to a target loss. A plan says which
    machines to use, which algorithm, and how many local steps. The best one comes with the lines for your script and
    the command that launches it; -o saves its schedule.

    If you do not know the inputs, `topokit measure --model` prints this command with measured values.
    """
    options.check()
    check_schedule(options.out)
    _show_plans(options)


def _show_plans(options: PlanOptions) -> None:
    """Print the ranked training plans, the instructions for running the best one, and its speed-up over one machine."""
    script = _words(options.task.script, "--script") or ["train.py"]
    settings = _words(options.task.train_options, "--train-options")
    to_stdout = options.out == "-"
    file = None if to_stdout else options.out
    answer_first = out.terminal and not (options.json or to_stdout)
    postponed: list[str] = []
    note: Callable[[str], None] = postponed.append if answer_first else out.note
    plans = _plans(options, note)
    if options.task.script is not None:
        plans = plans.for_own_script()
    _note_assumptions(plans, options, note)
    instructions = _instructions(plans, file, script, settings)
    if options.task.invite and plans.best.elastic:
        instructions = _site_instructions(plans, options.task.invite, script)
    remarks = [*(plans.explanation().splitlines() if options.task.explain else ()), *plans.caveats()]
    if options.json:
        out.json(_as_json(plans, file, settings, options.task.invite), indent=2)
    elif answer_first:
        _print_on_terminal(plans, remarks, instructions, everything=options.everything)
    else:
        out.table(plans.columns, plans.rows(), as_note=to_stdout)
        lines = filter(None, (*remarks, *instructions, plans.comparison(), plans.sentence()))
        (out.note if to_stdout else out.text)("\n".join(lines))
    if postponed:
        out.note("\n".join(["", *postponed]))
    if options.out is not None:
        write_schedule(plans.best.schedule, options.out)


def _print_on_terminal(plans: Plans, remarks: Sequence[str], instructions: Iterable[str], *, everything: bool) -> None:
    """Print the verdict, a short table and the instructions, within the width of the terminal."""
    out.answer(plans.sentence())
    if comparison := plans.comparison():
        out.text(comparison)
    out.text()
    rows = plans.rows(len(plans.plans) if everything else 2)
    out.table(plans.columns, rows)
    out.text(f"\n{_legend(str(label) for label, *_ in rows)}")
    if remarks:
        out.text("\n".join(["", *map(str.strip, remarks)]))  # indented lines would not wrap
    for line in instructions:
        if not line.startswith(" "):
            out.text(f"\n{line}")
        else:
            out.text(line if COMMAND.match(line) else _wrapped_code(line, width()))


def _legend(labels: Iterable[str]) -> str:
    """Explain the table's columns, and the terms that occur in the labels of its plans."""
    shown = f" {' '.join(labels)} "
    meanings = [f"`{term}` {meaning}." for term, meaning in TERMS.items() if f" {term} " in shown]
    return " ".join(["Steps and speed-up are relative to one machine.", *meanings, "See `topokit list algorithms`."])


def _wrapped_code(line: str, columns: int) -> str:
    """Break a long line of Python between its arguments, and move its comment above it."""
    if len(line) <= columns:
        return line
    indent = " " * (len(line) - len(line.lstrip()))
    pieces = CODE_PIECE.findall(line.lstrip())
    comment = pieces.pop()[2:] if pieces[-1].startswith("#") else ""
    lines = textwrap.wrap(comment, columns, initial_indent=f"{indent}# ", subsequent_indent=f"{indent}# ")
    code = [indent + piece for piece in pieces[:1]]
    for piece in pieces[1:]:
        if len((code[-1] + piece).rstrip()) > columns and "(" in code[0]:
            code.append(f"{indent}    ")
        code[-1] += piece
    return "\n".join(map(str.rstrip, lines + code))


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
    from topokit.planner.exchanges import LONG_LINK, Exchanges

    return len(_hosts(plans)) > 1 and Exchanges(plans.network, 0.0).longest_latency >= LONG_LINK


def _hosts(plans: Plans) -> Counter[str]:
    """Return the number of ranks that the best plan has on each of its hosts."""
    return Counter(plans.network.hosts[plans.network.host_of[node]].name for node in plans.best.machines)


def _as_json(plans: Plans, file: str | None, settings: Sequence[str], invite: str | None) -> dict[str, Any]:
    """Return the plans as JSON values. The best plan has the same command as in the text output."""
    values = plans.to_dict(file)
    values["plans"][0]["command"] = _train_command(plans.best, file, settings)
    if invite and plans.best.elastic:
        values["lighthouse"] = _lighthouse_command(invite)
    return values


def _words(text: str | None, flag: str) -> list[str]:
    """Split the value of an option as a shell would."""
    try:
        return shlex.split(text or "")
    except ValueError as error:
        refuse(flag, f"it cannot be split into words: {str(error).lower()}")


def _indented(lines: Iterable[str]) -> list[str]:
    return [f"  {line}" for line in lines]


def _instructions(plans: Plans, file: str | None, script: list[str], settings: list[str]) -> Iterator[str]:
    """Yield the instructions for running the best plan: the code to add, and the commands for each host."""
    from topokit.page.command import design_command

    best = plans.best
    hosts = _hosts(plans)
    design = None if file else design_command(best.schedule)
    name = None if file else _topology_name(best.schedule)
    command = _train_command(best, file, settings)
    if best is plans.alone:
        yield f"run your script on {next(iter(hosts))}:"
        yield f"  {shlex.join(['python', *script])}"
    else:
        yield from _script_lines(best, file or name)
        yield from _launch_lines(best, hosts, shlex.join(script))
        yield from _way_lines(best)
        yield _settings_line(best, settings)
    if command:
        yield "or train without a script:"
        yield from _indented(filter(None, (design, command)))
    elif best.method.has_buckets:
        yield from _best_without_script(plans, settings)
    if file is None and not (name or (design and command)):
        yield f"add -o {best.schedule.name}.json to write the schedule, and copy it to every host"


def _best_without_script(plans: Plans, settings: Sequence[str]) -> Iterator[str]:
    """Yield the commands of the best plan that ``topokit train`` can run on the same machines, since it has no DDP."""
    from topokit.page.command import design_command

    for plan in plans.plans:
        design = design_command(plan.schedule)
        command = _train_command(plan, None, settings)
        if design and command and plan.checked and plan.machines == plans.best.machines:
            yield f"or train without a script, by another plan with a speed-up of {plans.gain(plan):.3g}:"
            yield from _indented((design, command))
            return


def _site_instructions(plans: Plans, invite: str, script: list[str]) -> Iterator[str]:
    """Yield the instructions for an elastic run: the code to add, and the commands of the lighthouse and the sites."""
    hosts = _hosts(plans)
    yield from _script_lines(plans.best, None)
    yield "start the lighthouse, and copy invitation.txt to every site:"
    yield f"  {_lighthouse_command(invite)}"
    for ranks in sorted(set(hosts.values())):
        names = ", ".join(name for name, own in hosts.items() if own == ranks)
        program = "python" if ranks == 1 else f"torchrun --standalone --nproc-per-node {ranks}"
        yield f"launch it on {names}, replacing NAME with a different name on each:"
        yield f"  TOPOKIT_INVITE=invitation.txt TOPOKIT_SITE=NAME {program} {shlex.join(script)}"
    yield from _way_lines(plans.best)
    yield _settings_line(plans.best, [])


def _lighthouse_command(invite: str) -> str:
    return shlex.join(["topokit", "lighthouse", "--invite", invite, "--invitation-file", "invitation.txt"])


def _topology_name(schedule: Schedule) -> str | None:
    """Return the name from which a mixer builds this schedule without a file, if there is one."""
    from topokit.page.command import design_command

    name = schedule.provenance.get("topology")
    plain = f"topokit design --topology {name} --nodes {schedule.nodes} -o {schedule.name}.json"
    return str(name) if design_command(schedule) == plain else None


def _script_lines(plan: Plan, schedule: str | None) -> Iterator[str]:
    """Yield the code to add to a plain training loop, and the alternative for the Hugging Face Trainer."""
    yield "add to your training script:"
    yield from _indented(plan.script_lines(schedule))
    callback = plan.trainer_lines(schedule)
    if callback:
        slower = " (slower, because it cannot overlap messages with a step)" if plan.method.exchange == "hidden" else ""
        yield f"or to a script with the Hugging Face Trainer{slower}:"
        yield from _indented(callback)
    elif not plan.sharded:
        yield "the Hugging Face Trainer uses DDP by default, and needs no change"


def _way_lines(plan: Plan) -> Iterator[str]:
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
    measured = f" ({shlex.join(settings)})" if settings else ""
    if plan.shares:
        return f"{length}keep the batch size and the learning rate of one machine{measured}"
    rate = "use the learning rate that suits DDP on these machines"
    if plan.algorithm == "dsgd":
        rate += "; with Adam, gossip ends at a higher loss, so also try up to twice that rate"
    elif plan.algorithm == "outer-auto" and plan.optimizer == "sgd":
        rate += "; with SGD, start at half that rate"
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
    steps = _planned_steps(plan)  # they depend on the optimizer
    flags = {word.partition("=")[0] for word in settings}
    if {"--optimizer", "--lr"} <= flags:
        # The command of an SGD plan sets neither --optimizer nor --lr, so the user's values are not duplicated.
        plan = replace(plan, task=plan.task._replace(optimizer="sgd"))
    command = plan.command(file)
    if command is None:
        return None
    if steps is not None:
        command += f" --steps {steps}"
    return " ".join([command, *map(shlex.quote, settings)])


def _launch_lines(plan: Plan, hosts: Counter[str], program: str) -> Iterator[str]:
    """Yield the torchrun command for each host; `hosts` has the number of ranks per host."""
    first = next(iter(hosts))
    equal = len(set(hosts.values())) == 1
    names = [name if equal else f"{name} (G = {ranks})" for name, ranks in hosts.items()]
    in_order = plan.machines == tuple(range(len(plan.machines)))
    order = numbered(names, 8 if equal and in_order else len(names))
    if HOST_NAME.fullmatch(first):
        address = first
        yield f"launch it on each host, replacing K with the host's number: {order}"
    else:  # a label, such as the name of a cloud region
        address = "ADDRESS"
        yield (
            f"launch it on each host, replacing ADDRESS with the address of {first}, and K with the host's number: "
            f"{order}"
        )
    yield (
        f"  torchrun --nnodes {len(hosts)} --nproc-per-node {hosts[first] if equal else 'G'} --node-rank K "
        f"--rdzv-backend static --rdzv-endpoint {address}:29500 {program}"
    )


def _plans(options: PlanOptions, note: Callable[[str], None]) -> Plans:
    """Rank the plans, and note the assumptions."""
    from topokit.network.names import node_names
    from topokit.planner.steps import NOISE_SCALE
    from topokit_trainer.runner.option_values import parse_speeds

    asked = options.network
    if asked.given is None:
        asked = replace(asked, bandwidth="1Gbit/s")
        note(f"assumed: --bandwidth {asked.bandwidth}")
    if asked.model_size is None:
        asked = replace(asked, model_size="100MB")
        note(f"assumed: --model-size {asked.model_size}")
    if not options.task.heterogeneity:
        note("assumed: i.i.d. data (--heterogeneity 0)")
    if options.iterations is None:
        note("assumed: a long run; for a short one, pass --iterations, the steps that one machine needs")
    network = asked.read(options.nodes)
    assert network is not None
    nodes = network.nodes
    if asked.avoid:
        note(f"node numbers in the plans: {numbered(node_names(network))}")
    common, own = parse_speeds(options.task.speeds)
    if strange := [node for node in own if node >= nodes]:
        refuse("--speeds", f"there is no node {strange[0]}; the last is {nodes - 1}")
    return topokit.plan(
        nodes,
        network=network,
        message_bytes=asked.model_size or "",
        step_seconds=options.task.step_time or "",
        optimizer=options.task.optimizer,
        heterogeneity=options.task.heterogeneity,
        speeds=None if options.task.speeds == "1" else [own.get(node, common) for node in range(nodes)],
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


def numbered(names: Sequence[object], most: int = 8) -> str:
    """Format the first `most` names with their indices, as in ``0 = oslo, 1 = lima``."""
    shown = [f"{node} = {name}" for node, name in enumerate(names[:most])]
    return ", ".join([*shown, "..."] if len(names) > most else shown)
