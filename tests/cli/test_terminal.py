"""On a terminal, the answer comes first, everything fits the width, and slow commands show progress."""

import io
import os
import shlex
import subprocess
import sys
from math import cos, pi

import pytest

import topokit
from topokit_cli.printing.terminal import format_terminal_table, wrap_text

RING_GAP = f"{2 / 3 * (1 - cos(2 * pi / 12)):.4g}"
NETWORK = "--model-size 1MB --bandwidth 1Gbit/s"
ANSWERS = {
    "design -n 12": "Best for 12 nodes: base-3. It averages exactly in 3 rounds.",
    f"design -n 2 {NETWORK}": "Best for 2 nodes: ",
    "design ring -n 12": f"ring-12 has a spectral gap of {RING_GAP}.",
    "design ring -n 8 --weights metropolis-boyd": "ring-8 has a spectral gap of 0: its nodes may never agree.",
    "design path -n 4 --weights fdla": f"path-4 has a spectral gap of {1 - cos(pi / 4):.4g}.",
    "design learned:degree=3 -n 10": f"learned-10 has a spectral gap of {4 / 7:.4g}, the best of any 3-regular graph",
    "design learned:degree=3 -n 10 --weights uniform": "learned-10 has a spectral gap of 0.5.",
    "analyze ring -n 12": "ring-12 needs 74 rounds to reduce the consensus error 1000-fold.",
    "analyze one-peer-exponential -n 16": "one-peer-exponential-16 averages exactly in 4 rounds (proved).",
    "analyze random-matching -n 12": f"random-matching-12 has a spectral gap of {1 - (5 / 11) ** 0.5:.4g} per round.",
    "compare ring torus hypercube -n 16": (
        "torus-16 and hypercube-16 need the fewest rounds to reduce the consensus error\n1000-fold: 14."
    ),
    "compare ring hypercube -n 8,16": (
        "With 16 nodes, hypercube needs the fewest rounds to reduce the consensus error\n1000-fold: 14."
    ),
    f"compare ring -n 4 {NETWORK}": "all-reduce (ring) has the lowest time to a 1000-fold smaller error: 0.012 s.",
    "train ring -n 4 --steps 2": "ring has a test accuracy of 0.",
}


def too_wide(outcome):
    return [line for line in (outcome.stdout + outcome.stderr).splitlines() if len(line) > 80]


@pytest.mark.integration
@pytest.mark.parametrize("line", ANSWERS)
def test_the_answer_comes_first_and_few_lines_follow(screen, line):
    short, full = screen(*line.split()), screen(*line.split(), "--all")
    for outcome in (short, full):
        assert outcome.stdout.startswith(ANSWERS[line]), outcome.stderr
        assert too_wide(outcome) == []
    assert len(short.stdout.splitlines()) <= 15


@pytest.mark.parametrize("line", ["list", "list weights", "list algorithms", "list --all", "design rong -n 8"])
def test_lists_and_errors_fit(screen, line):
    assert too_wide(screen(*line.split())) == []


@pytest.mark.parametrize("line", ["design -n 12", "analyze ring -n 12", "compare ring torus -n 12"])
def test_every_command_shows_the_same_gap(screen, line):
    assert RING_GAP in screen(*line.split()).stdout.split()


@pytest.mark.usefixtures("short_searches")
@pytest.mark.parametrize(
    "line",
    [
        "analyze ring star -n 12",
        "compare ring base-3 -n 12 --for training",
        "compare ring star -n 8 --link-failures 0,0.1 --for agreement",
        "design -n 6",
        "design -n 9 --for exact-mean",
        "design -n 8 --for training --max-degree 1",
        "active-nodes ring -n 12 -T 100",
        "list topologies",
    ],
)
def test_a_pipe_gets_the_words_of_a_terminal_with_all(run, screen, line):
    on_terminal = set(screen(*line.split(), "--all").stdout.split()) - {"\\"}
    assert set(run(*line.split(), "--all").stdout.split()) == on_terminal
    assert set(run(*line.split()).stdout.split()) - {"--all"} <= on_terminal


def test_only_all_adds_the_mixing_matrix(run):
    assert "Mixing matrix" not in run("analyze", "ring", "-n", 6).stdout
    assert "Mixing matrix" in run("analyze", "ring", "-n", 6, "--all").stdout


@pytest.mark.parametrize("line", ["analyze ring -n 6 --json", "compare ring -n 6 --csv", "design ring -n 6 -o -"])
def test_data_is_the_same_on_a_terminal(run, screen, line):
    assert screen(*line.split()).stdout == run(*line.split()).stdout != ""


def test_a_label_is_not_markup(screen):
    label = "[/b]:smile:[red]"
    assert screen("compare", "ring", "-n", 6, "--label", label).stdout.count(label) == 2


@pytest.mark.parametrize("columns", [40, 80, 200])
def test_a_table_loses_nothing_at_any_width(monkeypatch, columns):
    monkeypatch.setenv("COLUMNS", str(columns))
    monkeypatch.setenv("TERM", "dumb")
    numbers = range(10**6, 10**6 + 20)
    table = format_terminal_table(["name", *["a long heading"] * 21], [["row", *numbers, "x" * 150]], io.StringIO())
    assert columns / 2 < max(map(len, table.splitlines())) <= columns
    assert set(map(str, numbers)) <= set(table.split())
    assert table.count("x") == 150
    assert table.count("row") == table.count("name")


def test_a_wrapped_command_has_the_same_words():
    words = ["topokit", "design", "--graph", "it's my graph.csv", "--script", 'a.py --x "1 2"', "-o", "b c.json"]
    text = wrap_text(f"  {shlex.join(words)}", 30)
    assert "\n" in text
    assert shlex.split(text.replace("\\\n", "")) == words


@pytest.mark.integration
def test_piped_commands_do_not_import_rich(start):
    code = "import sys; from topokit_cli.main import main; main(['list', 'models']); sys.exit('rich' in sys.modules)"
    assert start(code=code).wait() == 0


# The command computes, without a word, until the test has seen its progress.
SILENT = """
import sys
from topokit_cli import main
from topokit_cli.commands import list_names
from topokit_cli.printing import spinner
spinner.SHOW_AFTER_SECONDS = 0
list_names._list_entries = lambda what: [{"name": input(), "summary": "done"}]
main.main(["list", "models"])
"""


@pytest.mark.integration
@pytest.mark.skipif(sys.platform == "win32", reason="needs a pseudo-terminal")
def test_a_silent_command_shows_progress_and_then_erases_it(start):
    reader, writer = os.openpty()
    process = start(code=SILENT, stdin=subprocess.PIPE, stdout=writer, stderr=writer)
    os.close(writer)
    shown = b""
    while shown.count(b" s] topokit list models") < 2:
        shown += os.read(reader, 4096)
    process.communicate("result\n")
    while b"done" not in shown:
        shown += os.read(reader, 4096)
    os.close(reader)
    *_, progress, blank, result = shown.rstrip().replace(b"\r\r", b"\r").split(b"\r")
    assert (blank, result) == (b" " * len(progress), b"result  done")


def test_a_ranking_says_which_topology_it_measures(screen, monkeypatch):
    said = []
    monkeypatch.setattr("topokit_cli.printing.output.Output.status", lambda self, text: said.append(text))
    screen("design", "-n", 12, "--max-degree", 1)
    assert any("torus" in text for text in said)


def test_sampled_peers_are_not_stated_as_a_limit(screen):
    assert "per node in each of the first 20 rounds" in screen("design", "matcha:budget=0.2", "-n", 6).stdout


@pytest.mark.integration
def test_consensus_among_a_few_active_nodes_does_not_win_a_comparison(screen):
    outcome = screen(*f"compare ring teleportation:active=2 -n 16 {NETWORK} --latency 50ms".split())
    assert outcome.stdout.startswith("all-reduce")


@pytest.mark.parametrize("options", ["", NETWORK])
def test_a_comparison_says_once_how_a_file_was_read(run, tmp_path, options):
    (tmp_path / "w.csv").write_text("1 0\n0 1\n\n.5 .5\n.5 .5\n")
    assert run("compare", "w.csv", *options.split()).stderr.count("read as a period of 2 rounds") == 1


def test_a_choice_that_does_not_have_the_lowest_bound_is_explained(screen):
    line = "active-nodes -n 128 -T 100000 --smoothness 1 --sigma 1 --zeta 1 --initial-gap 1"
    assert "All 128 nodes are preferred" in screen(*line.split(), "exponential").stderr
    assert "preferred" not in screen(*line.split(), "complete").stderr


@pytest.mark.parametrize("command", ["design", "compare"])
def test_negative_weights_are_noted(run, screen, command):
    words = [command, "star", "-n", 6, "--weights"]
    assert "--weights fmmc" in screen(*words, "fdla").stderr
    assert "negative" not in screen(*words, "fmmc").stderr + run(*words, "fdla").stderr


@pytest.mark.parametrize("command", ["design", "analyze"])
def test_the_matrix_is_announced_and_shown(screen, command):
    short = screen(command, "ring", "-n", 4)
    assert "mixing matrix with --all" in short.stdout + short.stderr
    assert screen(command, "ring", "-n", 4, "--all").stdout.split()[-5:] == ["3", "0.3333", "0", "0.3333", "0.3333"]


def test_a_printed_round_shows_its_weights():
    assert str(topokit.design("complete", 2).round(0)) == "[[0.5 0.5]\n [0.5 0.5]]"
    assert "0.333" in str(topokit.design("ring", 1001).round(0))


def test_the_hint_for_exact_leads_to_an_exact_schedule(run, screen):
    assert "--learn --period auto" in run("design", "-n", 4, "--exact").stderr
    assert "averages exactly" in screen("design", "-n", 4, "--learn", "--period", "auto").stdout


@pytest.mark.integration
def test_the_bound_of_a_search_is_a_gap(screen, rough_bounds):
    text = " ".join(screen("design", "learned:degree=3", "-n", 14, "-o", "a.json").stdout.split())
    bound = topokit.Schedule.load("a.json").provenance["search"]["bound"]
    printed = float(text.split("has a gap above ")[1].split()[0])
    assert -1e-10 < printed - (1 - bound) < 1e-6  # it is rounded up
    assert "(by " not in text


def test_an_exact_period_has_no_gap_per_round(screen):
    assert " 1 (as for every" in screen("analyze", "base-2", "-n", 6).stdout


def test_a_plot_names_a_file_and_its_weights(run, monkeypatch):
    figures = []
    monkeypatch.setattr("topokit_cli.commands.plot.write_figure", lambda figure, _: figures.append(figure))
    topokit.design("star", 4, weights="laplacian").save("a.json")
    run("plot", "a.json", "ring", "-n", 4, "--spectra", "-o", "a.png")
    labels = [label.get_text() for label in figures[0].axes[0].get_yticklabels()]
    assert labels == ["a.json (laplacian)", "ring-4 (uniform)"]


def test_an_unknown_terminal_gets_the_tables_of_a_dumb_one(run, monkeypatch):
    monkeypatch.setenv("TTY_COMPATIBLE", "1")
    monkeypatch.setenv("COLUMNS", "160")
    words = ("compare", "ring", "star", "-n", 4, "--all")
    dumb = run(*words).stdout
    monkeypatch.setenv("TERM", "unknown")
    assert run(*words).stdout == dumb


@pytest.mark.parametrize("columns", [50, 60, 80])
def test_wide_keys_break_no_words(monkeypatch, columns):
    monkeypatch.setenv("COLUMNS", str(columns))
    headings = ["schedule", "nodes", "weights", "spectral gap"]
    row = ["random-regular:degree=12", "16", "metropolis-hastings", "0.02693 (0.01984 to 0.03344)"]
    monkeypatch.setenv("TERM", "dumb")
    table = format_terminal_table(headings, [row], io.StringIO(), keys=3)
    assert set(table.split()) == set(" ".join(headings + row).split())


def test_the_plans_have_a_legend(screen):
    assert "`allreduce` is plain DDP." in " ".join(screen("plan", "-n", 2, "--step-time", "1s").stdout.split())


def test_a_word_that_fits_beside_one_column_is_not_broken(monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    name = "one-peer-exponential-gradient-tracking-momentum-mixing=mixed"
    assert name in format_terminal_table(
        ["run", "accuracy", "worst node"], [[name, "0.9444 ± 0.0028", 0.9]], sys.stdout
    )
