"""`topokit.page`: one HTML file that holds everything, says what the report says, and trusts no name."""

import json
import re
import shlex
from base64 import b64decode
from html.parser import HTMLParser
from itertools import pairwise
from unittest.mock import patch

import networkx as nx
import numpy as np
import pytest
from matplotlib.collections import EllipseCollection

from topokit import __version__, add_edges, analyze, as_schedule, design, design_graph
from topokit.analysis.sentences import answer
from topokit.errors import InputError
from topokit.page import PageEntry, render_page, save_page
from topokit.page.design_command import design_command
from topokit.schedule import Schedule
from topokit.schedule.survivors import remove_lost_nodes
from topokit_cli.main import main

from support.commands.quick_commands import leave_unpainted

pytestmark = pytest.mark.integration

VOID = {"meta", "link", "img", "br"}


class Document(HTMLParser):
    """Elements with their attributes and texts; complains about what is not nested."""

    def __init__(self, html):
        super().__init__()
        self.open, self.elements, self.texts = [], [], []
        self.feed(html)
        self.close()
        assert not self.open

    def handle_starttag(self, tag, attributes):
        self.elements.append((tag, dict(attributes)))
        if tag not in VOID:
            self.open.append(tag)

    def handle_endtag(self, tag):
        assert self.open.pop() == tag

    def handle_data(self, data):
        if self.open[-1:] != ["style"]:
            self.texts.append(data)

    def all(self, *tags):
        return [attributes for tag, attributes in self.elements if tag in tags]

    @property
    def text(self):
        return " ".join(" ".join(self.texts).split())


def entry(name, nodes, **parameters):
    schedule = design(name, nodes, **parameters)
    return PageEntry(schedule, analyze(schedule))


@pytest.fixture(scope="module")
def pages():
    """Entries and pages of several kinds; only one is painted, which takes most of the time."""
    kinds = {"one-peer-exponential": 4, "ceca-2p": 6, "tree-push-pull": 7}
    single = {name: [entry(name, nodes)] for name, nodes in kinds.items()}
    sets = {**single, "two": [entry("random-matching", 6), single["tree-push-pull"][0]]}
    painted = {"tree-push-pull": render_page(sets["tree-push-pull"])}
    with patch("topokit.page.render.figure_bytes", return_value=b"<?xml"):
        return {name: (entries, painted.get(name) or render_page(entries)) for name, entries in sets.items()}


@pytest.mark.parametrize("name", ["one-peer-exponential", "ceca-2p", "tree-push-pull", "two"])
def test_the_page_is_self_contained_and_matches_the_report(pages, name):
    entries, html = pages[name]
    page = Document(html)
    assert html.startswith("<!doctype html>")
    assert page.all("html") == [{"lang": "en"}]
    assert len(page.all("h1")) == 1
    assert not page.all("script")
    for reported in entries:
        for _, words in reported.report.lines():
            assert " ".join(words.split()) in page.text
        assert reported.report.hash in page.text
        assert answer(reported.report) in page.text
        assert json.dumps(reported.report.name)[1:-1] in page.text
    # Nothing from elsewhere: every address is inside.
    for attributes in page.all("img", "a", "link"):
        address = attributes.get("src") or attributes["href"]
        assert address.startswith(("data:", "#"))
    assert not re.search(r"url\(|@import|https?:", re.sub(r"base64,[^\"]*", "", html))
    # Anchors lead somewhere, and nothing is named twice.
    names = [attributes["id"] for _, attributes in page.elements if "id" in attributes]
    assert len(names) == len(set(names))
    assert {attributes["href"][1:] for attributes in page.all("a")} <= set(names)
    # Accessible: pictures in words, headers of tables, headings without gaps.
    assert all(len(attributes["alt"]) > 20 for attributes in page.all("img"))
    assert all(attributes["scope"] in ("row", "col") for attributes in page.all("th"))
    assert len(page.all("table")) == len(page.all("caption"))
    levels = [int(tag[1]) for tag, _ in page.elements if re.fullmatch("h[1-6]", tag)]
    assert all(after <= before + 1 for before, after in pairwise(levels))
    for attributes in page.all("img"):
        kind, _, data = attributes["src"].partition(";base64,")
        assert b64decode(data).startswith({"data:image/svg+xml": b"<?xml", "data:image/png": b"\x89PNG"}[kind])


def test_the_page_opens_with_the_answer_of_the_terminal(pages, monkeypatch, capsys):
    for name, value in {"TTY_COMPATIBLE": "1", "TERM": "dumb", "COLUMNS": "300"}.items():
        monkeypatch.setenv(name, value)
    assert main(["analyze", "one-peer-exponential", "-n", "4"]) == 0
    sentence, lines, _ = (" ".join(part.split()) for part in capsys.readouterr().out.split("\n\n"))
    assert lines.startswith("spectral gap 1 ")
    lines = lines.replace("(as for every schedule that averages exactly)", "per round")  # as in the full report
    opening, _, _ = Document(pages["one-peer-exponential"][1]).text.partition(" Who sends to whom")
    assert opening.endswith(f"{sentence} Main metrics of one-peer-exponential-4 {lines}")


def page_without_pictures(*entries):
    with patch("topokit.page.render._figure_html", return_value=""):
        return render_page(entries)


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("star", {"weights": "fdla"}),
        ("base-2", {}),
        ("pairwise", {}),
        ("null-cascade", {}),
        ("de-bruijn", {}),
        ("learned", {"degree": 2}),
    ],
)
def test_each_metric_is_stated_once_and_rounded(name, options):
    reported = entry(name, 8, **options)
    html = page_without_pictures(reported)
    metrics, _, provenance = html.partition("<caption>Provenance")
    labels = [Document(label).text for label in re.findall('<th scope="row">(.*?)</th>', metrics)]
    for label, text in reported.report.lines():
        assert label == "note" or labels.count(label) == 1
        assert f"{label} {text}" in Document(html).text
    assert "SLEM" not in labels  # the line of the gap has it
    assert not re.search("(slem|gap|summary) =", provenance)
    assert not re.search(r"\.\d{9}", html)


def provenance_on_page(schedule):
    html = page_without_pictures(PageEntry(schedule, analyze(schedule)))
    table = html.partition("<caption>Provenance")[2].partition("</table>")[0]
    return dict(re.findall('<th scope="row">(.*?)</th><td>(.*?)</td>', table)), html


def test_the_provenance_of_a_table_is_in_words(tmp_path):
    path = tmp_path / "lab.csv"
    path.write_text("source,target,room\na,b,x\nb,c,y\nc,d,z\n", encoding="utf-8")
    rows, html = provenance_on_page(as_schedule(path))
    assert rows == {
        "topology": "lab",
        "node names": "a, b, c, d",
        "weights": "metropolis-hastings",
        "version of topokit": __version__,
    }
    assert html.count("columns used: source, target; ignored: room") == 1


def test_the_provenance_of_a_search_is_in_words():
    rows, _ = provenance_on_page(add_edges(nx.path_graph("abcd"), 1).schedule)
    assert rows["added links"] == "a - d"
    assert rows["the search stopped"] == "after its last step"
    rows, _ = provenance_on_page(design("learned:degree=3", 8))
    assert rows["parameters"] == "degree=3, seed=0"
    assert not set("[]{}") & set("".join(rows.values()))


def test_the_provenance_tells_nodes_with_the_same_label_apart():
    graph = nx.path_graph(4)
    nx.set_node_attributes(graph, dict(enumerate(["Relay", "Oslo", "Lima", "Relay"])), "label")
    rows, _ = provenance_on_page(add_edges(graph, 1).schedule)
    assert rows["added links"] == "Relay (id 0) - Relay (id 3)"
    assert not {"ids", "aliases"} & set(rows)


def test_rounding_hides_no_fault_and_changes_no_name():
    ring = entry("ring", 4)
    faults = {
        "nonnegative": "W[0, 0] is -0.03917324249936449",
        "doubly_stochastic": "column 0 sums to 1.0000012345",
        "symmetric": "W[0, 1] is 0.333331234 and W[1, 0] is 0.333341234",
        "connected": "node 10.123456 cannot reach node 0",
    }
    schedule = Schedule.cyclic(ring.schedule.rounds, provenance={"shares": [[1 / 3, 2], "0.123456"]})
    text = Document(page_without_pictures(PageEntry(schedule, ring.report.having(faults=faults)))).text
    assert "negative weight W[0, 0] is -0.03917 " in text
    assert "sums to 1.000001 " in text
    assert "is 0.33333 and W[1, 0] is 0.33334 " in text
    assert "node 10.123456 " in text
    assert '[[0.3333, 2], "0.123456"]' in text


def test_the_overview_has_a_row_for_each_metric_with_its_full_name(pages):
    rows = re.findall('<th scope="row">(.*?)</th>', pages["two"][1])
    assert rows.index("spectral gap per round") < rows.index("steady distance") < rows.index("contraction")  # theory
    assert "transient iterations, non-i.i.d. data" in rows


def test_the_page_omits_pictures_that_cannot_be_drawn(pages):
    counts = {name: len(Document(html).all("img")) for name, (_, html) in pages.items()}
    # The rounds, their weights, a consensus curve and a spectrum; no spectrum for two copies.
    assert counts == {"one-peer-exponential": 4, "ceca-2p": 3, "tree-push-pull": 2, "two": 2 + 4 + 2}
    assert "single spectrum" not in pages["ceca-2p"][1]
    assert "How fast it averages" not in pages["tree-push-pull"][1]


def test_a_random_schedule_on_a_map_has_its_positions_and_a_spectrum():
    graph = nx.cycle_graph(4)
    places = [(-1, -0.5), (1, -0.5), (0.5, 0.5), (-1, 0.2)]
    nx.set_node_attributes(graph, dict(enumerate(places)), "pos")
    with patch("topokit.page.render.figure_bytes", return_value=b"<?xml") as paint:
        page = Document(render_page([entry("matcha", 4, graph=graph)]))
    rounds = paint.call_args_list[0].args[0]
    (nodes,) = rounds.axes[0].findobj(EllipseCollection)
    np.testing.assert_allclose(nodes.get_offsets(), places)
    assert "For random rounds, dotted ticks are" in page.text


@pytest.mark.parametrize(
    ("name", "nodes", "words"),
    [
        ("base-2", 6, "base-2-6 averages exactly in 4 rounds (proved)."),
        ("ring", 16, "ring-16 needs 133 rounds to reduce the consensus error 1000-fold."),
        ("random-matching", 6, "random-matching-6 has a spectral gap of 0.3675 per round."),
        ("tree-push-pull", 7, "tree-push-pull-7: for push-pull methods, "),
    ],
)
def test_a_sentence_says_how_good_a_schedule_is(name, nodes, words):
    assert analyze(design(name, nodes))._repr_html_().startswith(f"<p>{words}")


def test_the_same_entries_give_the_same_page(pages, tmp_path):
    entries, html = pages["tree-push-pull"]
    save_page(tmp_path / "page.html", entries)
    assert (tmp_path / "page.html").read_text(encoding="utf-8") == html


def test_rounds_have_a_table(pages):
    entries, html = pages["one-peer-exponential"]
    (rounds,) = re.findall(r"<details open>.*?</details>", html, re.DOTALL)
    rows = re.findall(r'<tr><th scope="row">(\d+)</th>(.*?)</tr>', rounds)
    assert [row for row, _ in rows] == ["0", "1"]
    cells = [re.findall(r"<td>(.*?)</td>", cells) for _, cells in rows]
    first = entries[0].report.rounds[0]
    assert cells[0][:4] == [f"{first.slem:.4g}", f"{first.spectral_gap:.4g}", f"{first.beta:.4g}", "4"]


HOSTILE = "</title></style><script>alert(1)</script><img src=x onerror='alert(2)'>\"&amp;\x00\u202e$title" + "x" * 300


def test_names_and_notes_are_escaped(monkeypatch):
    leave_unpainted(monkeypatch)
    schedule = Schedule.cyclic(
        design("ring", 3).rounds,
        provenance={"topology": HOSTILE, "parameters": {HOSTILE: HOSTILE}, "labels": [HOSTILE]},
    )
    report = analyze(schedule, HOSTILE).having(notes=(HOSTILE,), faults={HOSTILE: HOSTILE})
    page = Document(render_page([PageEntry(schedule, report)]))
    assert not page.all("script")
    assert len(page.all("img")) == 4
    assert not any(key.startswith("on") for _, attributes in page.elements for key in attributes)
    assert page.text.count("</title></style><script>alert(1)</script><img src=x onerror='alert(2)'>\"&amp;") > 5
    assert "\x00" not in page.text
    assert page.all("meta")[2]["content"].startswith("default-src 'none'")


@pytest.mark.slow
def test_pages_of_large_schedules_stay_small():
    html = render_page([entry("complete", 57)])
    assert len(html) < 1_500_000
    assert len(Document(html).all("img")) == 4


def test_large_pictures_are_rasterised_or_omitted(monkeypatch):
    leave_unpainted(monkeypatch)
    monkeypatch.setattr("topokit.page.render.MAX_SVG_BYTES", -1)
    page = Document(render_page([entry("ring", 2100)]))
    assert [image["src"][:14] for image in page.all("img")] == ["data:image/png"]
    assert "Who sends to whom" not in page.text
    assert "can be drawn" not in page.text


def test_several_schedules_are_put_side_by_side(pages, monkeypatch):
    leave_unpainted(monkeypatch)
    page = Document(pages["two"][1])
    assert "2 schedules" in page.text
    assert [attributes["href"] for attributes in page.all("a")][:2] == ["#schedule-0", "#schedule-1"]
    same = Document(render_page(pages["tree-push-pull"][0] * 2))
    assert "tree-push-pull-7 (2)" in same.text  # told apart


def test_no_entries_and_too_many_entries_are_refused(pages):
    entries, _ = pages["tree-push-pull"]
    with pytest.raises(InputError, match="nothing to put on the page"):
        render_page([])
    with pytest.raises(InputError, match="13 schedules do not fit on one page; pass at most 12"):
        render_page(entries * 13)


@pytest.mark.parametrize(
    ("name", "nodes", "parameters"),
    [
        ("base-3", 25, {}),
        ("ring", 6, {"weights": "laplacian"}),
        ("circulant", 9, {"offsets": (1, 3)}),
        ("random-regular", 10, {"degree": 3, "seed": 4}),
        ("two-level", 12, {"hosts": 3, "outer": "ring"}),
        ("od-equidyn", 6, {"eta": "1/3", "seed": 2}),
    ],
)
def test_the_design_command_reproduces_the_schedule(tmp_path, monkeypatch, name, nodes, parameters):
    monkeypatch.chdir(tmp_path)
    schedule = design(name, nodes, **parameters)
    words = shlex.split(design_command(schedule))
    assert words[:2] == ["topokit", "design"]
    assert main(words[1:]) == 0
    assert Schedule.load(words[-1]).content_hash == schedule.content_hash


def test_no_design_command_if_the_name_cannot_reproduce_the_schedule():
    for schedule in (
        design_graph(nx.cycle_graph(4)),
        design("matcha", 4, graph=nx.path_graph(4)),
        design("ring", 9, weights="fdla"),
        remove_lost_nodes(design("ring", 9), [3]),
        Schedule.cyclic(design("ring", 5).rounds, provenance={"topology": 3, "parameters": []}),
    ):
        assert design_command(schedule) is None
