"""The five papers: their settings files, the choice of learning rates, and the page against the stored runs."""

from dataclasses import replace

import pytest
import reproduce_papers
from paper_runs import PaperResults, methods
from reproduce_papers import ACCURACY, PAGE, PAPERS, RESULTS, figure, final, table
from results_page import documented

DIGITS = {"data": "digits", "model": "mlp", "steps": 4, "eval_every": 2, "gradients": "vmap"}


@pytest.mark.slow
def test_rates_are_tuned_on_the_first_seed_and_no_run_is_repeated(tmp_path, monkeypatch, capsys):
    ring, *_ = methods("exponential", **DIGITS, nodes=4, lr="1e30,0.1,1e-9", seed="0,1")
    monkeypatch.setattr(reproduce_papers, "methods", lambda paper: [ring])
    file, page = tmp_path / "mine.jsonl", PAGE.read_text()
    for trained in (4, 0):
        assert reproduce_papers.main(["--only", "exponential", "--results", str(file)]) == 0
        printed = capsys.readouterr().out
        assert printed.count(", seed ") == trained
        assert "| ring | 0.1 |" in printed
    results = PaperResults(file)
    runs = [(line["settings"]["lr"], line["settings"]["seed"]) for line in results.lines]
    assert runs == [(1e30, 0), (0.1, 0), (1e-9, 0), (0.1, 1)]
    assert next(results.missing(replace(ring, values=ring.values | {"batch_size": [2]}))) == (1e30, 0)
    assert PAGE.read_text() == page


@pytest.mark.parametrize("paper", PAPERS)
def test_the_page_has_the_stored_runs_at_rates_inside_the_grid(paper):
    results = PaperResults(RESULTS)
    for method in methods(paper):
        assert not list(results.missing(method))
        assert min(method.values["lr"]) < results.best_rate(method) < max(method.values["lr"])
    assert f"<!-- {paper} -->" in PAGE.read_text()
    assert documented({paper: table(results, paper)}, PAGE)[PAGE] == PAGE.read_text(), "run reproduce_papers.py"


@pytest.mark.slow
@pytest.mark.parametrize("paper", PAPERS)
def test_each_figure_ends_at_the_accuracies_of_its_table(paper):
    results = PaperResults(RESULTS)
    drawn = {round(100 * line.get_ydata()[-1], 6) for axes in figure(results, paper).axes for line in axes.lines}
    assert drawn >= {round(final(results.chosen(method), ACCURACY).mean, 6) for method in methods(paper)}


@pytest.mark.parametrize(
    ("paper", "higher", "lower", "points"),
    [
        ("teleportation", "D-SGD, ring, 25 nodes", "D-SGD, ring, 100 nodes", 2.8),
        ("teleportation", "D-SGD, Base-2, 100 nodes", "TELEPORTATION, 100 nodes", 1.6),
        ("acid", "gossip, 2 averagings", "A²CiD², 1 averaging", 1.3),
        ("squarm", "CHOCO-SGD, momentum", "SQuARM-SGD", 2.5),
    ],
)
def test_the_differences_in_the_text_are_those_of_the_runs(paper, higher, lower, points):
    results = PaperResults(RESULTS)
    accuracy = {method.label: final(results.chosen(method), ACCURACY).mean for method in methods(paper)}
    assert accuracy[higher] - accuracy[lower] == pytest.approx(points, abs=0.1)  # the tables are rounded
    assert f" {points} points" in PAGE.read_text()
