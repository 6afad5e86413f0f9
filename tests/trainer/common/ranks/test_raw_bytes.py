"""Fingerprints of ranges of a tensor."""

from itertools import pairwise

import pytest
import torch

from topokit_trainer.common.ranks.raw_bytes import BLOCK_BYTES, range_fingerprints

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("length", [40, 3 * BLOCK_BYTES // 4, 5 * BLOCK_BYTES // 4 + 7])
def test_a_changed_value_changes_the_fingerprint_of_its_range_only(length):
    cuts = [0, 3, 3, 10, length // 3, length - 1, length]
    x = torch.zeros(length)
    before = range_fingerprints(x, cuts)
    edges = {edge + offset for edge in [*cuts, *range(0, length, BLOCK_BYTES // 4)] for offset in (-1, 0)}
    for place in edges - {-1, length}:
        changed = x.clone()
        changed[place] = 1
        differs = [old != new for old, new in zip(before, range_fingerprints(changed, cuts), strict=True)]
        assert differs == [start <= place < stop for start, stop in pairwise(cuts)]
