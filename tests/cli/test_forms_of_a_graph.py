"""A graph, its file, its matrix and a function that returns it get the same answers from every entry point."""

import json
import warnings
from functools import partial
from pathlib import Path
from unittest.mock import patch

import networkx as nx
import numpy as np
import pytest
from matplotlib.figure import Figure

import topokit

from support.commands.entry_points import COMMANDS, ENTRIES, FUNCTIONS, REQUIRED, numbers_of, takes
from support.seeded_graphs import OWN_SEED, links, weighted

pytestmark = pytest.mark.integration

NODES = 6


def other_forms(entry, function):
    """Return the forms that an entry point is documented to refuse, or to read as something else."""
    if entry == "design_graph":
        return {"file", "function"} if function is links else {"file", "function", "matrix"}
    if entry == "design" and function is weighted:
        return {"matrix"}  # it refers to `as_schedule`
    if entry == "prove_exact_averaging" and function is links:
        return {"matrix"}  # a proof is about the matrix itself
    return set()


def answer_of_function(entry, what, size):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", topokit.errors.InputWarning)  # these say how a form was read
        what = {"mine": what} if entry in ("compare", "sweep") else what
        return numbers_of(FUNCTIONS[entry](what, **size, **REQUIRED.get(entry, {})))


def answer_of_command(run, entry, what, size):
    options = {**REQUIRED.get(entry, {}), **size}
    arguments = [entry.split()[1], what]
    for name, value in options.items():
        arguments += [f"--{name.replace('_', '-')}", value]
    if entry == "topokit design" and size:
        arguments.insert(1, "--topology")
    has_json = takes(entry, "json")
    with patch.object(Figure, "savefig", autospec=True) as save:
        outcome = run(*arguments, *(["--json"] if has_json else []))
    assert outcome.status == 0, outcome.stderr
    if save.called:
        return numbers_of(save.call_args.args[0])
    return numbers_of(json.loads(outcome.stdout)) if has_json else outcome.stdout


@pytest.mark.parametrize("function", [links, weighted])
@pytest.mark.parametrize("entry", ENTRIES)
def test_all_forms_get_the_same_answer(run, entry, function):
    graph = function(NODES)
    matrix = nx.to_numpy_array(graph)
    nx.write_graphml(graph, "mine.graphml")
    np.save("mine.npy", matrix)
    size = {"nodes": NODES}
    if entry in COMMANDS:
        answer = partial(answer_of_command, run, entry)
        forms = {"file": ("mine.graphml", {}), "matrix": ("mine.npy", {})}
        forms["function"] = (f"{function.__module__}:{function.__name__}", size)
    else:
        answer = partial(answer_of_function, entry)
        forms = {"graph": (graph, {}), "file": ("mine.graphml", {}), "matrix": (matrix, {})}
        forms["function"] = (function, size)
    answers = {form: answer(*forms[form]) for form in forms if form not in other_forms(entry, function)}
    if entry == "analyze":  # a single matrix has no hash
        answers = {form: numbers[1:] for form, numbers in answers.items()}
    assert answers == dict.fromkeys(answers, next(iter(answers.values())))


@pytest.mark.parametrize("form", ["period", "list", "random rounds"])
def test_rounds_keep_their_mixing_weights(form):
    arguments = {
        "period": (lambda nodes, t, period=3: weighted(nodes, t), NODES),
        "list": ([weighted(NODES, t) for t in range(3)],),
        "random rounds": (lambda nodes, t, seed: weighted(nodes, t), NODES),
    }
    schedule = topokit.design(*arguments[form])
    for t in range(3):
        assert np.array_equal(schedule.round(t).to_dense(), nx.to_numpy_array(weighted(NODES, t)))


@pytest.mark.filterwarnings("ignore::topokit.errors.EdgeWeightsWarning")
@pytest.mark.parametrize("form", ["period", "list", "random rounds"])
def test_pairs_with_the_weight_1_average_and_do_not_swap(form):
    def pair(t):
        partners = [[1, 0, 2], [0, 2, 1]][t % 2]  # the idle node is its own partner
        return nx.from_numpy_array(np.eye(3)[partners])

    arguments = {
        "period": (lambda nodes, t, period=2: pair(t), 3),
        "list": ([pair(0), pair(1)],),
        "random rounds": (lambda nodes, t, seed: pair(t), 3),
    }
    assert topokit.design(*arguments[form]).round(0).to_dense()[0].tolist() == [0.5, 0.5, 0]


def test_a_function_keeps_its_own_seed_unless_one_is_passed():
    def drawn_by(seed):
        return topokit.design(links(NODES, seed))

    assert topokit.design(links, NODES) == drawn_by(OWN_SEED) != drawn_by(0)
    assert topokit.design(links, NODES, seed=0) == topokit.as_schedule(links, NODES, seed=0) == drawn_by(0)
    inner = [links, partial(links, seed=0)]
    first, second = (topokit.design("teleportation", 8, active=[NODES], inner=each) for each in inner)
    assert first.content_hash == second.content_hash
    assert topokit.design(links, NODES, seed=3) == drawn_by(3)
    assert topokit.design(partial(links, seed=0), NODES) == drawn_by(0)
    assert topokit.design("support.seeded_graphs:links:seed=0", NODES) == drawn_by(0)
    table = topokit.compare([links], NODES, seeds=OWN_SEED + 1)  # no draw counts twice
    assert [row.schedule for row in table.compared] == list(map(drawn_by, range(OWN_SEED + 1)))


@pytest.mark.parametrize("command", ["analyze", "compare"])
@pytest.mark.parametrize("file", ["net.csv", "w.json"])
def test_a_command_does_not_ask_for_the_links_that_it_has(run, command, file):
    Path("net.csv").write_text("source,target,bandwidth\na,b,5Mbit/s\nb,c,20Mbit/s\nc,d,5Mbit/s\nd,a,1Gbit/s\n")
    run("design", "net.csv", "--weights", "metropolis", "-o", "w.json")
    for options, asks in [([], True), (["--links", "net.csv", "--model-size", "1MB"], False)]:
        outcome = run(command, file, *options)
        text = " ".join((outcome.stdout + outcome.stderr).split())
        assert (outcome.status, "with --links" in text, "was ignored" in text) == (0, asks, asks), text
