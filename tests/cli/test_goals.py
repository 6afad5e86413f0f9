"""``compare`` and ``analyze`` begin with the measure of the goal, in the command and in Python."""

import json
from math import ceil, log
from pathlib import Path

import numpy as np
import pytest

import topokit
from topokit import InputError

NAMES = ("ring", "torus", "base-3")  # on 12 nodes, base-3 agrees first, and the torus trains best
COUNTS = 1 + 9 * np.eye(2, dtype=int).repeat(6, axis=0)


def first_sentence(outcome):
    assert outcome.status == 0, outcome.stderr
    return " ".join(outcome.stdout.split("\n\n")[0].split())


@pytest.mark.integration
def test_each_goal_has_its_own_winner(run, screen):
    distance = topokit.steady_distance("torus", 12)
    expected = {
        "agreement": "base-3-12 needs the fewest rounds to reduce the consensus error 1000-fold: 3.",
        "training": f"torus-12 has the lowest steady distance in training: {distance:.4g}.",
    }
    for goal, sentence in expected.items():
        assert first_sentence(screen("compare", *NAMES, "-n", 12, "--for", goal)) == sentence
        assert run("compare", *NAMES, "-n", 12, "--for", goal).stdout.startswith(sentence)
        assert str(topokit.compare(NAMES, 12, goal=goal)).startswith(sentence)
    assert first_sentence(screen("compare", *NAMES, "-n", 12)) == expected["agreement"]


def test_random_rounds_compete_in_expectation(screen):
    rounds = ceil(2 * log(1000) / -log(5 / 11))  # six random pairs leave 5 of the 11 directions
    table = topokit.compare(["ring", "random-matching"], [6, 12], goal="agreement")
    assert table.answer.startswith("With 12 nodes, random-matching needs the fewest rounds")
    assert [row["rounds_to_agree"] for row in table.rows if row["nodes"] == 12] == [74, rounds]
    assert f"about {rounds} rounds" in first_sentence(
        screen("analyze", "random-matching", "-n", 12, "--for", "agreement")
    )


@pytest.mark.parametrize("others", [["ring"], []])
def test_the_short_table_shows_random_rounds_without_a_goal(screen, others):
    lines = screen("compare", *others, "random-matching", "-n", 12).stdout.splitlines()
    row = [line for line in lines if line.startswith("random-matching-12")][-1]
    assert row.split()[3:6] == ["1", "18", "18"]  # peers, rounds and messages


def test_label_counts_enter_the_distance(run, screen):
    np.save("counts.npy", COUNTS)
    expected = [topokit.steady_distance(name, label_counts=COUNTS) for name in NAMES]
    for more in ((), ("--columns", "gap")):
        rows = json.loads(run("compare", *NAMES, "--label-counts", "counts.npy", "--json", *more).stdout)
        assert [row["steady_distance"] for row in rows] == pytest.approx(expected)
    assert f"{min(expected):.4g}" in topokit.compare(NAMES, label_counts=COUNTS).answer
    sentence = first_sentence(screen("analyze", "ring", "--label-counts", "counts.npy", "--for", "training"))
    assert sentence.startswith(f"ring-12 has a steady distance of {expected[0]:.3g}")
    assert str(topokit.analyze("ring", label_counts=COUNTS, goal="training")).startswith(sentence)
    with pytest.raises(InputError, match="ring: the label counts have 12 rows"):
        topokit.compare("ring", 8, label_counts=COUNTS)


@pytest.mark.integration
def test_training_is_judged_with_the_most_failures(screen):
    failing = topokit.with_failures(topokit.design("complete", 4), link_failures=0.2)
    report = topokit.analyze(failing)
    outcome = screen("compare", "path", "complete", "-n", 4, "--link-failures", "0,0.2", "--for", "training")
    assert first_sentence(outcome) == (
        "With link failures of 20%, complete-4 has the lowest steady distance in training: "
        f"{report.steady_distance:.4g} ± {report.steady_distance_error:.2g}."
    )


def test_training_leaves_out_what_amplifies_or_has_no_distance():
    training = {"goal": "training", "rounds_per_step": 1}
    answer = topokit.compare(["star", "chebyshev:graph=hypercube", "ceca-2p"], 16, **training).answer
    assert answer.startswith("star-16 has a steady distance")
    assert answer.endswith("each step adds: chebyshev-16.")
    assert "does not suit training" in str(topokit.analyze("chebyshev", 8, **training))
    assert "does not suit training" not in str(topokit.analyze("chebyshev", 8, goal="training"))
    assert "has no steady distance" in str(topokit.analyze("ceca-2p", 4, goal="training"))
    with pytest.raises(InputError, match="goal must be"):
        topokit.analyze("ring", 4, goal="speed")


@pytest.mark.parametrize(("command", "theory_begins"), [("analyze", "Theory:"), ("compare", "symmetric")])
def test_the_full_view_has_the_theory_last(run, command, theory_begins):
    practice, theory = run(command, "ring", "-n", 12).stdout.split(theory_begins)
    assert "distance" in practice
    assert "distance" not in theory
    for measure in ("neighbours", "transient", "contraction"):
        assert measure in theory
        assert measure not in practice


@pytest.mark.integration
def test_the_page_follows_the_goal(run):
    assert run("analyze", "ring", "path", "-n", 4, "--for", "training", "--html", "page.html").status == 0
    page = Path("page.html").read_text(encoding="utf-8")
    assert '<p class="lead">ring-4 has the lowest steady distance' in page
    assert page.index("<caption>Theory</caption>") < page.index("effective neighbours") < page.index("<h3>Theory</h3>")
