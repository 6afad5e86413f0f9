"""Write docs/cli.md from the help texts of the commands: ``python docs/generate_cli.py``."""

import os
import re
import sys
import textwrap
from collections import Counter, defaultdict
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PAGE = ROOT / "docs" / "cli.md"

HEAD = """# The command line

<!-- Written by docs/generate_cli.py from the help texts; change those. -->

This page lists every option. `topokit COMMAND --help-all` prints the same.

On a terminal, a command prints its answer and the main columns, and `--all` adds the rest. A pipe gets all rows and
columns, never wrapped, and the answer goes to standard error. Appendices, such as the mixing matrix, need `--all`.
Set `TTY_COMPATIBLE=1` to get the terminal's form in a pipe, or `TTY_COMPATIBLE=0` for the reverse.
"""

TAIL = """## JSON

`--json` writes these keys. Values that do not exist or were not computed are null.

- `design`: `name`, `kind`, `nodes`, `period`, `provenance`, `claims`, `hash`, `file`; for a ranking also `best`, `why`, `all_reduce_seconds`, `exact_mean`, `ranking`; with `--for training`, `enough_peers`, `by_peers`, `periodic_all_reduce` and `best_with_fewer_bytes` replace the seconds, and with `--for exact-mean`, `lower_bound` does. `--add-edges` adds `added`, `gap_before`, `gap_after`, `rounds_before`, `rounds_after` and `why_fewer`. With `-o -` the schedule is printed instead.
- `plan`: `best`, `why`, `caveats`, `compute_seconds`, `baseline` (the best of DDP, its fp16 hook and PowerSGD), `plans` (each has a `speedup` over DDP and a `speedup_over_baseline`), and with `--invite` also `lighthouse`.
- `analyze`, one line per file: `name`, `nodes`, `kind`, `copies`, `mixing`, `weighting`, `period`, `hash`, `symmetric`, `doubly_stochastic`, `nonnegative`, `connected`, `slem`, `spectral_gap` (equal to `gap_per_round`), `beta`, `smallest_eigenvalue`, `spectrum`, `fiedler_value`, `bottleneck` (for a fixed undirected graph), `contraction`, `contraction_per_round`, `gap_per_round`, `exact_averaging`, `exact_after`, `windows`, `expected_contraction`, `expectation_method`, `expectation_interval`, `expectation_confidence`, `effective_neighbours`, `steady_distance`, `steady_distance_error`, `amplifies`, `favours_nodes`, `mixing_time`, `transient`, `resistance`, `acid`, `active_nodes`, `push_pull`, `perron`, `optimality`, `trees`, `disagreement` (with `--label-counts`), `without` (with `--without`), `failures` (with failing links or nodes), `trace` (for traces), `averagings_per_step` and `pairwise` (for pairs), `in_degree`, `out_degree`, `messages`, `rounds_to_shrink`, `faults`, `notes` (why a number is null), `rounds`, `eigenvalues` (complex ones as [re, im]).
- `compare`, an array: the keys of `analyze`, on a network also `prediction`; all-reduces, several node counts or seeds, and `--columns` use the columns of `--csv` as keys; with failures, these include `link_failures`, `node_failures`, `expected_rounds`, `rounds_margin` and `drift`; with pairs, `gap_per_step` and `steps_to_agree`.
- `active-nodes`, an array: `inner`, `nodes`, `iterations`, `active` and its synonym `recommended`, `rule_active`, `gradients_saved`, `messages_saved` (an estimate above 256 nodes), `predictions` (active, noise, messages), `chosen` (the number that `-o` saves, or null), `cheapest` (a number with fewer messages and a higher loss, or null); `bound_active`, `basis` (search, bound or starting point), `bound`, `closed_form`, `growth`, `rate`, `search` (together, alone, candidate); for all compared node counts `counts`, `bounds`, `mixing_times`, `left_out`; the chosen `weights`; and the `refusal` of a function for some counts. With `--search`, the best comes first, and `lr`, `batch_size`, `candidates` and `fewest` replace the keys of the prediction and the bound; several seeds add `seeds` and `within_spread` (the numbers that a paired test cannot tell from the best).
- `measure`: `nodes`, `hosts`, `links`, `fabric`, `overhead`, `seconds`, `notes`, `step_seconds`, `model_bytes`. Rates are in bytes per second; null means unlimited.
- `train`: the last evaluation, as in [`metrics.jsonl`](training.md#what-is-reported); with `--search-active` `nodes`, `inner`, `best`, `candidates`; for a sweep, an array, with `run`, `schedule`, `algorithm`, `seed`, `chosen` (whether its learning rate, `active` and `choice` are the best), `choice` (its values of `--choose`), `skipped_messages` (a share, with a trigger), and with `--baseline` its row's `difference` (baseline, metric, mean, low, high), which is null for the baseline and for runs that are not chosen; with a network, `predicted_seconds` and `seconds_to_target`.
- `compare-runs`, an array: `run` and the keys of `train`.
- `list`, an array: `name`, `summary`; for topologies `kind`, `sizes`, `degree`, `period`, `exact`, `directed`, `parameters`, `required`, `described`, `also`, `random`, `weights`, `source`; for weights `exact`, `source`; for algorithms `home`, `needs`, `averaging`, `nesterov`, `kept`, `kept_for`, `memory`, `sent`, `traffic`, `options`, `source`; for compressors `written`, `contraction`, `bits`, `gossip_dtype`, `source`.
"""  # noqa: E501


def page() -> str:
    """Return the text of the page: the options that several commands share, then each command with its own."""
    from typer.main import get_command

    from topokit_cli.main import HELP_EPILOG, app

    group = get_command(app)
    top = group.make_context("topokit", [], resilient_parsing=True)
    commands = [group.get_command(top, name) for name in group.list_commands(top)]
    options = [[p for p in command.params if p.param_type_name == "option"] for command in commands]
    commands_by_record = defaultdict(list)
    for command, own in zip(commands, options, strict=True):
        for option in own:
            commands_by_record[option.get_help_record(top)].append(command.name)
    shared = {record: names for record, names in commands_by_record.items() if len(names) > 1}
    formatter = top.make_formatter()
    with formatter.indentation():
        formatter.write_dl(_shared_rows(shared))
    about = group.get_help(top).partition("  -h, --help")[0] + "\n" + HELP_EPILOG.replace("\b\n", "")
    parts = [HEAD, _section("topokit", about), _section("Options shared by several commands", formatter.getvalue())]
    for command, own in zip(commands, options, strict=True):
        others = [option for option in own if option.get_help_record(top) in shared]
        command.unlisted = ["help", "help_all", *(option.name for option in others)]
        context = command.make_context(command.name, [], parent=top, resilient_parsing=True)
        text = command.get_help(context).partition("\n\n")[2]  # without the line on usage
        names = f"Shared options: {', '.join(option.opts[0] for option in others)}"
        also = "\n\n" + textwrap.fill(names, 98, subsequent_indent="  ", break_on_hyphens=False) if others else ""
        parts.append(_section(f"topokit {command.name}", text.rstrip() + also))
    return "\n".join([*parts, TAIL])


def _shared_rows(shared: dict[tuple[str, str], list[str]]) -> list[tuple[str, str]]:
    """Return the name and the text of each shared option. If a flag has several texts, each names its commands."""
    from topokit_cli.options.help import simplify_help_record

    flags = {name: re.findall(r"--[\w-]+", name) for name, _ in shared}
    times_listed = Counter(flag for name, _ in shared for flag in flags[name])
    rows = []
    for record, commands in shared.items():
        name, text = record
        if any(times_listed[flag] > 1 for flag in flags[name]):
            text = f"({', '.join(commands)}) {text}"
        rows.append(simplify_help_record((name, text)))
    return sorted(rows)


def _section(title: str, text: str) -> str:
    return f"## {title}\n\n```text\n{text.rstrip()}\n```\n"


if __name__ == "__main__":
    os.environ["COLUMNS"], os.environ["TERM"] = "100", "dumb"
    sys.path[:0] = [str(ROOT), str(ROOT / "trainer"), str(ROOT / "cli")]
    PAGE.write_text(page(), encoding="utf-8")
