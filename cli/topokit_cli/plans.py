"""The output of ``topokit design --step-time``: the fastest training plans on a network, and how to run the best."""

from __future__ import annotations

import re
import shlex
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from math import inf
from typing import TYPE_CHECKING, Any

from topokit_cli.options import refuse
from topokit_cli.output import out
from topokit_cli.sources import write_schedule

if TYPE_CHECKING:
    from topokit.planner import Plan, Plans
    from topokit.schedule import Schedule
    from topokit_cli.design_options import DesignOptions

HOST_NAME = re.compile(r"[A-Za-z0-9][\w.-]*", re.ASCII)  # also matches an IPv4 address


def show_plans(options: DesignOptions) -> None:
    """Print the ranked training plans, the instructions for running the best one, and its speed-up over one machine."""
    script = _words(options.script, "--script") or ["train.py"]
    settings = _words(options.train_options, "--train-options")
    plans = _plans(options)
    if options.script is not None:
        plans = plans.for_own_script()
    if options.noise_scale is None:
        assumed = f"--noise-scale {plans.best.task.noise_scale:g}, which `topokit measure --model` estimates"
        out.note(f"assumed: {assumed}; {plans.sensitivity()}")
    if options.pass_time is None and plans.best.method.has_outer_momentum:
        out.note("assumed: outer steps run on one CPU core; measure --pass-time with `topokit measure --model`")
    for line in plans.too_large():
        out.note(line)
    to_stdout = options.out == "-"
    file = None if to_stdout else options.out
    say = out.note if to_stdout else out.text
    if options.json:
        out.json(_as_json(plans, file, settings), indent=2)
    else:
        out.table(plans.columns, plans.rows(), as_note=to_stdout)
        if options.explain:
            say(plans.explanation())
        for line in (*plans.caveats(), *_instructions(plans, file, script, settings)):
            say(line)
    if options.out is not None:
        write_schedule(plans.best.schedule, options.out)
    if not options.json:
        say(plans.sentence())


def _as_json(plans: Plans, file: str | None, settings: Sequence[str]) -> dict[str, Any]:
    """Return the plans as JSON values. The best plan has the same command as in the text output."""
    values = plans.to_dict(file)
    values["plans"][0]["command"] = _train_command(plans.best, file, settings)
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
    hosts = Counter(plans.network.hosts[plans.network.host_of[node]].name for node in best.machines)
    design = None if file else design_command(best.schedule)
    name = None if file else _topology_name(best.schedule)
    command = _train_command(best, file, settings)
    if best is plans.alone:
        yield f"run your script on {next(iter(hosts))}:"
        yield f"  {shlex.join(['python', *script])}"
    elif best.method.has_mixer:
        yield from _script_lines(best, file or name)
        yield from _launch_lines(best, hosts, shlex.join(script))
        yield _settings_line(best, settings)
    if command:
        if best.method.has_mixer:
            yield "or train without a script:"
        else:
            yield "only topokit train can run this plan; pass --script FILE to plan for your own script:"
        yield from _indented(filter(None, (design, command)))
    if command and not best.method.has_mixer:
        if best.algorithm == "async-gossip":
            yield "all hosts must share the folder run/"
        yield from _launch_lines(best, hosts, command.replace("topokit train", "-m topokit_trainer", 1))
    if file is None and not (name or (design and command)):
        yield f"add -o {best.schedule.name}.json to write the schedule, and copy it to every host"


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


def _settings_line(plan: Plan, settings: Sequence[str]) -> str:
    """Return the settings that the plan assumes for the user's script."""
    steps = _planned_steps(plan)
    length = ""
    if steps is not None:
        length = f"train for {'at least ' if plan.seconds is None else ''}{steps} steps, and "
    measured = f" ({shlex.join(settings)})" if settings else ""
    return f"{length}keep the batch size per rank{measured}; use the learning rate that suits DDP on these machines"


def _planned_steps(plan: Plan) -> int | None:
    """Return the number of training steps, rounded to whole rounds; None if `topokit train`'s default is enough."""
    from topokit.planner.steps import fewest_steps

    if plan.planned_steps is not None:
        return plan.planned_steps
    if plan.method.extrapolated or plan.method.exchange == "sparse":  # the default --steps may give too few rounds
        return fewest_steps(plan.method)
    return None


def _train_command(plan: Plan, file: str | None, settings: Sequence[str]) -> str | None:
    """Return the plan's command with its steps and the user's settings; None if the plan needs a script."""
    flags = {word.partition("=")[0] for word in settings}
    if {"--optimizer", "--lr"} <= flags:
        # The command of an SGD plan sets neither --optimizer nor --lr, so the user's values are not duplicated.
        plan = replace(plan, task=plan.task._replace(optimizer="sgd"))
    command = plan.command(file)
    if command is None:
        return None
    steps = _planned_steps(plan)
    if steps is not None:
        command += f" --steps {steps}"
    if plan.algorithm == "async-gossip":
        command += " --out run"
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


def _plans(options: DesignOptions) -> Plans:
    """Rank the plans, and print the assumptions."""
    from topokit.network.names import node_names
    from topokit.planner import plan
    from topokit.planner.steps import NOISE_SCALE
    from topokit_trainer.runner.option_values import parse_speeds

    asked = options.network
    if asked.given is None:
        asked = replace(asked, bandwidth="1Gbit/s")
        out.note(f"assumed: --bandwidth {asked.bandwidth}")
    if asked.model_size is None:
        asked = replace(asked, model_size="100MB")
        out.note(f"assumed: --model-size {asked.model_size}")
    if not options.heterogeneity:
        out.note("assumed: i.i.d. data (--heterogeneity 0)")
    if options.iterations is None:
        out.note("assumed: a long run; for a short one, pass --iterations, the steps that one machine needs")
    network = asked.read(options.nodes)
    assert network is not None
    nodes = network.nodes
    if asked.avoid:
        out.note(f"node numbers in the plans: {numbered(node_names(network))}")
    common, own = parse_speeds(options.speeds)
    if strange := [node for node in own if node >= nodes]:
        refuse("--speeds", f"there is no node {strange[0]}; the last is {nodes - 1}")
    return plan(
        nodes,
        network=network,
        message_bytes=asked.model_size or "",
        step_seconds=options.step_time or "",
        optimizer=options.optimizer,
        heterogeneity=options.heterogeneity,
        speeds=[own.get(node, common) for node in range(nodes)],
        noise_scale=NOISE_SCALE if options.noise_scale is None else options.noise_scale,
        iterations=options.iterations,
        memory=options.memory or inf,
        frozen_bytes=options.frozen_size or 0,
        jitter=options.jitter,
        pass_seconds=options.pass_time,
        max_degree=options.max_degree,
        undirected=options.undirected,
        seed=options.seed,
    )


def numbered(names: Sequence[object], most: int = 8) -> str:
    """Format the first `most` names with their indices, as in ``0 = oslo, 1 = lima``."""
    shown = [f"{node} = {name}" for node, name in enumerate(names[:most])]
    return ", ".join([*shown, "..."] if len(names) > most else shown)
