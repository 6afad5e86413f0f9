"""The log of a long run: a joiner downloads only its last lines, and the logs of several sites complete each other."""

import shutil
from functools import partial

import pytest
import torch

from topokit.errors import InputError
from topokit_cli.main import main
from topokit_trainer.elastic.protocol import joining
from topokit_trainer.elastic.quorum.log import RECENT_LINES, Entry, LogFile, LogFollower, read_log
from topokit_trainer.elastic.quorum.reports import SiteReport
from topokit_trainer.elastic.quorum.roles import Quorum
from topokit_trainer.elastic.routing import rerouting
from topokit_trainer.elastic.transfers import encoding

from support.elastic.threads import EVERY, Killed, are_equal, assert_replays, run_sites

pytestmark = pytest.mark.integration


@pytest.fixture
def three_recent_lines(monkeypatch):
    monkeypatch.setattr(joining, "RECENT_LINES", 3)


def numbers(entries):
    return [entry.number for entry in entries]


def test_the_state_for_a_joiner_does_not_grow_with_the_run(three_recent_lines, monkeypatch):
    sizes = []
    snapshot = joining._snapshot

    def measured(*arguments, **options):
        value = snapshot(*arguments, **options)
        sizes.append(encoding.encode(value).size)
        return value

    def hook(joins_at, site):
        site.mixer._group.queue.use(100)  # batches, whose numbers a site keeps until a peer has their result
        if site.at("a", joins_at):
            site.run.start("b")

    monkeypatch.setattr(joining, "_snapshot", measured)
    for step in (10, 100):
        run_sites("a", hook=partial(hook, step), every=1, steps=step + 2)
    early, late = sizes
    assert late < 1.1 * early


def test_a_joiner_gets_the_lines_that_rerouting_reads():
    assert rerouting.RETRY_AFTER[1] + rerouting.REPORT_LAG < RECENT_LINES


def test_a_run_replays_from_the_logs_of_sites_that_replaced_each_other(three_recent_lines, tmp_path, capsys):
    def hook(site):
        if site.at("a", 5 * EVERY):
            site.run.start("b")
        if site.at("a", 8 * EVERY) and not site.run.replayed:
            raise Killed

    options = {"outer": "diloco", "hook": hook, "steps": 10 * EVERY}
    log = tmp_path / "log"
    sites = run_sites("a", log=log, **options)
    assert are_equal(sites.values(), 8 * EVERY)
    assert numbers(read_log(log / "a.jsonl")) == list(range(9))
    assert numbers(read_log(log / "b.jsonl")) == list(range(4, 12))
    assert numbers(read_log(log)) == numbers(LogFollower(log).read()[0]) == list(range(12))
    assert_replays(log, {"b": sites["b"]}, **options)

    assert main(["sites", str(log / "b.jsonl")]) == 0
    assert main(["replay", str(log / "b.jsonl"), __file__]) == 1
    assert "the log begins at round 4" in capsys.readouterr().err


def test_the_checkpoint_of_a_late_joiner_belongs_to_the_same_run(three_recent_lines, tmp_path):
    def hook(site):
        if site.at("a", 5 * EVERY):
            site.run.start("b")
        if site.step == 7 * EVERY + 1:
            torch.save(site.mixer.state_dict(), tmp_path / f"{site.name}.pt")

    def load(site):
        site.mixer.load_state_dict(torch.load(tmp_path / f"{site.name}.pt"))

    options = {"outer": "diloco", "steps": 9 * EVERY}
    undisturbed = run_sites("a", hook=hook, log=tmp_path / "first", **options)
    shutil.copytree(tmp_path / "first", tmp_path / "second")
    resumed = run_sites("ab", before=load, log=tmp_path / "second", **options)
    assert are_equal([*undisturbed.values(), *resumed.values()], 9 * EVERY)
    assert numbers(read_log(tmp_path / "second" / "b.jsonl")) == list(range(4, 11))


def lines_of_run(name, count):
    lines = []
    head = name
    run = ""
    for number in range(count):
        reports = [SiteReport(site="a", replica="a", quorums=number, head=head, run=run)]
        lines.append(Entry(time=0, round=number, step=number, events=[], reports=reports).model_dump_json() + "\n")
        head = Quorum(reports).digest
        run = run or head
    return lines


@pytest.mark.parametrize("first", [0, 3, 5])
def test_a_returning_site_continues_its_log(tmp_path, first):
    lines = lines_of_run("run", 9)
    path = tmp_path / "a.jsonl"
    path.write_text("".join(lines[:5]) + lines[5][:20])
    LogFile(path).write(lines[first:], anew=True)
    assert path.read_text() == "".join(lines)


@pytest.mark.parametrize(("run", "first"), [("run", 6), ("another run", 3)])
def test_a_log_that_cannot_be_continued_is_kept(tmp_path, run, first):
    old = "".join(lines_of_run(run, 5))
    (tmp_path / "a.jsonl").write_text(old)
    LogFile(tmp_path / "a.jsonl").write(lines_of_run("run", 9)[first:], anew=True)
    assert numbers(read_log(tmp_path)) == list(range(first, 9))
    assert (tmp_path / "earlier" / "a-0-5.jsonl").read_text() == old


@pytest.mark.parametrize("other", ["".join(lines_of_run("another run", 7)), '{"loss": 1}\n' * 7], ids=["log", "data"])
def test_only_logs_of_the_same_run_supply_the_earlier_quorums(tmp_path, other):
    lines = lines_of_run("run", 9)
    (tmp_path / "a.jsonl").write_text("".join(lines[:5]))
    (tmp_path / "b.jsonl").write_text("".join(lines[3:]))
    (tmp_path / "other.jsonl").write_text(other)
    assert read_log(tmp_path) == [Entry.model_validate_json(line) for line in lines]


@pytest.mark.parametrize("name", ["oslo.jsonl", "oslo.waiting"])
def test_a_site_refuses_to_replace_a_file_of_the_user(tmp_path, name):
    (tmp_path / name).write_text('{"time": 3, "loss": 0.5}\n')
    with pytest.raises(InputError, match=f"would replace .*{name}, which topokit has not written"):
        LogFile(tmp_path / "oslo.jsonl")


def test_a_site_that_was_killed_while_it_waited_starts_again(tmp_path):
    LogFile(tmp_path / "oslo.jsonl").note("oslo waits")
    LogFile(tmp_path / "oslo.jsonl").clear_notes()
    assert not list(tmp_path.iterdir())
