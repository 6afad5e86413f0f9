"""Every entry point, with every kind of input, uses every fact about the nodes or refuses it.

A new command or top-level function is tested here unless it is listed in `TAKES_NO_GRAPH` of `entry_points`.
`test_contract_of_parts.py` crosses the same entry points with all kinds of topologies and weightings.
"""

import ast
import json
import warnings
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import networkx as nx
import numpy as np
import pandas as pd
import pytest

import topokit
from topokit.errors import InputWarning
from topokit.request.candidate_sources import Source
from topokit.request.model import Scope, Task

from support.commands.entry_points import COMMANDS, ENTRIES, FUNCTIONS, REQUIRED, numbers_of, takes

pytestmark = pytest.mark.filterwarnings("ignore:.*the steady distance is only an estimate")


@dataclass(frozen=True)
class World:
    links: tuple = (("oslo", "lima"), ("lima", "pune"), ("pune", "oslo"), ("oslo", "bonn"))
    losses: tuple = (0.1, 0.2, 0.05, 0.15)
    counts: tuple = ()
    without: str | None = None

    @property
    def rows(self):
        return [(*link, loss) for link, loss in zip(self.links, self.losses, strict=True)]


WORLD = World()
COUNTS = (("bonn", 9, 1), ("lima", 2, 8), ("oslo", 5, 4), ("pune", 1, 12))
COUNTED = replace(WORLD, counts=COUNTS)


def frame(world):
    return pd.DataFrame(world.rows, columns=["source", "target", "loss"]), {}


def graph(world):
    return nx.Graph([(u, v, {"loss": loss}) for u, v, loss in world.rows]), {}


def table(world):
    frame(world)[0].assign(latency=5).to_csv("field.csv", index=False)
    return "field.csv", {}


def graph_file(world):
    nx.write_graphml(graph(world)[0], "field.graphml")
    return "field.graphml", {}


def matrix_with_header(world):
    nx.to_pandas_adjacency(graph(world)[0], weight="loss", nonedge=np.nan).to_csv("matrix.csv")
    return "matrix.csv", {"header": "loss"}


def saved_with_rates(world):
    topokit.design(nx.Graph(list(world.links)), without=world.without).save("saved.json")
    frame(world)[0][::-1].to_csv("rates.csv", index=False)
    return "saved.json", {"link_failures": "rates.csv"}


OBJECTS, FILES = (frame, graph), (table, graph_file, matrix_with_header, saved_with_rates)
# These refuse a schedule, or failures that are passed to them.
REFUSE_SAVED = {"design", "design_graph", "beta", "slem", "fiedler_value", "prove_exact_averaging", "topokit export"}
# Loss rates cannot change a schedule for the real links, the properties of its matrices, or that it is not exact.
NEED_NO_RATES = {
    *("as_schedule", "design", "design_graph", "topokit design", "topokit export"),
    *("beta", "slem", "fiedler_value", "prove_exact_averaging", "plot_graph", "plot_weights"),
}
# Loss rates could change its result, but its new links have none. It has a test of its own.
REFUSE_RATES = {"add_edges"}


def case(entry, kind):
    """`make test` tries `analyze` with all kinds of input, and `topokit train` with a table."""
    is_quick = entry == "analyze" or (kind is table and entry == "topokit train")
    return pytest.param(entry, kind, marks=[] if is_quick else [pytest.mark.integration])


CASES = [
    case(entry, kind)
    for entry in ENTRIES
    for kind in (FILES if entry in COMMANDS else OBJECTS if entry == "design_graph" else OBJECTS + FILES)
    if not (kind is saved_with_rates and entry in REFUSE_SAVED) and entry not in REFUSE_RATES
]


class Said(NamedTuple):
    result: object
    notes: str

    @property
    def numbers(self):
        return numbers_of(self.result)


@pytest.fixture
def ask(run, monkeypatch):
    """Call a command or a function with the same words."""
    figures = []
    # One judge measures all candidates of a ranking, so one candidate and few random rounds show what it uses.
    only = Source(lambda judge: [judge.try_build("plain", {}, lambda: judge.request.plain)], Task(0), Scope(0))
    monkeypatch.setattr("topokit.request.recommender.sources_for", lambda request: [only])
    monkeypatch.setattr("topokit.request.training.settings_for", lambda *_: {})
    monkeypatch.setattr("topokit.skew.steady.MAX_RANDOM_ROUNDS", 32)
    for name in ("BURN_IN_ROUNDS", "MEASURED_ROUNDS"):
        monkeypatch.setattr(f"topokit.skew.disagreement.{name}", 14)
    monkeypatch.setattr("topokit_cli.commands.plot.write_figure", lambda figure, _: figures.append(figure))

    def call(entry, kind, world, **more):
        what, options = kind(world)
        options |= REQUIRED.get(entry, {}) | ({"without": world.without} if world.without else {}) | more
        if world.counts:
            pd.DataFrame(world.counts, columns=["node", "class_0", "class_1"]).to_csv("counts.csv", index=False)
            options |= {"label_counts": "counts.csv"}
        if entry in FUNCTIONS:
            with warnings.catch_warnings(record=True, action="always", category=InputWarning) as caught:
                return Said(FUNCTIONS[entry](what, **options), " ".join(str(each.message) for each in caught))
        words = [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
        as_json = ["--json"] if takes(entry, "json") else []
        done = run(entry.split()[1], what, *words, *as_json)
        assert done.status == 0, done.stderr
        return Said(figures.pop() if figures else json.loads(done.stdout) if as_json else done.stdout, done.stderr)

    return call


@pytest.mark.integration
@pytest.mark.parametrize(("entry", "kind"), CASES)
def test_links_loss_rates_and_removed_nodes(ask, entry, kind):
    first = ask(entry, kind, WORLD)
    lossier = ask(entry, kind, replace(WORLD, losses=(0.7, 0.5, 0.6, 0.4)))
    are_rates_passed = kind is saved_with_rates
    assert (lossier.numbers == first.numbers) == (entry in NEED_NO_RATES and not are_rates_passed)
    # One more node changes the result, unless it is removed again.
    larger = World((*WORLD.links, ("bonn", "rome")), (*WORLD.losses, 0.3))
    assert ask(entry, kind, larger).numbers != first.numbers
    assert ask(entry, kind, replace(larger, without="rome")).numbers == first.numbers


@pytest.mark.integration
@pytest.mark.parametrize(("entry", "kind"), [each for each in CASES if takes(each.values[0], "label_counts")])
def test_label_counts_go_to_the_nodes_of_their_names(ask, entry, kind):
    first = ask(entry, kind, COUNTED).numbers
    renamed = tuple((name, *row[1:]) for (name, *_), row in zip(COUNTS, COUNTS[::-1], strict=True))
    assert ask(entry, kind, replace(WORLD, counts=renamed)).numbers != first
    # The order of the rows has no effect, nor has a removed node without samples.
    shuffled = World((*WORLD.links, ("bonn", "rome")), (*WORLD.losses, 0.3), (("rome", 0, 0), *COUNTS[::-1]), "rome")
    assert ask(entry, kind, shuffled).numbers == first


@pytest.mark.parametrize("kind", [graph, table])
def test_added_links_refuse_loss_rates_and_skip_removed_nodes(ask, kind):
    with pytest.raises(topokit.InputError, match=r"has loss rates, .* pass --link-failures 0"):
        ask("add_edges", kind, WORLD)
    first = ask("add_edges", kind, WORLD, link_failures=0)
    larger = World((*WORLD.links, ("bonn", "rome")), (*WORLD.losses, 0.3), without="rome")
    assert ask("add_edges", kind, larger, link_failures=0).numbers == first.numbers


@pytest.mark.parametrize("entry", sorted(REFUSE_SAVED & set(FUNCTIONS) | REFUSE_RATES))
def test_failures_that_cannot_be_used_are_refused(ask, entry):
    with pytest.raises(topokit.InputError):
        ask(entry, saved_with_rates, WORLD)


@pytest.mark.parametrize("entry", [name for name in ENTRIES if name in FUNCTIONS and not takes(name, "label_counts")])
def test_label_counts_that_cannot_be_used_are_refused(ask, entry):
    with pytest.raises((TypeError, topokit.InputError), match="label_counts"):
        ask(entry, graph, COUNTED)


@pytest.mark.integration
@pytest.mark.parametrize("kind", FILES)
def test_entry_points_agree_on_each_quantity(ask, kind):
    expected = ask("analyze", graph, COUNTED).result
    columns = ["gap_per_round", "steady_distance"]
    for row in (
        ask("analyze", kind, COUNTED).result.to_dict(),
        ask("topokit analyze", kind, COUNTED).result,
        ask("compare", kind, COUNTED, columns=columns).result.rows[0],
        ask("topokit compare", kind, COUNTED, columns=",".join(columns)).result[0],
    ):
        assert [row[key] for key in columns] == pytest.approx([expected.gap_per_round, expected.steady_distance])
    assert ask("spectral_gap", kind, WORLD).result == pytest.approx(expected.gap_per_round)
    assert ask("steady_distance", kind, COUNTED).result == pytest.approx(expected.steady_distance)
    assert ask("worst_case_rounds", kind, WORLD).result == expected.failures.worst_case
    assert ask("with_failures", kind, WORLD).result.content_hash == expected.hash
    assert ask("topokit plot", kind, WORLD).numbers == ask("plot_spectra", graph, WORLD).numbers
    assert ask("topokit train", kind, COUNTED).numbers == pytest.approx(ask("train", graph, COUNTED).numbers)


def test_read_graph_keeps_the_rates(ask):
    assert topokit.with_failures(topokit.read_graph(table(WORLD)[0])) == ask("with_failures", graph, WORLD).result


@pytest.mark.parametrize(
    "options", ["", "--max-degree 1", "--weights fmmc", "--topology matcha", "--link-failures 0.1"]
)
@pytest.mark.parametrize("file", ["field.graphml", "saved.json"])
@pytest.mark.usefixtures("short_searches")
def test_designs_keep_names_positions_and_removed_nodes(run, file, options):
    placed = graph(WORLD)[0]
    placed.add_nodes_from((name, {"x": k, "y": k * k}) for k, name in enumerate(list(placed)))
    nx.write_graphml(placed, "field.graphml")
    topokit.design(placed, link_failures=0).save("saved.json")
    assert run("design", file, "--without", "lima", *options.split(), "-o", "a.json").status == 0
    saved = topokit.Schedule.load("a.json")
    assert (saved.labels, saved.names.removed) == (("oslo", "pune", "bonn"), ["lima"])
    assert saved.positions.tolist() == [[0, 0], [2, 4], [3, 9]]


@pytest.mark.parametrize("option", ["without", "header", "link_failures", "label_counts"])
def test_the_commands_declare_each_option_alike(option):
    names = ["design", "analyze", "compare", "train", *([] if option == "label_counts" else ["plot"])]
    declared = [p for name in names for p in COMMANDS[f"topokit {name}"].params if p.name == option]
    assert len(declared) == len(names)
    assert len({(*each.opts, each.help) for each in declared}) == 1


def test_only_the_parsers_index_a_provenance():
    root = Path(topokit.__file__).parents[1]
    sources = (path for folder in ("topokit", "trainer", "cli") for path in (root / folder).rglob("*.py"))
    texts = {str(path.relative_to(root)): path.read_text(encoding="utf-8") for path in sources}
    readers = {
        name
        for name, text in texts.items()
        if ".provenance[" in text or ".provenance.get" in text
        for node in ast.walk(ast.parse(text))
        if (isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Load)) or getattr(node, "attr", "") == "get"
        if getattr(node.value, "attr", "") == "provenance"
    }
    assert readers == {
        f"topokit/{name}.py" for name in ("schedule/model", "trees/certificate", "weights/optimal/recheck")
    }
