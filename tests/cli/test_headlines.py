"""The sentence that answers a command: in a pipe, it goes to standard error."""

import subprocess

import pytest

COMMANDS = [
    "analyze ring star -n 8",
    "design grid -n 12",
    "design -n 6",
    "design -n 8 --for training --max-degree 1",
    "design -n 9 --for exact-mean",
    "compare ring star -n 8",
    "compare ring star -n 8 --link-failures 0.1",
    "active-nodes ring -n 12 -T 100",
    "train ring -n 4 --steps 2",
]


@pytest.mark.usefixtures("short_searches")
@pytest.mark.parametrize("command", COMMANDS)
def test_a_pipe_gets_the_terminals_first_sentence_on_standard_error(run, screen, command):
    first_line = screen(*command.split()).stdout.splitlines()[0]
    piped = run(*command.split())
    assert piped.status == 0
    assert any(line.startswith(first_line) for line in piped.stderr.splitlines())
    assert run("--quiet", *command.split()).stderr == ""
    assert first_line not in run(*command.split(), "--json").stderr


def test_a_csv_has_no_headline(run):
    assert run("compare", "ring", "star", "-n", 8, "--csv").stderr == ""


@pytest.mark.integration
def test_a_log_of_both_streams_has_the_headline_once(start):
    log, _ = start("active-nodes", "ring", "-n", "12", "-T", "100", stderr=subprocess.STDOUT).communicate(timeout=120)
    assert log.count("Recommended: ") == 1


@pytest.mark.integration
def test_a_log_of_both_streams_names_the_fastest_schedule_with_failures_once(start):
    command = ["compare", "ring", "star", "-n", "8", "--link-failures", "0.1", "--for", "agreement"]
    log, _ = start(*command, stderr=subprocess.STDOUT).communicate(timeout=120)
    assert log.count("the fewest rounds") == 1


def test_copies_of_one_all_reduce_do_not_share_the_lead(run):
    sweep = run(
        "train", "ring", "star", "-n", 4, "--algorithm", "allreduce,local-sgd", "--local-steps", 4, "--steps", 8
    )
    assert "star" not in sweep.stderr.splitlines()[-1]
    assert "rows for different topologies repeat the same run" in sweep.stderr
    assert len(sweep.stdout.splitlines()) == 1 + 4


def test_the_complete_graph_is_called_last_only_if_it_is(screen):
    on_network = "design -n 6 --sites 2 --uplink 1Gbit/s --bandwidth 25Gbit/s --model-size 100MB --all"
    assert "comes last" not in screen(*on_network.split()).stdout
    assert "comes last" in screen("design", "-n", 6, "--all").stdout
