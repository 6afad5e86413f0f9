"""The three ways to register the hook that docs/ddp.md shows."""

import re
from pathlib import Path

import pytest

from support.ddp import page
from support.processes.ranks import run_ranks

pytestmark = pytest.mark.integration

TEXT = (Path(__file__).parents[3] / "docs" / "ddp.md").read_text()
BLOCKS = re.findall(r"^```python\n(.*?)^```$", TEXT, re.DOTALL | re.MULTILINE)
LOADED = {page.plain: (), page.transformers: ("transformers.trainer",), page.lightning: ("lightning.pytorch",)}


@pytest.mark.dist
@pytest.mark.timeout(300)
@pytest.mark.parametrize("train", LOADED)
def test_ranks_learn_the_same_weights_from_a_seventh_of_the_bytes(train, tmp_path):
    block = dict(zip(LOADED, BLOCKS, strict=True))[train]
    first, second = run_ranks(page.with_block, 2, train, block, tmp_path, loaded=LOADED[train], timeout=280)
    loss, _, sent = first
    assert first == second
    assert loss < 0.1 * page.Regression()(page.INPUTS)["loss"]
    assert sent == pytest.approx(page.STEPS * 4 * 129 * 128 / 7, rel=0.05)
