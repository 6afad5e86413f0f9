"""An algorithm of the user's own, in a file that topokit does not know: the example of the documentation."""

import json
import re
import sys
from pathlib import Path

import numpy as np
import pytest

from topokit import design, design_matrix
from topokit.errors import InputError
from topokit_trainer import Trainer, train
from topokit_trainer.runner.algorithms import make_algorithm

from support.cases.problems import blobs, linear, settings
from support.processes.ranks import run_ranks
from support.runner.workers import final_parameters, train_all

pytestmark = pytest.mark.integration

PAGE = Path(__file__).parents[4] / "docs" / "algorithms.md"
RING, BETA = design("ring", 6), 0.3
PARTS = {"model": linear, "data": blobs()}
OWN = f"damped:Damped,beta={BETA}"


@pytest.fixture(autouse=True)
def module(tmp_path, monkeypatch):
    (example,) = re.findall(r"^```python\n(# damped\.py\n.*?)^```$", PAGE.read_text(), re.DOTALL | re.MULTILINE)
    more = (
        "class Needy(Damped):\n    options = ()\n    def __init__(self, warmup, *, smooth=True):\n        pass\n"
        "class Idle(Algorithm):\n    pass\n"
        "def function():\n    pass\n"
    )
    (tmp_path / "damped.py").write_text(example + more)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "damped", raising=False)


def expected(**changes):
    """D-SGD with the matrix (1 - beta) I + beta W, which is the same."""
    matrix = (1 - BETA) * np.eye(6) + BETA * RING.round(0).to_dense()
    trainer = Trainer(design_matrix(matrix), settings(algorithm="dsgd", **changes), **PARTS)
    trainer.run()
    return final_parameters(trainer)


@pytest.mark.dist
def test_a_custom_algorithm_runs_like_a_built_in_one():
    runs = [(RING, settings(algorithm=OWN, steps=8, momentum=0.9, local_steps=steps)) for steps in (1, 2)]
    results = run_ranks(train_all, 3, runs, PARTS)
    for number, (_, config) in enumerate(runs):
        found = np.concatenate([result[number][0] for result in results])
        wanted = expected(steps=8, momentum=0.9, local_steps=config.local_steps)
        np.testing.assert_allclose(found, wanted, rtol=0, atol=1e-12)
        assert np.ptp(wanted, axis=0).max() > 1e-3, "nodes differ, so that mixing matters"


def test_a_custom_algorithm_resumes_from_a_checkpoint(tmp_path):
    config = settings(algorithm=OWN, out=tmp_path / "run", checkpoint_every=5)
    train_all([(RING, config)], PARTS, stop_after=13)
    assert json.loads((tmp_path / "run" / "config.json").read_text())["algorithm"] == OWN
    again = Trainer(RING, config, **PARTS)
    assert again.progress.step == 10
    again.run()
    np.testing.assert_allclose(final_parameters(again), expected(), rtol=0, atol=1e-12)
    with pytest.raises(InputError, match="algorithm"):
        Trainer(RING, settings(algorithm="damped:Damped,beta=0.4", out=tmp_path / "run"), **PARTS)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"algorithm": "damped:Missing"}, "--algorithm damped:Missing cannot be imported: module 'damped' has no"),
        ({"algorithm": "no_such:Damped"}, "--algorithm no_such:Damped cannot be imported: No module named 'no_such'"),
        (
            {"algorithm": "damped:function"},
            "--algorithm damped:function must be a class derived from .*Algorithm, not <f",
        ),
        ({"algorithm": "damped:Idle"}, "damped:Idle is abstract: it must implement step$"),
        ({"algorithm": "damped:Damped,gamma=1"}, "damped:Damped has no setting 'gamma'; its settings are: beta$"),
        ({"algorithm": "damped:Damped,local_steps=2"}, "has no setting 'local_steps'; its settings are: beta$"),
        ({"algorithm": "damped:Needy,smooth=no"}, "needs a value for 'warmup'; its settings are: warmup, smooth$"),
        ({"algorithm": "damped:Damped", "order": "cta"}, "--order only applies to dsgd; damped:Damped would ignore it"),
        (
            {"algorithm": "damped:Needy,warmup=2", "local_steps": 2},
            "--local-steps only applies to .*dsgd, .* ignore it",
        ),
    ],
)
def test_unsupported_settings_are_refused_with_a_reason(changes, message):
    with pytest.raises(InputError, match=message):
        make_algorithm(settings(**changes))


def test_an_attribute_must_not_hide_a_method():
    from damped import Damped

    class TwoRounds(Damped):
        def __init__(self, local_steps):
            self.rounds = 2

    with pytest.raises(InputError, match=r"TwoRounds sets self\.rounds, which hides the method"):
        make_algorithm(settings(algorithm=TwoRounds))


def test_train_takes_the_class_and_the_name_of_a_topology():
    from damped import Damped

    def with_beta(beta):
        class Local(Damped):
            options = ()

            def __init__(self):
                super().__init__(local_steps=1, beta=beta)

        return settings(algorithm=Local)

    first, second = with_beta(BETA), with_beta(1.0)  # two classes of one name must not be confused
    losses = [train("ring", config, nodes=6, **PARTS).final["loss"] for config in (first, second)]
    assert losses[0] == train(RING, settings(algorithm=OWN), **PARTS).final["loss"] != losses[1]
    assert settings(algorithm=Damped).algorithm == "damped:Damped"
