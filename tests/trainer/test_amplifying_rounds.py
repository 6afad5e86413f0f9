"""Training warns of rounds that amplify errors, whatever the schedule is called."""

import warnings

import pytest

from topokit import Schedule, design
from topokit_cli.main import main
from topokit_trainer.mixer.combinations import require_schedule

NAMELESS = Schedule.cyclic([W.to_dense() for W in design("chebyshev", 6, graph="path").rounds])


@pytest.mark.integration
@pytest.mark.parametrize(("algorithm", "is_refused"), [("dsgd", True), ("allreduce", False)])
def test_train_refuses_them_if_the_algorithm_gossips(tmp_path, capsys, algorithm, is_refused):
    NAMELESS.save(tmp_path / "own.json")
    options = ["--algorithm", algorithm, "--problem", "quadratic", "--steps", "2", "--out", str(tmp_path / "run")]
    assert main(["train", str(tmp_path / "own.json"), *options]) == (1 if is_refused else 0)
    assert ("more than double the differences" in "".join(capsys.readouterr())) == is_refused


@pytest.mark.integration
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_a_whole_period_gets_a_note_only_with_16_bits(capsys, dtype):
    assert main(["train", "chebyshev:graph=path", "-n", "6", "--steps", "2", "--dtype", dtype]) == 0
    assert ("amplify" in "".join(capsys.readouterr())) == (dtype == "bfloat16")


def test_a_mixer_warns_only_of_such_rounds():
    with pytest.warns(RuntimeWarning, match="single rounds of this schedule amplify"):
        require_schedule(NAMELESS, "round")
    with warnings.catch_warnings(action="error"):
        require_schedule(design("star", 6, weights="laplacian"), "round")
