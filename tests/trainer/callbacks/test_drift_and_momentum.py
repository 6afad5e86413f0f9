"""The drift correction and shared momentum under both Trainers, against their equations."""

from importlib.util import find_spec

import numpy as np
import pytest

from support.callbacks import ordinary_runs
from support.callbacks.recorded_regression import SCHEDULE
from support.gossip.momentum import Case
from support.gossip.ordinary_loops import Equations
from support.gossip.workers import run_all

pytestmark = [pytest.mark.integration, pytest.mark.dist, pytest.mark.timeout(600)]

METHODS = [Case("drift", False, adam=True), *(Case(mixing, False) for mixing in ("drift", "mixed", "quasi-global"))]
CASES = [*METHODS, *(case._replace(special="overflow") for case in METHODS), METHODS[0]._replace(rounds=2)]


@pytest.mark.parametrize("module", ["transformers.trainer", "lightning.pytorch"])
def test_whole_and_resumed_runs_equal_the_equations(module, tmp_path):
    library = module.partition(".")[0]
    if find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
    calls = {
        (case, resumes): (getattr(ordinary_runs, library), case, tmp_path / str(number), resumes)
        for number, case in enumerate(CASES)
        for resumes in (False, True)
    }
    for (case, resumes), found in run_all(2, calls, loaded=(module,), timeout=500).items():
        mean = Equations(case, SCHEDULE).train(skips_scheduler=library == "transformers").mean(0)
        np.testing.assert_allclose(found, [mean, mean], atol=1e-10, err_msg=f"{case}, {resumes=}")
