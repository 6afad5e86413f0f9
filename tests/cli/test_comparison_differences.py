"""A comparison shows the weights in which its rows differ, takes its own headings, and says what it leaves out."""

import csv
import io
import json
import re
import warnings

import networkx as nx
import pytest
from matplotlib.text import Text

import topokit
from topokit.analysis.table import ROUNDS_COLUMN, columns_named, split_column_names
from topokit.errors import InputError, InputWarning
from topokit.network import Network
from topokit.page import PageEntry, render_page
from topokit.page.design_command import design_command
from topokit.pictures import PLOTS, plot_comparison, plot_spectra, plot_steady_distance, plot_sweep
from topokit.text.tables import add_weightings_to_labels

MIXED = ["ring", "star", "base-2"]  # uniform weights, Metropolis-Hastings weights, and those of the construction
NETWORK = "--model-size 1MB --bandwidth 1Gbit/s"
USERS_WEIGHTING = "_my_rules:<lazy>&$"


def texts_of(figure):
    """Return the texts of a figure, without the line breaks."""
    return [text.get_text().replace("-\n", "-").replace("\n", " ") for text in figure.findobj(Text)]


@pytest.fixture
def figures(monkeypatch):
    """Collect the figures that commands and pages would paint."""
    saved = []
    monkeypatch.setattr("matplotlib.figure.Figure.savefig", lambda figure, *_, **__: saved.append(figure))
    return saved


def with_users_weighting():
    return topokit.design("ring", 6, weights="laplacian").recording(weights=USERS_WEIGHTING)


@pytest.mark.parametrize(
    ("label", "shown"),
    [
        ("a", "a (metropolis)"),
        ("G(n,p)", "G(n,p) (metropolis)"),
        ("a (b.csv)", "a (b.csv, metropolis)"),
        ("a (b.csv)'", "a (b.csv, metropolis)'"),
        ("a (metropolis)", "a (metropolis)"),
        ("a (degree 3, metropolis-hastings)", "a (degree 3, metropolis-hastings)"),
    ],
)
def test_a_label_names_its_weighting_once(label, shown):
    assert add_weightings_to_labels([label, "b", "c"], ["metropolis-hastings", "fdla", None]) == [
        shown,
        "b (fdla)",
        "c",
    ]


def test_a_users_weighting_is_not_confused_with_a_short_name():
    assert add_weightings_to_labels("ab", ["metropolis", "metropolis-hastings"]) == [
        "a (metropolis)",
        "b (metropolis-hastings)",
    ]


@pytest.mark.integration
def test_a_label_that_is_cut_keeps_its_weighting():
    long = topokit.design("ring", 4).recording(topology="very-" * 20 + "long")
    assert any(text.endswith("... (uniform)") for text in texts_of(plot_spectra([long, "star"], 4)))


@pytest.mark.parametrize("on_terminal", [False, True])
@pytest.mark.parametrize(
    "options",
    [
        "-n 4",
        "-n 4 --all",
        "-n 4 --columns gap",
        "-n 4 --latex",
        "-n 4 --latex --label a --label b",
        "-n 4,5",
        "-n 4,5 --latex",
        "-n 4 --link-failures 0.1",
        "-n 4,5 --link-failures 0.1",
    ],
)
def test_every_table_shows_different_weights(run, screen, on_terminal, options):
    outcome = (screen if on_terminal else run)("compare", "ring", "star", *options.split())
    assert re.search(r"(ring|a )[^\n]*uniform", outcome.stdout), outcome.stderr
    assert "metropolis" in outcome.stdout


@pytest.mark.parametrize("columns", [None, ["gap"]])
def test_python_and_notebooks_show_different_weights(columns):
    table = topokit.compare(MIXED, 4, columns=columns)
    for text in (str(table), table._repr_html_(), table.to_latex()):
        assert (text.count("uniform"), text.count("metropolis")) == (1, 1)


def test_equal_weights_are_not_shown(screen):
    assert "uniform" not in screen("compare", "ring", "hypercube", "base-2", "-n", 4).stdout


def test_programs_find_the_rows_under_their_plain_names(run):
    line, names = ["compare", *MIXED, "-n", 4], ["ring-4", "star-4", "base-2-4"]
    assert [row["name"] for row in json.loads(run(*line, "--json").stdout)] == names
    assert [row["name"] for row in csv.DictReader(io.StringIO(run(*line, "--csv").stdout))] == names
    table, _legend = run(*line).stdout.split("\n\n")
    assert [row.split("  ")[0] for row in table.splitlines()[1:]] == names


def test_latex_tells_parameters_and_weights_apart():
    names = ["random-regular:degree=3", "random-regular:degree=4"]
    latex = topokit.compare(names, 6, weights=["metropolis", "laplacian"]).to_latex()
    assert re.findall(r"random-regular \((.*?)\) &", latex) == [
        f"degree {degree}, {rule}" for degree in (3, 4) for rule in ("metropolis", "laplacian")
    ]


@pytest.mark.integration
@pytest.mark.parametrize("width", [3.3, 7.2])
@pytest.mark.parametrize("plot", [*PLOTS.values(), plot_comparison])
def test_every_plot_shows_different_weights_even_after_long_names(plot, width):
    texts = texts_of(plot(["random-regular", "star", "ring"], 16, width=width))
    assert "random-regular-16 (uniform)" in texts
    assert "star-16 (metropolis)" in texts


@pytest.mark.integration
@pytest.mark.parametrize(("plot", "nodes"), [(plot_sweep, [4, 5]), (plot_steady_distance, 4), (plot_spectra, 4)])
def test_plots_of_a_comparison_show_its_weights_but_keep_the_users_labels(plot, nodes):
    texts = texts_of(plot(topokit.compare(MIXED, nodes, columns=["distance"])))
    assert {"ring (uniform)", "star (metropolis)", "base-2"} <= {text.replace("-4", "") for text in texts}
    own = topokit.compare({"theirs": "ring", "ours": "star"}, nodes, columns=["distance"])
    assert {"theirs", "ours"} <= set(texts_of(plot(own)))


@pytest.mark.integration
@pytest.mark.parametrize(
    "line",
    [
        "compare -n 4 --plot a.png",
        "compare -n 4,5 --plot a.png",
        "compare -n 4 --for training --plot a.png",
        "compare -n 4 --link-failures 0,0.1 --plot a.png",
        "analyze -n 4 --plot a.png",
        *(f"plot -n 4 --what {what} -o a.png" for what in PLOTS),
    ],
)
def test_the_figures_of_commands_show_different_weights(run, figures, line):
    assert run(*line.split(), "ring", "star").status == 0
    texts = {text.replace("-4", "") for text in texts_of(figures[0])}
    assert {"ring (uniform)", "star (metropolis)"} <= texts
    if not line.startswith("analyze"):
        assert run(*line.split(), "ring", "star", "--label", "theirs", "--label", "ours").status == 0
        assert {"theirs", "ours"} <= set(texts_of(figures[1]))


@pytest.mark.integration
def test_the_page_has_the_weights_and_the_gap_among_its_key_metrics_and_all_spectra_in_one_figure(figures):
    schedules = [topokit.design(name, 4) for name in ("ring", "star", "ceca-2p")]
    page = render_page([PageEntry(schedule, topokit.analyze(schedule)) for schedule in schedules])
    key_metrics = page.partition("<caption>Key metrics")[2].partition("</table>")[0]
    assert "weights</th><td>uniform</td><td>metropolis-hastings</td><td>–</td>" in key_metrics
    assert "spectral gap per round</th><td>0.6667</td><td>0.25</td>" in key_metrics
    consensus, spectra = map(texts_of, figures[:2])
    labels = {"ring-4 (uniform)", "star-4 (metropolis)", "ceca-2p-4"}
    assert labels <= set(consensus)
    assert labels | {"0.6667", "0.25", "no spectrum: it keeps two copies"} <= set(spectra)


@pytest.mark.integration
def test_the_name_of_a_users_weighting_is_escaped(figures):
    schedules = [with_users_weighting(), topokit.design("star", 6)]
    table = topokit.compare(schedules)
    assert r"ring (\_my\_rules:$<$lazy$>$\&\$) &" in table.to_latex()
    page = render_page([PageEntry(schedule, topokit.analyze(schedule)) for schedule in schedules])
    for html in (page, table._repr_html_()):
        assert "<td>_my_rules:&lt;lazy&gt;&amp;$</td>" in html
        assert "<lazy>" not in html
    assert r"ring-6 (_my_rules:<lazy>&\$)" in texts_of(topokit.plot_consensus(table, width=5))


def test_the_page_gives_no_command_for_a_users_weighting():
    assert design_command(with_users_weighting()) is None


def test_negative_weights_of_a_users_weighting_get_a_note(screen):
    topokit.design("star", 6, weights="laplacian").recording(weights="lazy").save("a.json")
    assert "Some weights of star-6 are negative" in screen("compare", "a.json").stderr


def columns_of_text(text):
    """Return each heading of the tables in a text, with the cells below it."""
    columns = []
    for table in re.findall(r"^schedule  .*(?:\n.+)+", text, re.MULTILINE):
        columns += zip(*(re.split(" {2,}", line) for line in table.splitlines() if "  " in line), strict=True)
    return [(heading, cells) for heading, *cells in columns]


def columns_of_latex(text):
    rows = [line.removesuffix(r" \\").split(" & ") for line in text.splitlines() if " & " in line]
    return [(heading, cells) for heading, *cells in zip(*rows, strict=True)]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("form", "read"),
    [("", columns_of_text), ("--all", columns_of_text), ("--latex", columns_of_latex)],
    ids=["short", "all", "latex"],
)
@pytest.mark.parametrize(
    "options",
    [
        "ring hypercube -n 8",
        "ring random-matching -n 6 --for agreement",
        f"ring -n 6 --memory 0.98 --rounds-per-step 2 {NETWORK}",
        f"ring -n 6 {NETWORK}",
        "ring failing.json -n 6",
    ],
)
def test_each_printed_heading_selects_the_column_below_it(run, monkeypatch, options, form, read):
    topokit.with_failures(topokit.design("ring", 6), link_failures=0.1).save("failing.json")
    monkeypatch.setenv("TTY_COMPATIBLE", "1")
    monkeypatch.setenv("COLUMNS", "500")
    line = ["compare", *options.split(), *form.split()]
    printed = read(run(*line).stdout)
    assert len(printed) >= 5
    for heading, cells in printed:
        if heading in ("schedule", "topology"):  # every table has this column
            continue
        outcome = run(*line, "--columns", heading)
        assert outcome.status == 0, outcome.stderr
        selected = [cells for _, cells in read(outcome.stdout)]
        assert selected[1] == cells, heading


def test_every_heading_of_every_column_selects_it_also_within_a_list():
    with pytest.raises(InputError) as refusal:
        columns_named(["?"])
    keys = str(refusal.value).partition("the columns are ")[2].split(", ")
    assert len(keys) > 25
    for column in columns_named([*keys, "conditions", "messages_per_step", "bytes_per_step", "seconds_per_step"]):
        for name in filter(None, (column.key, column.heading, column.latex, column.title)):
            expected = ROUNDS_COLUMN if name == "rounds" else column  # it also shows random rounds
            assert columns_named(split_column_names(f"gap,{name},exact"))[1:-1] == (expected,)
            assert expected.key == column.key


@pytest.mark.parametrize(
    ("text", "keys"),
    [
        ("peers,rounds,messages", ["max_degree", "worst_case_rounds", "messages_to_shrink"]),
        ("rounds,simulated", ["worst_case_rounds", "simulated_rounds"]),
        ("gap/round, at least, period", ["gap_per_round", "period"]),
        ("worst,steady,margin,rounds_m", ["worst_case_rounds", "steady_distance", "rounds_margin", "rounds_margin"]),
    ],
)
def test_headings_and_abbreviations_can_be_mixed(text, keys):
    assert [column.key for column in columns_named(split_column_names(text))] == keys


def test_with_failures_the_rounds_are_the_expected_ones():
    (row,) = topokit.compare("ring", 4, link_failures=0.1, columns=["rounds", "expected rounds"]).rows
    assert row["rounds_to_agree"] == row["expected_rounds"] > 0


def test_failure_column_is_not_reported_as_different_conditions():
    assert topokit.compare("ring", 4, columns=["gap", "failures"]).answer.startswith("ring-4 needs")


def test_repeated_columns_and_weights_add_up(run):
    options = "--weights uniform,laplacian --weights max-degree --columns gap,peers --columns rounds --json"
    rows = json.loads(run("compare", "ring", "-n", 5, *options.split()).stdout)
    assert [row["weights"] for row in rows] == ["uniform", "laplacian", "max-degree"]
    assert list(rows[0]) == ["name", "gap_per_round", "max_degree", "worst_case_rounds", "weights"]


def test_a_row_that_is_left_out_warns_once_at_the_users_line(run):
    with pytest.warns(InputWarning, match="torus: 1 of 2 schedules left out") as caught:
        table = topokit.compare(["torus", "ring"], [5, 6])
    assert [(str(each.message), each.filename) for each in caught] == [(table.left_out[0], __file__)]
    done = run("compare", "torus", "ring", "-n", "5,6")
    assert (done.stdout + done.stderr).count("left out") == 1
    assert run("--quiet", "compare", "torus", "ring", "-n", "5,6").stderr == ""


def test_an_all_reduce_that_is_left_out_warns():
    graph = nx.cycle_graph(4)
    nx.set_edge_attributes(graph, 0.1, "loss")
    with pytest.warns(InputWarning, match="the all-reduce was left out"):
        topokit.compare(graph, columns=["peers"], network=Network.uniform(4, "1GB/s", "1ms"), message_bytes="1MB")


def test_other_notes_do_not_warn():
    with warnings.catch_warnings(action="error"):
        table = topokit.compare(["ring", "pairwise"], 5, columns=["gap"])
    assert "compared by gradient steps" in table.left_out[0]


@pytest.mark.integration
def test_a_row_that_is_left_out_of_a_figure_warns():
    table = topokit.compare(["ring", "ceca-2p"], 4, goal="training")
    with pytest.warns(InputWarning, match="no steady distance: ceca"):
        plot_steady_distance(table)
