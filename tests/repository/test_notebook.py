"""At home in a notebook: the example runs, and what its cells return shows itself."""

import ast
import json
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

from topokit import Schedule, analyze, design, spectral_gap
from topokit.errors import InputError
from topokit.pictures import plot_graph
from topokit_cli.main import main

from support.commands.quick_commands import leave_unpainted
from support.commands.words import with_options

pytestmark = pytest.mark.integration

EXAMPLES = Path(__file__).parents[2] / "docs" / "examples"


def run(cell, names):
    """Run the code of a cell; give the value of its last line, as a notebook would show it."""
    tree = ast.parse("".join(cell["source"]))
    last = ast.Expression(tree.body.pop().value) if isinstance(tree.body[-1], ast.Expr) else None
    exec(compile(tree, "cell", "exec"), names)
    return None if last is None else eval(compile(last, "cell", "eval"), names)


@pytest.mark.parametrize("path", sorted(EXAMPLES.glob("*.ipynb")), ids=lambda path: path.stem)
def test_the_site_shows_every_cell_and_the_figures(path):
    page = (EXAMPLES.parent / "notebooks" / f"{path.stem}.md").read_text(encoding="utf-8")
    for cell in json.loads(path.read_text(encoding="utf-8"))["cells"]:
        assert "".join(cell["source"]) in page, "run python docs/render_notebooks.py"
    assert f"]({path.stem}_" in page


def test_from_hosts_to_a_table_and_a_picture(monkeypatch):
    monkeypatch.chdir(EXAMPLES)
    cells = json.loads((EXAMPLES / "hosts.ipynb").read_text(encoding="utf-8"))["cells"]
    names = {}
    table, picture, *shown = [run(cell, names) for cell in cells if cell["cell_type"] == "code"]
    gaps = {row["weights"]: row["gap_per_round"] for row in table.rows}
    assert list(gaps) == ["metropolis-hastings", "max-degree", "laplacian", "fmmc"]
    assert max(gaps.values()) == gaps["fmmc"], "no nonnegative weights are better"
    assert {text.get_text() for text in picture.axes[0].texts} >= {"amsterdam", "copenhagen", "zurich"}
    assert picture._repr_png_().startswith(b"\x89PNG")
    for value, words in zip([table, *shown], ("hosts (fmmc)", "hosts-11", "hosts-11", "base-2"), strict=True):
        assert words in value._repr_html_()
        assert len(value._repr_html_()) < 3000


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "less",
    ["--steps 2 --lr 0.3 --seed 0,1 --gradients loop", pytest.param("--seed 0,1 --steps 50", marks=pytest.mark.slow)],
)
def test_the_figures_of_a_paper_fit_their_columns(less, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    leave_unpainted(monkeypatch)
    names, shown = {}, []
    for cell in json.loads((EXAMPLES / "paper.ipynb").read_text(encoding="utf-8"))["cells"]:
        if cell["source"][0].startswith("!topokit"):
            words = "".join(cell["source"]).replace("\\", "").split()[1:]
            assert main(with_options(words, *less.split())) == 0
        elif cell["cell_type"] == "code":
            shown.append(run(cell, names))
    figures = [value for value in shown if hasattr(value, "savefig")]
    assert [figure.get_figwidth() for figure in figures] == [7, 3.3, 3.3, 3.3, 3.3, 7]
    for figure in figures:
        figure.draw_without_rendering()
        assert all(figure.bbox_inches.padded(0.02).contains(*corner) for corner in figure.get_tightbbox().corners())
    assert [line.get_label() for line in figures[4].axes[0].lines] == list(names["named"])
    assert "±" in names["runs"]._repr_html_()


@pytest.mark.parametrize("name", ["ring", "one-peer-exponential", "ceca-1p"])
def test_a_schedule_is_taken_by_itself_by_name_and_from_a_file(name, tmp_path):
    schedule = design(name, 6)
    for file in (tmp_path / "s.json", tmp_path / "s.npz"):
        schedule.save(file)
        assert Schedule.load(file) == schedule != design(name, 8)
        gap = spectral_gap(str(file))
        assert gap == spectral_gap(schedule) == spectral_gap(name, nodes=6)
        assert gap == pytest.approx(analyze(file).gap_per_round, abs=1e-12)
    assert analyze(name, nodes=6) == analyze(schedule)
    assert len(plot_graph({"a": name, "b": file}, nodes=6).axes) == 2 * schedule.period


@pytest.mark.parametrize(
    ("what", "words"),
    [
        (design("tree-push-pull", 7), "for push-pull methods"),
        ("ring", "specify the number of nodes"),
        ("rnig", "did you mean 'ring'"),
        ("rnig.json", "there is no such file"),
    ],
)
def test_what_has_no_spectral_gap_is_refused(what, words):
    with pytest.raises(InputError, match=words):
        spectral_gap(what)


def test_an_adjacency_matrix_has_the_gap_of_its_graph():
    assert spectral_gap(nx.to_numpy_array(nx.cycle_graph(4))) == pytest.approx(2 / 3)


def test_random_rounds_have_a_spectral_gap():
    # A random perfect matching leaves (n - 2) / (2n - 2) of the squared error.
    assert spectral_gap(design("random-matching", 6, seed=0)) == pytest.approx(1 - 0.4**0.5)


def test_a_matrix_is_one_for_numpy():
    W, x = design("one-peer-exponential", 6).rounds[1], np.random.default_rng(0).random((6, 2))
    np.testing.assert_array_equal(np.asarray(W), W.to_dense())
    np.testing.assert_allclose(W @ x, W.to_dense() @ x, rtol=1e-15)
    np.testing.assert_allclose(x.T @ W, x.T @ W.to_dense(), rtol=1e-15)
    np.testing.assert_allclose((W @ W).to_dense(), W.to_dense() @ W.to_dense(), rtol=1e-15)
