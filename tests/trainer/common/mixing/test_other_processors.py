"""Hosts need not be alike: what all holders of the same bytes compute is the same to the bit on any processor."""

import pytest
import torch

from topokit_trainer.common.compression import make_compressor

from support.devices import other_processor
from support.oracles.compressors import DTYPES, EXACT, RANDOM, normal

SHAPES = {"qsgd:15,100": (260, 257)}  # long enough for the compiled kernels
ROWS = 3


def packed_rows():
    """Rows of every compressor and number type, packed here."""
    for dtype in DTYPES.values():
        for text in EXACT + RANDOM:
            shape = SHAPES.get(text, (31, 37))
            compressor, draws = make_compressor(text)(shape, dtype), list(range(ROWS))
            packed = compressor.encode(normal(ROWS, compressor.columns, dtype=dtype), draws)
            yield "decoded", text, normal(ROWS, compressor.columns, seed=1, dtype=dtype), packed, draws, shape


def ends_of_links():
    """What both ends have sent, and the directions that they had."""
    rank, lengths, links = 2, [3, 50, 7, 400], 200
    for dtype in (torch.float64, torch.float32):
        sides = [normal(links, rank * sum(lengths), seed=seed, dtype=dtype) for seed in range(3)]
        sides[1][0] = sides[0][0]  # nothing to go by: the old directions stay
        yield "turned", rank, lengths, *sides


@pytest.mark.slow  # a new process that compiles everything
def test_copies_and_directions_are_the_same_bits_on_unlike_hosts(tmp_path):
    calls = [*packed_rows(), *ends_of_links()]
    instructions, there = other_processor.elsewhere(tmp_path, calls)
    assert instructions == "DEFAULT"
    for (name, *arguments), found in zip(calls, there, strict=True):
        for mine, theirs in zip(getattr(other_processor, name)(*arguments), found, strict=True):
            assert torch.equal(mine, theirs), (name, arguments[0], mine.dtype)
