"""The examples of CONTRIBUTING.md and of the guides beside the code run, and compute what the pages say."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from textwrap import indent

import networkx as nx
import numpy as np
import pytest
import torch

from topokit import analyze, design, design_matrix
from topokit.registry import TOPOLOGIES, WEIGHTS
from topokit.weights import by_degree
from topokit_trainer import Trainer
from topokit_trainer.common.outer import OuterStep, methods
from topokit_trainer.common.outer.methods import METHODS

from support.cases.problems import blobs, linear, settings
from support.runner.workers import final_parameters

ROOT = Path(__file__).parents[2]
FOLDERS_WITH_GUIDES = ("topokit/analysis", "topokit/request", "trainer/topokit_trainer/common/outer", "tests")
GUIDES = [ROOT / "CONTRIBUTING.md", *(ROOT / folder / "README.md" for folder in FOLDERS_WITH_GUIDES)]
PAGE = "".join(guide.read_text(encoding="utf-8") for guide in GUIDES)
BLOCKS = re.findall(r"^```python\n# (\S+)\n(.*?)^```$", PAGE, re.DOTALL | re.MULTILINE)
CODE = {Path(path).stem: code for path, code in BLOCKS}
# The tests that can notice a new entry in a registry.
READS_A_REGISTRY = re.compile(r"\b(TOPOLOGIES|WEIGHTS|ALGORITHMS|EQUATIONS|recommend|reproduce_topologies)\b")
# The hypercube of 16 nodes has the gap 2/5.
USE_THE_METRIC = """
from pathlib import Path
import topokit
from topokit.analysis.lines import main_lines
from topokit.network import Network
from topokit_cli.main import main
report = topokit.analyze("hypercube", 16)
assert ("relaxation time", "2.5 rounds") in main_lines(report)
assert round(report.to_dict()["relaxation_time"], 6) == 2.5
table = topokit.compare("hypercube", 16, network=Network.uniform(16, bandwidth=1e8), message_bytes=1e6)
assert [round(row["relaxation_time"], 6) for row in table.rows[:2]] == [2.5, 1]
main(["analyze", "hypercube", "-n", "16", "--html", "page.html"])
assert "<dd>The inverse of the spectral gap.</dd>" in Path("page.html").read_text("utf-8")
assert "1/gap" in topokit.compare("hypercube", 16, columns=["relaxation_time"]).to_latex()
"""


def remove_after_the_test(monkeypatch, registry, name):
    monkeypatch.setitem(registry, name, None)
    del registry[name]


def add_weighting(monkeypatch, scope):
    remove_after_the_test(monkeypatch, WEIGHTS, "degree-sum")
    code = CODE["by_degree"].replace('"edge"', repr(scope))
    exec(f"from __future__ import annotations\n{code}", dict(vars(by_degree)))


def trained(schedule, algorithm):
    trainer = Trainer(schedule, settings(algorithm=algorithm, steps=5), model=linear, data=blobs())
    trainer.run()
    return final_parameters(trainer)


def test_the_topology_has_the_spectrum_of_a_prism(monkeypatch):
    remove_after_the_test(monkeypatch, TOPOLOGIES, "prism")
    exec(CODE["prism"], {})
    # W = (I + A) / 4, and the second largest eigenvalue of A is 2 cos(2 pi / 8) + 1.
    assert analyze(design("prism", 16, weights="uniform")).slem == pytest.approx((2 + np.sqrt(2)) / 4)


@pytest.mark.parametrize("scope", ["edge", "round"])
def test_the_weighting_works_on_fixed_and_changing_graphs(monkeypatch, scope):
    add_weighting(monkeypatch, scope)
    path = np.array([[2, 1, 0], [1, 1, 1], [0, 1, 2]]) / 3
    pair = np.array([[1, 0, 1], [0, 2, 0], [1, 0, 1]]) / 2
    np.testing.assert_allclose(np.asarray(design("path", 3, weights="degree-sum")), path)
    changing = design([nx.path_graph(3), nx.Graph(), nx.Graph([(0, 2)])], weights="degree-sum")
    np.testing.assert_allclose([W.to_dense() for W in changing.rounds], [path, np.eye(3), pair])


def test_a_weighting_without_a_scope_says_how_to_add_one(monkeypatch):
    add_weighting(monkeypatch, None)
    with pytest.raises(ValueError, match="pass scope='round'"):
        design([nx.path_graph(3)] * 2, weights="degree-sum")


def test_the_algorithm_is_dsgd_with_the_squared_matrix(tmp_path, monkeypatch):
    (tmp_path / "mix_twice.py").write_text(CODE["mix_twice"])
    monkeypatch.syspath_prepend(tmp_path)
    ring = design("ring", 6)
    W = ring.round(0).to_dense()
    expected = trained(design_matrix(W @ W), "dsgd")
    np.testing.assert_allclose(trained(ring, "mix_twice:MixTwice"), expected, rtol=0, atol=1e-12)


def test_the_outer_method_is_sgd_with_momentum(monkeypatch):
    remove_after_the_test(monkeypatch, METHODS, "heavy-ball")
    exec(CODE["methods"], dict(vars(methods)))
    rule = OuterStep("heavy-ball").optimizer(4, earlier_rounds=0, local_steps=30)
    slow = torch.ones(3, dtype=torch.float64)
    kept = torch.zeros_like(slow)
    expected = slow.clone()
    sgd = torch.optim.SGD([expected], lr=0.7, momentum=0.5)
    for gradient in torch.arange(12, dtype=torch.float64).view(4, 3):
        slow, kept = rule.message(slow, slow - gradient, kept)
        expected.grad = gradient.clone()
        sgd.step()
    torch.testing.assert_close(slow, expected)


@pytest.mark.integration
def test_the_metric_reaches_reports_comparisons_and_pages(tmp_path):
    shutil.copytree(ROOT / "topokit", tmp_path / "topokit")
    block = (ROOT / "topokit" / "analysis" / "README.md").read_text(encoding="utf-8").split("```")[1]
    _, metric, line = re.split(r"(?m)^# .*\n", block)
    for name, place, code in [
        ("report.py", "    @cached_property\n    def transient(", indent(metric, "    ")),
        ("lines.py", '@report_line("resistance"', line),
        ("lines.py", '*("steady distance",', '"relaxation time", '),
        ("table_rows.py", '"period": 1,', '"relaxation_time": 1.0, '),
    ]:
        file = tmp_path / "topokit" / "analysis" / name
        file.write_text(file.read_text("utf-8").replace(place, code + place, 1), "utf-8")
    subprocess.run([sys.executable, "-c", USE_THE_METRIC], cwd=tmp_path, check=True)


def follow_the_recipes(folder):
    assert len(BLOCKS) == PAGE.count("```python")
    for path, code in BLOCKS:
        file = folder / path
        before = file.read_text(encoding="utf-8") + "\n\n" if file.exists() else ""
        file.write_text(before + code, encoding="utf-8")
    package = folder / "topokit" / "topologies" / "__init__.py"
    next_import = "from topokit.topologies.random_graphs"
    text = package.read_text().replace(next_import, f"from topokit.topologies.prism import prism_graph\n{next_import}")
    package.write_text(text.replace("__all__ = [", '__all__ = [\n    "prism_graph",'))


@pytest.mark.slow
@pytest.mark.timeout(2400)
def test_the_recipes_pass_the_checks_of_make_test(tmp_path):
    clone = tmp_path / "clone"
    shutil.copytree(ROOT, clone, ignore=shutil.ignore_patterns(".*", "*.pyc", "build", "demo", "runs"))
    follow_the_recipes(clone)
    tests = [file for file in clone.glob("tests/**/test_*.py") if READS_A_REGISTRY.search(file.read_text("utf-8"))]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(str(clone / part) for part in (".", "trainer", "cli"))}
    environment.pop("FORK_SERVER_FILE", None)  # that server's ranks would lack the new entries
    commands = [
        ["docs/generate_cli.py"],
        ["docs/generate_algorithms.py"],
        ["docs/generate_gallery.py"],
        ["tests/reproductions/reproduce_topologies.py", "--quick"],
        ["-m", "ruff", "check", "."],
        ["-m", "ruff", "format", "--check", "."],
        [Path(sys.executable).with_name("lint-imports"), "--no-cache"],
        ["-m", "pytest", "-q", "-m", "not slow and not integration", *tests],
        ["-m", "mypy", "--exclude", "/callbacks/", "--no-warn-unused-configs"],
    ]
    for command in commands:
        done = subprocess.run([sys.executable, *command], cwd=clone, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
    assert "### prism" in (clone / "docs" / "gallery.md").read_text(encoding="utf-8")


def test_links_and_paths_exist():
    for path in re.findall(r"(?:\]\(|`)((?:docs|tests|topokit|trainer)/[\w./]*)", PAGE):
        assert (ROOT / path).exists() or path.endswith("_x.py"), path
