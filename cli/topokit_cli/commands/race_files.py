"""The folder that ``topokit design --for training -o FILE`` writes, so that ``topokit train`` races the finalists."""

from __future__ import annotations

import csv
import io
import json
import math
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from topokit.errors import InputError
from topokit.system.own_files import checksum, is_sealed, sealed
from topokit.text.files import read_bytes, write_bytes
from topokit.text.tables import escape_formulas_in_plain_csv, escape_spreadsheet_formula
from topokit_trainer.runner.config.file import settings_to_toml

if TYPE_CHECKING:
    from topokit.planner import Plan
    from topokit.request import Request
    from topokit.request.training import TrainingRecommendation
    from topokit.schedule import Schedule

RACE_FILE = "race.toml"
PLAN_FILE = "plan.json"
EXACT_MEAN_FILE = "exact-mean.json"
EXACT_MEAN_LABEL = "exact mean"  # the name of its row
WINNER_COMMENT = "# The winner's schedule has the hash "  # in the race's file
FILE_LIST_PREFIX = "# The files of this race, with their checksums: "
USAGE_COMMENT = """\
# Run `topokit train` on this file. Its paths start beside the folder that `race` names. Options override it:
#   --model package.module:function --data package.module:function    your own task
#   --optimizer adamw --momentum 0 --lr 0.001,0.003,0.01               another optimizer
#   --seed 0,1,2,3,4 --latex                                           five seeds instead of three, for a paper
# To try quasi-global momentum, replace correct-drift = true with momentum-mixing = "quasi-global".
"""
# These suit the default model and dataset. Without exact_eval, a plotted estimate could cross the target too early.
FIXED_STEPS_SETTINGS = {
    "lr": [0.1, 0.2, 0.4, 0.8],
    "lr_schedule": "cosine",
    "steps": 60,
    "eval_every": 10,
    "warmup": 6,  # without it, the loss of some methods spikes at their best rate, so a worse one is chosen
    "metric": "node_loss_mean",
    "against": "bytes",
}
TARGET_LOSS_SETTINGS = {"lr": [0.01, 0.03, 0.1, 0.3], "steps": 600, "target_loss": 0.4, "exact_eval": True}
NON_IID_SETTINGS = {"partition": "dirichlet"}  # a design for training without label counts assumes that they differ
MAX_RACE_ROWS = 6  # without the exact mean, which takes no rival's place
EVALUATION_INTERVAL = 10  # steps between two evaluations of a race to a target

Settings = dict[str, Any]


class RaceEntry(NamedTuple):
    """A row of the race that has a schedule file of its own."""

    label: str
    file_name: str
    schedule: Schedule
    settings: Settings


def race_folder(file: str) -> Path:
    """Return the folder of the race that belongs to a schedule's file."""
    return Path(file).with_name(f"{Path(file).stem}-race")


def plan_label(plan: Plan) -> str:
    """Return a plan's name in the ranking and in the race."""
    if plan.algorithm == "allreduce":
        return "all-reduce"
    return f"{plan.algorithm} every={plan.method.local_steps}"


def save_race(ranking: TrainingRecommendation, request: Request, file: str, saved: Schedule | None = None) -> list[str]:
    """Replace the race beside the winner's `file`, and return the names of its files.

    `saved` is the schedule in that file, which `--keep` may have renumbered. The race records its hash.
    """
    folder = race_folder(file)
    contents = _race_contents(ranking, request, file, saved)
    previous_files = replaceable_race_files(file)
    for name, data in contents.items():
        path = folder / name
        # An interrupted design may have left a file that has the right contents already.
        if path.exists() and path not in previous_files and read_bytes(path) != data:
            raise InputError(f"{file} was saved, but not its race: {_foreign_file_advice(path)}")
    try:
        folder.mkdir(exist_ok=True)
        for path in previous_files:
            if path.name not in contents:  # the others are replaced, and so keep their mode
                path.unlink()
    except OSError as error:
        raise InputError(f"{file} was saved, but not its race in {folder}: {error.strerror}") from None
    for name, data in contents.items():
        write_bytes(folder / name, data)
    return list(contents)


def replaceable_race_files(file: str) -> list[Path]:
    """Return the files of the previous race beside the winner's `file`. Raise `InputError` if one has been edited."""
    race_file = race_folder(file) / RACE_FILE
    if not race_file.exists():
        return []
    text = read_bytes(race_file)
    if not is_sealed(text):
        raise InputError(_foreign_file_advice(race_file))
    first_line = text.decode().partition("\n")[0]
    checksums = json.loads(first_line.removeprefix(FILE_LIST_PREFIX))
    listed = [path for path in race_file.parent.iterdir() if path.name in checksums]
    for path in listed:
        if checksum(read_bytes(path)) != checksums[path.name]:
            raise InputError(_foreign_file_advice(path))
    return [*listed, race_file]


def _foreign_file_advice(path: Path) -> str:
    return f"a new race would replace {path}, which may hold your own work; pass another -o, or rename {path.parent}"


def _race_contents(
    ranking: TrainingRecommendation, request: Request, file: str, saved: Schedule | None
) -> dict[str, bytes]:
    """Return the contents of the race's files by their names. The first is the file that lists the others."""
    folder = race_folder(file).name
    winner = ranking.candidates[0]
    all_reduce = _all_reduce_baseline(request, Path(file).name)
    methods = {winner.label: {"schedule": Path(file).name, **winner.settings}}
    contents = {}
    max_rivals = MAX_RACE_ROWS - 1 - len(all_reduce)
    for entry in [*_rival_entries(ranking, max_rivals), *_exact_mean_entries(ranking)]:
        contents[entry.file_name] = entry.schedule.dumps().encode()
        methods[entry.label] = {"schedule": f"{folder}/{entry.file_name}", **entry.settings}
    methods |= all_reduce
    shared = {"race": folder, "momentum": 0.9, **_shared_run_settings(request)}
    if request.label_counts is None:
        shared |= NON_IID_SETTINGS
    for key, name, text in _input_files(request):
        contents[name] = text.encode()
        shared[key] = f"{folder}/{name}"
    shared["plot"] = f"{folder}/race.pdf"
    checksums = {name: checksum(data) for name, data in contents.items()}
    header = f"{FILE_LIST_PREFIX}{json.dumps(checksums)}\n"
    if saved is not None:
        header += f"{WINNER_COMMENT}{saved.content_hash}\n"
    race = f"{header}{USAGE_COMMENT}{settings_to_toml(shared, methods)}"
    return {RACE_FILE: sealed(race.encode()), **contents}


def _rival_entries(ranking: TrainingRecommendation, rows: int) -> Iterator[RaceEntry]:
    """Yield at most `rows` entries: the finalists other than the winner, and the ranking's plan if it has one."""
    _, *others = ranking.finalists
    plan = getattr(ranking, "plan", None)
    # The two sparsest baselines always race. The other finalists fill the remaining rows in their order.
    baselines = sorted(ranking.baselines, key=lambda candidate: candidate.messages_per_round or 0)
    sparsest = [candidate.label for candidate in baselines[:2]]
    labels = sorted((candidate.label for candidate in others), key=lambda label: label not in sparsest)
    if plan is not None:
        rows -= 1
    for rival in others:
        if rival.label not in labels[:rows]:
            continue
        assert rival.schedule is not None
        name = re.sub(r"[^\w.-]+", "-", re.sub(r" [a-z]+=", "-", rival.label))
        yield RaceEntry(rival.label, f"{name}.json", rival.schedule, dict(rival.settings))
    if plan is not None:
        schedule = plan.schedule.recording(rival=len(others) + 1)
        # Between two averagings, the nodes' own models are worse than after one.
        local_steps = plan.method.local_steps
        eval_every = local_steps * math.ceil(EVALUATION_INTERVAL / local_steps)
        settings = {"algorithm": plan.algorithm, **plan.options, "eval_every": eval_every}
        yield RaceEntry(plan_label(plan), PLAN_FILE, schedule, settings)


def _exact_mean_entries(ranking: TrainingRecommendation) -> Iterator[RaceEntry]:
    """Yield the entry of the exact mean, if the links have one that fits into a step."""
    from topokit.kinds.steps import MAX_ROUNDS_PER_STEP

    exact = ranking.exact_mean
    if exact is None or exact.settings["rounds_per_step"] > MAX_ROUNDS_PER_STEP:
        return
    assert exact.schedule is not None
    settings = dict(exact.settings)
    # With Adam, the correction also shares the second moment, as in the winner's row. Rounded messages rule it out.
    if ranking.candidates[0].settings.get("correct_drift") and "message_dtype" not in settings:
        settings["correct_drift"] = True
    schedule = exact.schedule.recording(rival=len(ranking.finalists) + 1)  # the number after the plan's
    yield RaceEntry(EXACT_MEAN_LABEL, EXACT_MEAN_FILE, schedule, settings)


def _all_reduce_baseline(request: Request, file: str) -> dict[str, Settings]:
    """Return the all-reduce, which has no failures. Its seconds need a network that links all nodes."""
    if request.network is not None and request.network.linked.sum() < request.nodes * (request.nodes - 1):
        return {}
    settings: Settings = {"schedule": file, "algorithm": "allreduce"}
    if any(request.failures):
        return {"all-reduce without failures": settings | {"link_failures": 0, "node_failures": 0}}
    return {"all-reduce": settings}


def _shared_run_settings(request: Request) -> Settings:
    """Return the length of the race, and the conditions that need no file."""
    link_failures, node_failures = request.failures
    failures = {}
    if isinstance(link_failures, float | int) and link_failures:  # a table of rates is saved as a file instead
        failures["link_failures"] = link_failures
    if node_failures:
        failures["node_failures"] = node_failures
    if request.network is None:
        return FIXED_STEPS_SETTINGS | failures
    timing = {"model_size": str(request.message_bytes), "step_time": str(request.step_seconds)}
    return TARGET_LOSS_SETTINGS | {"eval_every": EVALUATION_INTERVAL} | failures | timing | {"waiting": request.waiting}


def _input_files(request: Request) -> Iterator[tuple[str, str, str]]:
    """Yield the key, the file name and the text of the request's labels, loss rates and network."""
    names = request.names or range(request.nodes)
    counts = request.label_counts
    if counts is not None:
        # `topokit train` scales proportions to a dataset of any size.
        shares = (counts.counts / counts.counts.sum(axis=1, keepdims=True) / counts.nodes).tolist()
        rows = ([name, *row] for name, row in zip(names, shares, strict=True))
        classes = counts.classes or range(len(shares[0]))
        yield "label_counts", "shares.csv", _csv_text(["node", *classes], rows)
    if not isinstance(request.link_failures, float | int):
        links = zip(*request.link_failures.content().values(), strict=True)
        rows = ([names[source], names[target], loss] for source, target, loss in links)
        yield "link_failures", "losses.csv", _csv_text(["source", "target", "loss"], rows)
    if request.network is not None:
        # The network is saved as it was read, because `train` lacks options such as --avoid and --sites.
        yield "links", "links.csv", escape_formulas_in_plain_csv(request.network.dumps())


def _csv_text(headings: Sequence[object], rows: Iterable[Sequence[object]]) -> str:
    text = io.StringIO()
    writer = csv.writer(text, quoting=csv.QUOTE_NONNUMERIC, lineterminator="\n")  # in quotes, #1 is no comment
    writer.writerows(map(escape_spreadsheet_formula, row) for row in [headings, *rows])
    return text.getvalue()
