"""``topokit export``: convert schedules for other programs."""

from __future__ import annotations

from pathlib import Path
from typing import Literal

from topokit.errors import InputError, join_with_and
from topokit_cli.options.shared import NODES, SEED, WEIGHTS, TableOptions, argument, option, parse_rounds, refuse
from topokit_cli.options.sources import combine_sources, design_source, print_input_notes, read_source
from topokit_cli.printing.output import out

MAX_ROUNDS = 100_000
ARRAY_FORMATS = ("npy", "npz")


def export(
    source: str = argument("Topology name or schedule file; '-' reads standard input.", "NAME|FILE"),
    nodes: int | None = NODES,
    weights: str | None = WEIGHTS,
    table: TableOptions = ...,  # type: ignore[assignment]
    to: Literal["csv", "graphml", "node-link", "npy", "npz", "sendrecv", "permutations", "schedule"] | None = option(
        None, "--to", "Format to write; default: by the suffix .csv, .graphml, .npy or .npz."
    ),
    output: str = option("-", "--out -o", "File to write; '-' for stdout.", "FILE"),
    rounds: str | None = option(
        None,
        "--rounds",
        "Export rounds A to B-1, counted from 0; default: one period. Required for random schedules.",
        "A:B",
    ),
    seed: int = SEED,
) -> None:
    """Save the weights as CSV, or in other formats.

    \b
    Examples:
      topokit export grid -n 12 --weights fdla --to csv -o weights.csv
      topokit export schedule.json --to sendrecv -o lists.json
      topokit export schedule.json --to graphml -o round.graphml --rounds 2:3

    \b
    Formats:
      csv                 the mixing matrices, one below the other, under a row
                          of node names if there are any; topokit reads it back
      graphml, node-link  the weighted graph of a round, with node names. Edges
                          point from sender to receiver, or are undirected if the
                          matrix is symmetric. node-link is networkx's JSON.
      npy                 a NumPy array of shape (n, n), or (rounds, n, n)
      npz                 the mixing matrix of a round, for SciPy
      sendrecv            what each node keeps, receives and sends in each round,
                          with node names under "labels"
      permutations        each round as self weights and the fewest weighted
                          partial permutations, as for jax.lax.ppermute
      schedule            a schedule file that repeats the selected rounds; this
                          also freezes random rounds

    graphml, node-link and npz write one file per round: out.0.graphml, out.1.graphml, and so on.

    \b
    More examples:
      topokit export random.json --to schedule --rounds 0:200 -o fixed.json
      topokit export schedule.json --to sendrecv -o - | jq ".rounds[0].nodes[0]"
    """
    from topokit.schedule.export import FORMATS, render, with_trees_as_rounds
    from topokit.schedule.export import export as export_schedule

    file_format = to or Path(output).suffix.lower().removeprefix(".")
    if to is None and file_format not in ("csv", "graphml", *ARRAY_FORMATS):
        refuse("--to", f"pass one of {', '.join(FORMATS)}")
    if file_format in ARRAY_FORMATS and output == "-" and out.terminal:
        refuse("--out", f"{file_format} is a binary format: pass a file")
    round_range = parse_rounds(rounds)
    if round_range is not None and len(round_range) > MAX_ROUNDS:
        raise InputError(
            f"--rounds {rounds} selects {len(round_range)} rounds; at most {MAX_ROUNDS} can be written at once"
        )
    (loaded_source,) = combine_sources([read_source(source, table.read(), weights)])
    schedule, facts = design_source(loaded_source, nodes, weights, seed)
    (schedule,) = facts.without_measured_rates().schedules_with_failures(print_input_notes(schedule, source))
    as_rounds = with_trees_as_rounds(schedule)
    if as_rounds is not schedule:
        schedule = as_rounds
        out.note(
            f"note: the trees of {source} are exported as {schedule.period} rounds on its links, which send whole "
            "vectors along one tree; run all of them in each step, because only their product is the mean"
        )
    if file_format in ARRAY_FORMATS and schedule.labels is not None:
        names = join_with_and(list(map(str, schedule.labels)), most=8)
        out.note(f"note: {file_format} holds no node names, unlike csv; its rows are {names}")
    if output != "-":
        for path in export_schedule(schedule, file_format, output, round_range):
            out.note(f"wrote {path}")
        return
    files = render(schedule, file_format, round_range)
    if len(files) > 1:
        raise InputError(
            f"{len(files)} rounds need {len(files)} {file_format} files, but standard output holds only one: "
            "select one round, such as --rounds 0:1"
        )
    out.binary(next(iter(files.values())))
