"""``topokit measure``: latency and bandwidth between the ranks of a cluster, as a links file."""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

import typer

from topokit.errors import TopokitError
from topokit.system import shell
from topokit.text.commands import command_line, options_to_argv
from topokit_cli.exit_status import BAD_INPUT
from topokit_cli.options.shared import JSON, option, refuse
from topokit_cli.options.training import make_settings_dataclass
from topokit_cli.printing.output import out
from topokit_trainer.common.ranks.exported import given
from topokit_trainer.common.ranks.launchers import current_task, given_ranks
from topokit_trainer.runner.config.settings import option_flag
from topokit_trainer.runner.config.train_config import TrainConfig

if TYPE_CHECKING:
    from collections.abc import Sequence

    from topokit_trainer.runner.ranks.measure import Measurement, StepCost

DEFAULT_FILE = "links.csv"
NOTABLE_JITTER = 0.05  # smaller jitter does not change the plan, so --jitter is not suggested
StepOptions: Any = make_settings_dataclass(("data", "data_path", "batch_size", "optimizer", "lr", "momentum", "steps"))


def measure(
    path: str | None = option(
        None,
        "--out -o",
        "Links file to write (.csv); default: links.csv, unless it holds your edits.",
        "FILE",
    ),
    size: str | None = option(
        None,
        "--size",
        "Size of the largest test message (default: what the link carries in 0.2 s, at most 64MB).",
        "SIZE",
    ),
    repeats: int = option(4, "--repeats", "Number of times that each message size is timed.", "R", min=1),
    time_limit: str = option(
        "300s",
        "--time-limit",
        "Time limit for the whole measurement, such as 5min; test messages are made smaller to meet it.",
        "TIME",
    ),
    every_pair: bool = option(False, "--every-pair", "Measure every pair of ranks, not one per pair of hosts."),
    device: str = option("auto", "--device", "Device to measure on: 'auto', 'cpu', 'cuda' or 'cuda:N'.", "DEVICE"),
    backend: Literal["auto", "gloo", "nccl"] = option("auto", "--backend", "Backend of torch.distributed."),
    timeout: str = option("60s", "--timeout", "How long to wait for another rank, such as 60s.", "TIME"),
    model: str | None = option(
        None,
        "--model",
        "Also measure a training step of this model: 'mlp', 'cnn', 'gpt' or 'package.module:function'.",
        "NAME",
        "Training step",
    ),
    training: StepOptions = ...,
    json: bool = JSON,
) -> None:
    """Measure the network between the ranks of torchrun, srun or mpirun, and write a links file.

    \b
    Examples:
      torchrun --nproc-per-node 8 -m topokit_cli measure --out links.csv
      torchrun --nnodes 8 --rdzv-backend c10d --rdzv-endpoint host0:29500 \\
        -m topokit_cli measure
      torchrun --nproc-per-node 8 -m topokit_cli measure \\
        --model package.module:function --batch-size 64

    The command measures each link alone, then each host under load, then all hosts at once. Rank 0 prints the results
    and writes the file. With --model, the command also measures a training step and the gradient noise scale, and
    prints a `topokit plan` command that plans training from these results. The noise scale is estimated by training
    for --steps steps (default: 200), but for no longer than half of --timeout.
    """
    from topokit.network import parse_size

    step_settings = {name: value for name, value in vars(training).items() if value is not None}
    is_adaptive = training.optimizer not in (None, "sgd")
    if step_settings and model is None:
        refuse(option_flag(next(iter(step_settings))), "it describes a training step: pass --model too")
    if current_task() is not None:
        from topokit_trainer.common.ranks.rendezvous import join_tasks

        join_tasks(_parse_duration(timeout, "--timeout"), out.note)
    is_rank_zero = given("RANK") in (None, "0")
    try:
        from topokit_trainer.runner.launch.step_cost import measure_step
        from topokit_trainer.runner.ranks.measure import MeasureSettings, run_measurement
        from topokit_trainer.runner.ranks.process_group import open_world

        settings = MeasureSettings(
            size=None if size is None else parse_size(size, "--size"),
            repeats=repeats,
            time_limit=_parse_duration(time_limit, "--time-limit"),
            every_pair=every_pair,
            device=device,
            backend=backend,
            timeout=_parse_duration(timeout, "--timeout"),
        )
        measure_step_cost = None
        if model is not None:
            if is_adaptive:
                step_settings.setdefault("lr", 0.003)
            config = TrainConfig(model=model, device=device, algorithm="dsgd", **step_settings)
            measure_step_cost = partial(measure_step, config, noise_seconds=settings.timeout / 2)
        if measure_step_cost is not None and given_ranks() < 2:
            with open_world(TrainConfig(device=device)) as world:
                cost = measure_step_cost(world)
            if json:
                out.json(cost._asdict())
            else:
                _report_step_cost(cost)
            out.note(
                "to measure the network, start several ranks: torchrun --nproc-per-node 8 -m topokit_cli measure ..."
            )
            return
        report = out.note if is_rank_zero else lambda line: None
        is_named = path is not None
        path = path or DEFAULT_FILE
        measurement = run_measurement(settings, path, report, measure_step_cost, is_named=is_named)
    except TopokitError:
        if is_rank_zero:
            raise
        time.sleep(2)  # torchrun kills all ranks when one fails, so give rank 0 time to print the error
        raise typer.Exit(BAD_INPUT) from None
    if is_rank_zero:
        _print_measurement(measurement, json)
        out.note(f"wrote {path} after {measurement.seconds:.0f} s")
        if measurement.step is not None and not json:
            task = _report_step_cost(measurement.step)
            if is_adaptive:
                task["optimizer"] = "adamw"
            train_options = _format_train_options({"model": model, **step_settings})
            out.text(command_line("plan", links=path, **task, train_options=train_options))


def _format_train_options(settings: dict[str, Any]) -> str:
    """Return the measured settings as options of `topokit train`, without the length of the measuring run."""
    return shell.join(options_to_argv(settings | {"steps": None}))


def _report_step_cost(cost: StepCost) -> dict[str, str | None]:
    """Print the measurements of a training step, and return them as options of `topokit plan`."""
    from topokit.network import format_seconds, format_size

    seconds = format_seconds(_round_to_3_digits(cost.step_seconds))
    size = format_size(_round_to_3_digits(cost.model_bytes))
    out.text(f"a training step takes {seconds} without communication, and the trained parameters occupy {size}")
    options: dict[str, str | None] = {"step_time": seconds, "model_size": size}
    if cost.frozen_bytes:
        frozen = format_size(_round_to_3_digits(cost.frozen_bytes))
        out.text(f"the frozen parameters occupy {frozen}; they need memory, but are not sent")
        options["frozen_size"] = frozen
    if cost.noise_scale:
        out.text(f"the gradient noise scale is {cost.noise_scale:.3g} batches; it usually grows in a longer run")
        options["noise_scale"] = f"{cost.noise_scale:.3g}"
    else:
        out.note("the gradient noise scale is unknown: try a lower --lr, or a larger --batch-size")
    faster = [f"{rank}:{speed:.3g}" for rank, speed in enumerate(cost.speeds) if speed > 1.1]
    if faster:
        options["speeds"] = ",".join(["1", *faster])
    if cost.jitter >= NOTABLE_JITTER:
        options["jitter"] = f"{cost.jitter:.2g}"
    if cost.pass_seconds:
        options["pass_time"] = format_seconds(_round_to_3_digits(cost.pass_seconds))
    if cost.device == "cuda":
        options["device"] = cost.device
    return options


def _round_to_3_digits(value: float) -> float:
    return float(f"{value:.3g}")


def _parse_duration(text: str, option: str) -> float:
    """Parse a time. A number without a unit means seconds, as in the options of other commands."""
    from topokit.network import parse_seconds

    if text[-1:].isdecimal():
        text += "s"
    return parse_seconds(text, option)


def _replace_inf_with_unlimited(header: Sequence[str], row: Sequence[str]) -> list[str]:
    """Return a row of the links file with ``inf`` replaced by ``unlimited``, except in the column of host names."""
    return [
        "unlimited" if cell == "inf" and column != "host" else cell for column, cell in zip(header, row, strict=True)
    ]


def _print_measurement(measurement: Measurement, json: bool) -> None:
    from topokit.network.files import format_tables

    if json:
        out.json(measurement.to_dict())
        return
    network = measurement.network
    tables = format_tables(
        network.hosts, network.sites, network.fabric, network.overhead, network.links, network.window
    )
    for header, *rows in tables:
        out.table(header, [_replace_inf_with_unlimited(header, row) for row in rows])
        out.text()
    half_duplex_hosts = [host.name for host in network.hosts if host.duplex == "half"]
    if len(network.hosts) > 1 and half_duplex_hosts:
        out.text(f"half duplex: {', '.join(half_duplex_hosts)}")
    for note in measurement.notes:
        out.note(note)
