"""Bits, integers and places as bytes: against strings of bits and Python's long integers, on both ways to pack."""

from math import ceil, comb, log2

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from topokit_trainer.common.compression import bits as module
from topokit_trainer.common.compression.bits import (
    bits_for_positions,
    bytes_of,
    pack_positions,
    unpack_positions,
    view_bytes_as,
)


@pytest.fixture(params=["numpy", "torch"])
def way(request, monkeypatch):
    """NumPy's packing, as on the CPU, and that of PyTorch's operations, as on other devices."""
    if request.param == "torch":
        monkeypatch.setattr(module, "on_cpu", lambda x: False)
    return request.param


def bytes_by_hand(bits):
    """The bytes of a row of bits, the first lowest, through one long integer."""
    number = sum(int(bit) << place for place, bit in enumerate(bits))
    return list(number.to_bytes(ceil(len(bits) / 8), "little"))


def test_bits_are_packed_least_significant_first(way):
    rng = np.random.default_rng(0)
    for rows, count in ((0, 9), (1, 1), (3, 7), (2, 8), (4, 41)):
        bits = rng.random((rows, count)) < 0.5
        packed = module.pack_bits(torch.from_numpy(bits))
        assert (packed.dtype, packed.shape) == (torch.uint8, (rows, ceil(count / 8)))
        assert packed.tolist() == [bytes_by_hand(row) for row in bits]
        assert (module.unpack_bits(packed, count).numpy() == bits).all()
        signs = torch.from_numpy(np.where(bits, -1.0, 0.0))
        assert torch.equal(module.pack_signs(signs), packed)
        assert (module.signs_from_bits(module.unpack_bits(packed, count)).numpy() == np.where(bits, -1, 1)).all()


@pytest.mark.parametrize(
    ("kind", "width"), [(torch.uint8, 1), (torch.uint8, 8), *((torch.int64, width) for width in (1, 8, 9, 24, 32))]
)
def test_integers_of_any_width_are_packed_in_planes(way, kind, width):
    rng = np.random.default_rng(width)
    for rows, count in ((3, 5), (1, 16), (2, 1), (0, 4)):
        values = rng.integers(2**width, size=(rows, count))
        values.flat[:2] = 2**width - 1
        packed = module.pack_integers(torch.from_numpy(values).to(kind), width)
        assert packed.shape == (rows, width, ceil(count / 8))
        for row, planes in zip(values.tolist(), packed.tolist(), strict=True):
            assert planes == [bytes_by_hand([value >> place & 1 for value in row]) for place in range(width)]
        assert (module.unpack_integers(packed, count).numpy() == values).all()


def elias_fano_by_hand(places, d, low):
    """Low bits plane by plane, and then for each place as many zeros as its high part is above the last, and a one."""
    bits = [place >> plane & 1 for plane in range(low) for place in places]
    at = 0
    for place in places:
        bits += [0] * ((place >> low) - at) + [1]
        at = place >> low
    return bits + [0] * (((d - 1) >> low) - at)


def bits_by_hand(k, d):
    """The least of a bit for each, and what Elias-Fano coding takes."""
    return min(d, *(k * low + k + ((d - 1) >> low) for low in range(60)))


@settings(max_examples=40, deadline=None)
@given(data=st.data(), d=st.integers(1, 300))
def test_positions_use_elias_fano_coding_where_that_is_shortest(data, d):
    k = data.draw(st.integers(1, d))
    places = sorted(data.draw(st.permutations(range(d)))[:k])
    packed = pack_positions(torch.tensor([places]), d)
    assert unpack_positions(packed, k, d).tolist() == [places]
    assert bits_for_positions(k, d) == bits_by_hand(k, d)
    assert packed.shape == (1, ceil(bits_by_hand(k, d) / 8))
    choices = [elias_fano_by_hand(places, d, low) for low in range(10)] + [[place in places for place in range(d)]]
    assert packed[0].tolist() in [bytes_by_hand(bits) for bits in choices if len(bits) == bits_by_hand(k, d)]


@pytest.mark.parametrize(("k", "d"), [(1, 1), (5, 5), (1, 1000), (30, 1000), (400, 1000), (999, 1000)])
def test_positions_of_several_rows_round_trip(way, k, d):
    rng = np.random.default_rng(k)
    places = np.sort(np.stack([rng.permutation(d)[:k] for _ in range(4)]), axis=1)
    places[0], places[1] = np.arange(k), np.arange(d - k, d)  # as far to one side as they can be
    packed = module.pack_positions(torch.from_numpy(places), d)
    assert packed.shape == (4, ceil(bits_by_hand(k, d) / 8))
    assert (module.unpack_positions(packed, k, d).numpy() == places).all()
    for row in range(4):
        assert torch.equal(pack_positions(torch.from_numpy(places[row : row + 1]), d), packed[row : row + 1])
    assert unpack_positions(packed[:0], k, d).shape == (0, k)


def test_packed_positions_are_near_the_entropy_bound():
    for k in range(1, 1000, 25):
        assert log2(comb(1000, k)) <= bits_for_positions(k, 1000) <= min(k * (2 + log2(1000 / k)) + 1, 1000)


def test_numbers_are_read_from_unaligned_bytes():
    x = torch.randn(3, 5, dtype=torch.float64)
    for rows in (slice(0, 3), slice(1, 2), slice(0, 0)):
        for offset in (0, 1, 3):
            packed = torch.zeros(3, 50, dtype=torch.uint8)
            packed[:, offset : offset + 40] = bytes_of(x)
            assert torch.equal(view_bytes_as(packed[rows, offset : offset + 40], torch.float64), x[rows])
    assert bytes_of(x[:, 1:2]).tolist() == [list(np.float64(row[1]).tobytes()) for row in x]
