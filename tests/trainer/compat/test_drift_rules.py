"""Corrected runs that topokit 0.10 has saved resume, although they hold no scale and no gain."""

import json

import numpy as np
import pytest

from support.gossip.workers import run_all
from support.released.corrected import ARCHIVE, RANKS, resumed, swept, without_scaling
from support.released.flattened import STEPS
from support.released.runs import SAVED_AT, unpack

pytestmark = pytest.mark.integration


@pytest.mark.dist
def test_mixers_continue_with_the_rule_of_a_new_run(tmp_path):
    folder = unpack(ARCHIVE, tmp_path)
    released = np.array([json.loads((folder / f"{rank}.json").read_text()) for rank in range(RANKS)])
    calls = {how: (resumed, folder, how) for how in ("torch.load", "dcp.load", "saved again")}
    found = run_all(RANKS, calls | {"scale_weights=False": (without_scaling,)}, timeout=300)
    np.testing.assert_allclose(found.pop("scale_weights=False"), released, atol=1e-6)
    np.testing.assert_allclose(found["torch.load"], released, atol=0.05)
    for how, weights in found.items():
        np.testing.assert_allclose(weights, found["torch.load"], atol=1e-6, err_msg=how)


def test_a_sweep_continues_as_the_release_did_and_a_new_one_keeps_its_own_rule(tmp_path):
    released = json.loads((unpack(ARCHIVE, tmp_path) / "sweep.json").read_text())
    new = swept(STEPS)
    assert new[1] != pytest.approx(released[1], rel=0.01)
    for name, expected in {"sweep": released, "new": new}.items():
        found = [swept(steps, out=tmp_path / name) for steps in (SAVED_AT, SAVED_AT + 3, STEPS)]
        assert found[-1] == pytest.approx(expected, rel=1e-4), name
