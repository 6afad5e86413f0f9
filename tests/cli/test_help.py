"""Help: every option is explained, every command has examples that run, and the page in docs/ is up to date."""

import inspect
import json
import re
import runpy
import shlex
from dataclasses import fields
from functools import cache

import pytest
from typer.main import get_command

from topokit import design
from topokit_cli.main import app, root
from topokit_cli.options.help import SHORT_HELPS
from topokit_trainer.runner.config.settings import option_flag
from topokit_trainer.runner.config.train_config import TrainConfig

from .conftest import ROOT
from support.commands.quick_commands import leave_unpainted, once

COMMANDS = {name: command.callback for name, command in get_command(app).commands.items()}
# Their examples need a run or several ranks, and PyTorch.
ELSEWHERE = {"train", "compare-runs", "measure", "lighthouse", "sites", "replay"}


def examples(name):
    text = inspect.getdoc(COMMANDS[name] if name else root)
    blocks = re.findall(r"(?:Examples|More examples):\n((?:  .*\n?)+)", text)
    return [line.strip() for block in blocks for line in re.split(r"(?<!\\)\n", block.strip())]


def explained_flags(text):
    return re.findall(r"^  (?:-\w, )?(--[\w-]+)(?=.*  |$| \S+$)", text, re.MULTILINE)


@pytest.mark.parametrize("name", ["", *COMMANDS])
def test_help_is_short_and_long_and_has_examples(run, name):
    short, long = (run(*name.split(), flag) for flag in ("-h", "--help"))
    assert (short.status, long.status) == (0, 0)
    assert short.stdout == long.stdout
    assert f"Usage: topokit {name}".rstrip() in long.stdout
    assert "Examples:" in long.stdout
    full = run(name, "--help-all") if name else long
    for line in examples(name):
        assert all(part in full.stdout for part in line.splitlines())  # neither wrapped nor cut off
        assert f"topokit {name}".rstrip() in line or re.search("topokit_trainer|topokit_cli", line)


@pytest.mark.parametrize("name", ["", *COMMANDS])
def test_every_option_and_argument_is_explained(name):
    group = once(get_command)(app)
    for parameter in (group.commands[name] if name else group).params:
        assert parameter.help, f"{name} {parameter.name}"


@pytest.mark.parametrize("name", ["", *COMMANDS])
def test_help_fits_60_lines_of_80_columns_on_a_terminal_and_in_a_pipe(run, screen, monkeypatch, name):
    monkeypatch.setenv("COLUMNS", "80")
    for show in (screen, run):
        lines = show(*name.split(), "--help").stdout.splitlines()
        assert len(lines) <= 60
        assert max(map(len, lines)) <= 80


@pytest.mark.parametrize(
    ("name", "option"), [("design", "--for"), ("analyze", "--for"), ("compare", "--for"), ("train", "--correct-drift")]
)
def test_the_goal_and_the_drift_correction_are_common_options(run, name, option):
    common = re.search(r"Common options:(.*?)\n\n", run(name, "--help").stdout, re.DOTALL)[1]
    assert f"\n  {option} " in common


@pytest.mark.parametrize("name", COMMANDS)
def test_help_explains_the_common_options_and_help_all_explains_every_option(screen, name):
    short, full = (screen(name, wanted).stdout for wanted in ("--help", "--help-all"))
    command = once(get_command)(app).commands[name]
    options = [each for each in command.params if each.param_type_name == "option"]
    for option in options:
        assert set(option.opts) & set(explained_flags(full))
    if name not in SHORT_HELPS:
        assert short == full
        return
    assert explained_flags(short) == explained_flags(full)[: len(SHORT_HELPS[name].parameters)]
    assert {option.name for option in options} > set(SHORT_HELPS[name].parameters)
    assert f"`topokit {name} --help-all`" in short


def test_the_main_help_lists_the_core_apart_from_clusters_and_sites(run):
    core, others = run("--help").stdout.split("Clusters and sites:")
    assert {"design", "analyze", "train"} <= set(re.findall(r"^  ([a-z-]+)  ", core, re.MULTILINE))
    assert re.findall(r"^  ([a-z-]+)  ", others, re.MULTILINE) == ["measure", "plan", "lighthouse", "sites", "replay"]


@pytest.mark.parametrize("name", COMMANDS)
def test_help_all_fits_80_columns(screen, name):
    assert [line for line in screen(name, "--help-all").stdout.splitlines() if len(line) > 80] == []


@pytest.mark.slow
def test_the_core_tasks_of_the_first_page_run_in_their_order(screen):
    for line in examples(""):
        shorter = re.sub(r"(-T|--steps) \d+", r"\1 4", line)
        outcome = screen(*shlex.split(shorter, comments=True)[1:])
        assert outcome.status == 0, outcome.stderr


def test_training_shows_few_options_first_and_all_when_asked(run):
    first, every = (
        re.findall(r"^  (?:-\w, )?(--[\w-]+)", run("train", wanted).stdout, re.MULTILINE)
        for wanted in ("-h", "--help-all")
    )
    assert len(first) < len(every) / 2
    assert set(first) | {option_flag(f.name) for f in fields(TrainConfig)} < set(every)
    assert len(every) == len(set(every))


@pytest.mark.integration
@pytest.mark.parametrize(
    "line", ["design -n 16", "analyze ring.json", "active-nodes -n 8 -T 9", "list topologies", "list algorithms"]
)
def test_the_page_in_docs_has_the_keys_of_json(run, tmp_path, line):
    design("ring", 4).save(tmp_path / "ring.json")
    words = line.split()
    found = json.loads(run(*words, "--json").stdout)
    keys = set(found[0] if isinstance(found, list) else found)
    page = (ROOT / "docs" / "cli.md").read_text(encoding="utf-8")
    item = re.search(rf"^- `{words[0]}`.*$", page, re.MULTILINE)
    assert keys <= set(re.findall(r"`(\w+)`", item[0]))


@cache
def schedules():
    """The text of the files that examples name."""
    names = {"schedule": "one-peer-exponential", "ring": "ring", "torus": "torus", "random": "random-matching"}
    texts = {name: design(topology, 12).dumps() for name, topology in names.items()}
    return texts | {"mine": texts["schedule"], "one-peer": texts["schedule"]}


@pytest.mark.integration
@pytest.mark.parametrize("line", [line for name in COMMANDS if name not in ELSEWHERE for line in examples(name)])
def test_examples_run(run, tmp_path, monkeypatch, line):
    leave_unpainted(monkeypatch)
    for name, text in schedules().items():
        (tmp_path / f"{name}.json").write_text(text)
    (tmp_path / "links.csv").write_text("source,target\na,b\nb,c\nc,a\na,c\n")
    (tmp_path / "cluster.csv").write_text("source,target\na,b\nb,c\nc,d\nd,a\na,c\n")
    flow = ""
    for stage in line.split(" | "):
        program, *arguments = shlex.split(stage)
        if program != "topokit":
            assert program == "jq"
            continue
        files = [str(p.name) for p in sorted(tmp_path.glob("*.json")) if p.name != "random.json"]
        if "--learn" in arguments:
            arguments += ["--nodes", "6", "--time-limit", "0.05"]  # how far searches get, other tests say
        if "--search" in arguments:
            arguments += ["-T", "3"]
        arguments = [word for argument in arguments for word in (files if argument == "*.json" else [argument])]
        outcome = run(*arguments, stdin=flow)
        expected = 3 if {"--require", "--min-gap"} & set(arguments) else 0  # twelve nodes do not average exactly
        assert outcome.status == expected, outcome.stderr
        flow = outcome.stdout


def test_cli_reference_matches_the_help_texts(monkeypatch):
    monkeypatch.setenv("COLUMNS", "100")
    monkeypatch.setenv("TERM", "dumb")
    page = runpy.run_path(str(ROOT / "docs" / "generate_cli.py"))["page"]()
    assert page == (ROOT / "docs" / "cli.md").read_text(encoding="utf-8"), "run python docs/generate_cli.py"


def test_the_help_of_compare_says_how_to_get_exactness_for_several_node_counts(run):
    text = " ".join(run("compare", "--help").stdout.split())
    assert "only the gap or the goal's measure is computed, unless you pass --columns" in text
    assert "-n 10,20,64 --columns nodes,exact" in text


def test_the_help_of_compare_says_which_command_writes_the_page(run):
    assert "`topokit analyze A B --html FILE`" in " ".join(run("compare", "--help").stdout.split())


@pytest.mark.parametrize(
    ("line", "help_flag"),
    [
        ("design --nodes x", "--help"),
        ("design --nodes", "--help"),
        ("design --workers x", "--help-all"),
        ("design --workers", "--help-all"),
        ("design -T", "--help-all"),
        ("design --worker 2", "--help-all"),
        ("design --min-edges 3 -n 8", "--help-all"),
        ("train --eval-every x ring -n 4", "--help-all"),
        ("measure --backend x", "--help"),
    ],
)
def test_a_usage_error_points_to_the_help_that_has_the_option(run, line, help_flag):
    name, flag, *others = line.split()
    assert run(name, flag, *others).stderr.endswith(f"see: topokit {name} {help_flag}\n")
    assert flag in run(name, help_flag).stdout
