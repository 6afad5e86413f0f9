"""Both callbacks with ``split_batch=True`` on two fixed ranks, of which one is three times as fast."""

from collections import Counter
from importlib.util import find_spec

import numpy as np
import pytest

from support.callbacks.split_workers import EVERY, SAMPLES, STEPS, train_and_resume
from support.mixer.split import expected_weights
from support.processes.ranks import run_ranks

pytestmark = pytest.mark.integration

LOADED = {"transformers": "transformers.trainer", "lightning": "lightning.pytorch"}


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("library", LOADED)
def test_ranks_take_the_steps_of_one_machine_on_their_shares(library, tmp_path):
    if find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
    ranks = run_ranks(train_and_resume, 2, library, tmp_path, loaded=[LOADED[library]], timeout=300)
    recorded = [batches for (batches, _), _ in ranks]
    assert [[len(batch) for step, batch in own if step == 5] for own in recorded] == [[6, 6], [4]]
    assert Counter(n for own in recorded for _, batch in own for n in batch) == dict.fromkeys(range(SAMPLES), 2)
    steps = [
        [(step, step // EVERY, [n for at, batch in own if at == step for n in batch]) for step in range(STEPS)]
        for own in recorded
    ]
    for (batches, weights), (resumed_batches, resumed_weights) in ranks:
        np.testing.assert_allclose(weights, expected_weights(steps, EVERY), rtol=1e-6)
        np.testing.assert_allclose(resumed_weights, weights, rtol=1e-6)
        assert resumed_batches == [batch for batch in batches if batch[0] >= 3]
