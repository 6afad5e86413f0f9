"""From a plain table of links, `design` and `plan` ask for what is missing, and say what they assume."""

import re
from itertools import combinations
from pathlib import Path

import pytest

import topokit
from topokit.network import Network, seconds_per_step
from topokit.planner.exchanges import INT8

HOSTS = [rack + number for rack in "ABC" for number in "1234"]
INPUTS = "--links links.csv --model-size 100MB"


def write_racks(hosts):
    rows = ["from,to,bandwidth,latency"]
    for a, b in combinations(hosts, 2):
        between_racks = 0.5 if a[0] == "B" else 1
        rows.append(f"{a},{b},{10 if a[0] == b[0] else between_racks}Gbit/s,0.5ms")
    Path("links.csv").write_text("\n".join(rows) + "\n")


def test_design_asks_for_all_missing_inputs_at_once(run):
    write_racks(HOSTS)
    outcome = run("design", "--links", "links.csv", "--for", "training")
    assert outcome.status == 2
    assert "--model-size" in outcome.stderr
    assert "--step-time" in outcome.stderr
    assert "--step-time" not in run("design", "--links", "links.csv").stderr


@pytest.mark.integration
@pytest.mark.usefixtures("always_short_searches")
@pytest.mark.parametrize(
    ("command", "data", "other"),
    [
        ("design ring", "averaging only, whatever the data", "plan"),
        ("design --for training --step-time 200ms", "data that differ somewhat", "plan"),
        ("plan --step-time 200ms", "i.i.d. data", "design"),
    ],
)
def test_the_assumptions_are_stated_and_the_advice_on_uplinks_works(run, command, data, other):
    write_racks(["B2", "B1", "A1", "A2"])
    notes = run(*command.split(), *INPUTS.split()).stderr
    assert re.search(f"assumed: {data}.*`topokit {other}", notes)
    *names, header, row = re.search(r"at once; if (\w+) and (\w+) share an uplink.*`(.*)` and `(.*)`", notes).groups()
    with Path("links.csv").open("a") as file:
        file.write(f"\n{header}\n{row}\n")
    network = Network.load("links.csv")
    assert [network.hosts[node].name for node in network.sites[0].nodes] == names
    outcome = run(*command.split(), *INPUTS.split())
    assert outcome.status == 0
    assert "at once" not in outcome.stderr


@pytest.mark.integration
def test_the_launch_line_lists_every_host(run):
    write_racks(HOSTS)
    report = run("plan", *INPUTS.split(), "--step-time", "20s").stdout
    numbers = re.search("replacing K with the host's number: (.*)", report)[1]
    assert numbers == ", ".join(f"{number} = {host}" for number, host in enumerate(HOSTS))


@pytest.mark.integration
def test_a_short_round_does_not_make_up_for_a_long_one_in_an_overlapped_step(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_racks(HOSTS)
    network, schedule = Network.load("links.csv"), topokit.design("base-3", 12)
    plans = topokit.plan(
        12, network=network, message_bytes=1e8, step_seconds=0.2, pass_seconds=0, schedules=[schedule]
    ).considered
    options = {"order": "awc", "message_dtype": "int8"}
    [overlapped] = [plan for plan in plans if plan.options == options and plan.schedule == schedule]
    assert overlapped.step_seconds >= (0.2 + 0.2 + 0.4) / 3  # one round of three sends 25 MB at 0.5 Gbit/s
    simulated = seconds_per_step(schedule, network, INT8 * 1e8, 0.2, overlap=True)
    assert overlapped.step_seconds == pytest.approx(simulated, rel=0.02)
