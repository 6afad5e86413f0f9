"""``topokit sites`` on made-up logs."""

import json
import math
import os
import subprocess
import sys
from itertools import permutations

import pytest

from topokit.network import Network
from topokit_cli.commands import sites as command
from topokit_cli.main import main
from topokit_trainer.elastic.quorum import log as log_module
from topokit_trainer.elastic.quorum.log import Entry, LogFile, LogFollower
from topokit_trainer.elastic.quorum.reports import SiteReport, Transfer
from topokit_trainer.elastic.routing.schedules import QuorumSchedules

pytestmark = pytest.mark.integration

SITES = ("bonn", "lima", "oslo")
SIZE = 10**6


def line(number, slow=(), size=SIZE, sites=SITES, events=(), **own):
    """Return an entry of rounds with 1 s of steps. Transfers take 0.1 s, and 2 s on the `slow` links."""
    reports = []
    for site in sites:
        received = {peer: Transfer(size, 2.0 if (peer, site) in slow else 0.1) for peer in sites if peer != site}
        fields = {"steps": 10, "loss": 2.5, "step_seconds": 1.0, "exchange_seconds": 2.0 if slow else 0.1}
        reports.append(SiteReport(site=site, replica=site, **fields | {"received": received} | own.get(site, {})))
    entry = Entry(time=0, round=number, step=10 * number, events=list(events), reports=reports)
    return entry.model_dump_json(exclude_defaults=True) + "\n"


def last_line(number, sites=SITES):
    finished = {site: {"leaves": "finished", "steps": 0} for site in sites}
    return line(number, events=[(site, "finished") for site in sites], **finished)


def shown(folder, capsys, *options, **run):
    (folder / "oslo.jsonl").write_text("".join(line(number, **run) for number in range(1, 5)))
    assert main(["sites", str(folder), *options]) == 0
    return [" ".join(text.split()) for text in capsys.readouterr().out.splitlines()]


def test_no_site_is_training_while_one_waits_for_the_run_to_resume(tmp_path, capsys):
    def states():
        assert main(["sites", str(tmp_path), "--json"]) == 0
        found = json.loads(capsys.readouterr().out)
        return [row["state"] for row in found["sites"]], found["holdup"]["sentence"]

    shown(tmp_path, capsys)
    LogFile(tmp_path / "oslo.jsonl").note("oslo waits for 3 sites")
    assert states() == (["unknown", "unknown", "waiting"], "oslo waits for 3 sites")
    os.utime(tmp_path / "oslo.waiting", (0, 0))  # oslo was stopped, and the run has continued since
    assert states()[0] == ["training"] * 3


def test_a_slow_site_is_named(tmp_path, capsys):
    lines = shown(tmp_path, capsys, lima={"step_seconds": 4.0, "loss": math.nan}, oslo={"quorum_seconds": 3.0})
    assert lines[-3:] == [
        "lima nan 2.5 16 0.4 1 MB from bonn 80 Mbit/s",
        "oslo 2.5 10 4 12.4 1 MB from bonn 80 Mbit/s",
        "lima holds the others up: its local steps take 4.00 s per round, and theirs take 1.00 s. "
        "With split_batch=True, each site gets a share of the batch that matches its speed.",
    ]


@pytest.mark.parametrize(
    ("run", "sentence"),
    [
        ({}, "No site or link holds the others up; the exchange takes 9% of a round."),
        ({"slow": [("lima", "oslo")]}, "The link between lima and oslo holds the others up: 1 MB from lima to oslo"),
        ({"slow": [("lima", "oslo"), ("lima", "bonn")]}, "The upload of lima holds"),
        ({"slow": [("oslo", "lima"), ("bonn", "lima")]}, "The download of lima holds"),
        ({"slow": [pair for pair in permutations(SITES, 2) if "lima" in pair]}, "The connection of lima holds"),
        ({"slow": list(permutations(SITES, 2))}, "No site or link holds the others up; the exchange takes 67%"),
        ({"slow": [("lima", "oslo")], "size": 100}, "No site or link"),
        ({"slow": [("lima", "oslo")], "bonn": {"step_seconds": 9.0}}, "bonn holds"),
        ({"slow": [("lima", "oslo")]} | {site: {"exchange_seconds": 0.01} for site in SITES}, "No site or link"),
        ({"slow": list(permutations(SITES, 2)), "sites": SITES[1:]}, "The link between lima and oslo holds"),
        ({"sites": ["oslo"]}, "oslo trains alone"),
        ({site: {"step_seconds": 0.0} for site in SITES}, "The log has no timings"),
    ],
)
def test_what_holds_the_run_up(tmp_path, capsys, run, sentence):
    assert shown(tmp_path, capsys, **run)[-1].startswith(sentence)


def test_json_has_the_same_values(tmp_path, capsys):
    (text,) = shown(tmp_path, capsys, "--json", slow=[("lima", "oslo")], oslo={"loss": math.nan})
    found = json.loads(text, parse_constant=pytest.fail)
    assert found["holdup"]["sites"] == ["lima", "oslo"]
    expected = {"loss": "NaN", "steps_per_second": 10, "waited_seconds": 8, "transfer_bytes_per_second": SIZE / 2}
    assert expected.items() <= found["sites"][2].items()


def test_names_and_events_cannot_control_the_terminal(tmp_path, capsys):
    name = "\x1b[2J[red]"
    text = "".join(shown(tmp_path, capsys, events=[(name, name)], oslo={"received": {name: Transfer(SIZE, 9.0)}}))
    assert "\x1b" not in text
    assert "1 MB from [2J[red]" in text


def test_measured_rates_become_a_links_file(tmp_path, capsys):
    path = tmp_path / "links.csv"
    own = {"bonn": {"received": {"oslo": Transfer(SIZE, 0.5)}, "relayed": {"lima": "oslo"}}, "lima": {"received": {}}}
    shown(tmp_path, capsys, "--save-links", str(path), slow=[("lima", "oslo")], **own)
    network = Network.load(path)
    assert tuple(host.name for host in network.hosts) == SITES
    assert {(link.source, link.target): link.bandwidth for link in network.links} == {
        ("bonn", "oslo"): 1e7,
        ("oslo", "bonn"): 2e6,
        ("lima", "oslo"): 5e5,
        ("oslo", "lima"): 5e5,
    }
    assert main(["design", "-t", "tree-packing", "--links", str(path), "--model-size", "10MB"]) == 0


def test_sites_that_are_named_like_nodes_or_headers_get_a_links_file_that_they_can_use(tmp_path, capsys):
    path = tmp_path / "links.csv"
    sites = ("1", "10", "2", "host")
    shown(tmp_path, capsys, "--save-links", str(path), sites=sites, slow=[("1", "10"), ("10", "1")])
    network = Network.load(path)
    assert [host.name for host in network.hosts] == ["_1", "_10", "_2", "_host"]
    schedules = QuorumSchedules("ring", network, SIZE)
    assert set(schedules.all_weights(0, dict.fromkeys(sites, 1))["1"]) == {"2", "host"}
    three = sites[:3]
    assert schedules.network(three, frozenset()).link([0, 0], [1, 2])[0].tolist() == [5e5, 1e7]
    assert schedules.trees(three)[0].parents == (2, 2, -1)


def test_small_transfers_make_no_links_file(tmp_path, capsys):
    (tmp_path / "oslo.jsonl").write_text(line(1, size=100))
    assert main(["sites", str(tmp_path), "--save-links", str(tmp_path / "links.csv")]) == 1
    assert "measure only latency" in capsys.readouterr().err
    assert not (tmp_path / "links.csv").exists()


def append(path, text):
    path.parent.mkdir(exist_ok=True)
    with path.open("a") as file:
        file.write(text)


def watched(folder, monkeypatch, capsys, pieces):
    """Watch a log that grows by one piece in each pause; return the status, the rounds shown, and stderr."""
    pieces = iter(pieces)

    def pause(_):
        piece = next(pieces, None)
        if piece is None:
            raise KeyboardInterrupt
        append(folder / "oslo.jsonl", piece)

    monkeypatch.setattr(command.time, "sleep", pause)
    status = main(["sites", str(folder), "--watch", "--json"])
    printed = capsys.readouterr()
    return status, [json.loads(text)["round"] for text in printed.out.splitlines()], printed.err


def test_watching_waits_for_the_log_and_parses_each_line_once(tmp_path, monkeypatch, capsys):
    parsed = []
    parse = log_module.parse_entries
    monkeypatch.setattr(log_module, "parse_entries", lambda lines, path: parsed.extend(lines) or parse(lines, path))
    pieces = ["", line(1), line(2)[:50], line(2)[50:] + line(3), "", last_line(4)]
    status, rounds, notes = watched(tmp_path / "run", monkeypatch, capsys, pieces)
    assert (status, rounds, len(parsed)) == (0, [1, 3, 4], 4)
    assert notes.count("waiting for a log") == 1


def test_watching_ends_on_ctrl_c_or_when_the_writer_has_finished(tmp_path, monkeypatch, capsys):
    assert watched(tmp_path / "a", monkeypatch, capsys, [line(1), last_line(2, ["lima"])])[:2] == (130, [1, 2])
    assert watched(tmp_path / "b", monkeypatch, capsys, [line(1), last_line(2, ["oslo"])])[:2] == (0, [1, 2])


def test_the_longest_log_is_followed_and_a_replaced_one_is_read_again(tmp_path):
    def read():
        entries, from_start = follower.read()
        return [entry.round for entry in entries], from_start

    follower = LogFollower(tmp_path)
    append(tmp_path / "bonn.jsonl", line(1) + line(2))
    append(tmp_path / "oslo.jsonl", line(1))
    assert read() == ([1, 2], True)
    append(tmp_path / "oslo.jsonl", line(2) + line(3))
    assert read() == ([3], False)
    assert read() == ([], False)
    (tmp_path / "oslo.jsonl").write_text(line(1) + line(2) + line(7) + line(8))
    assert read() == ([1, 2, 7, 8], True)


@pytest.mark.slow
def test_watching_needs_no_torch(tmp_path):
    append(tmp_path / "oslo.jsonl", line(1) + last_line(2))
    script = "import sys; sys.modules['torch'] = None; from topokit_cli.main import main; sys.exit(main(sys.argv[1:]))"
    words = ["sites", str(tmp_path), "--watch", "--save-links", str(tmp_path / "links.csv")]
    done = subprocess.run([sys.executable, "-c", script, *words], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    assert "\x1b" not in done.stdout
