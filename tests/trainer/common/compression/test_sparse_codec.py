"""Sparse messages against their equations, on awkward shapes and values, and with damaged bytes."""

from contextlib import suppress
from math import prod

import numpy as np
import pytest
import torch

from topokit.errors import TopokitError
from topokit.trees import gather, sparse_message_bytes
from topokit_trainer.common.compression import sparse_codec
from topokit_trainer.common.compression.codec import Piece
from topokit_trainer.common.compression.sparse_codec import SparseCodec
from topokit_trainer.common.specs import Sparsity

from support.oracles.sparse import sent_by

pytestmark = pytest.mark.integration

SHAPES = [(), (1,), (0, 5), (67, 131), (8, 768), (768, 8), (4099,), (6, 5, 3, 3), (1, 70, 65), (130, 1), (128, 64)]
SHAPES += [(67, 131), (768, 8), ()]  # tensors of one shape are searched together
GAP = 3  # columns between two tensors


def pieces_of(shapes, dtype=torch.float64, stack=0):
    pieces = []
    start = 0
    for shape in shapes:
        pieces.append(Piece(stack, slice(start, start + prod(shape)), torch.Size(shape), dtype))
        start += prod(shape) + GAP
    return pieces, start


def decoded(codec, message, like):
    rows = [torch.zeros_like(x[0]) for x in like]
    for stack, columns, values in codec.decode(message):
        assert values.all()
        rows[stack][columns] = values
    return rows


def check_round_trip(shapes, x, density, bits):
    pieces, _ = pieces_of(shapes, x.dtype)
    codec = SparseCodec(pieces, density, bits)
    messages = codec.encode([x])
    assert messages.shape == (len(x), codec.size)
    for row, message in zip(x.numpy(), messages, strict=True):
        expected = np.zeros(len(row))
        for piece in pieces:
            if piece.shape.numel():
                expected[piece.columns] = sent_by(row[piece.columns].reshape(piece.shape), density, bits).ravel()
        (found,) = decoded(codec, message, [x])
        precision = 4 * torch.finfo(x.dtype).eps + 1e-12
        np.testing.assert_allclose(found, expected, rtol=precision, atol=1e-12 * abs(row).max())


def numbers(kind, rng, shape):
    x = rng.standard_normal(shape)
    if kind == "ties":
        return np.round(2 * x) * np.pi
    if kind == "mostly zeros":
        return x * (rng.random(shape) < 0.01)
    return {"normal": x, "heavy tails": x**5, "constant": np.full(shape, -0.25), "huge": 1e37 * x}[kind]


KINDS = ["normal", "heavy tails", "ties", "mostly zeros", "constant", "huge"]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("density", "bits"), [(0.03125, 2), (0.4, 3), (1.0, 8), (1e-4, 2)])
def test_a_message_holds_the_quantized_largest_entries_of_each_tile(kind, density, bits):
    x = numbers(kind, np.random.default_rng(0), (2, pieces_of(SHAPES)[1]))
    check_round_trip(SHAPES, torch.from_numpy(x).float(), density, bits)


@pytest.mark.parametrize("seed", range(30))
def test_random_shapes_and_settings_round_trip(seed):
    rng = np.random.default_rng(seed)
    shapes = [tuple(rng.integers(1, 140, rng.integers(3)).tolist()) for _ in range(rng.integers(1, 5))]
    x = numbers(KINDS[seed % len(KINDS)], rng, (1, pieces_of(shapes)[1]))
    check_round_trip(shapes, torch.from_numpy(x), round(10 ** rng.uniform(-3, 0), 4), int(rng.integers(2, 9)))


@pytest.mark.parametrize("kind", ["normal", "ties", "mostly zeros"])
@pytest.mark.parametrize("density", [0.05, 1.0])
def test_the_selection_for_gpus_and_in_small_bands_is_the_same(monkeypatch, kind, density):
    monkeypatch.setattr(sparse_codec, "on_cpu", lambda _: False)
    monkeypatch.setattr(sparse_codec, "MAX_SEARCHED_ENTRIES", 4096)
    monkeypatch.setattr(sparse_codec, "tiling_of", sparse_codec.tiling_of.__wrapped__)
    shapes = [(200, 140), (9, 70), (9000,), (9, 70)]
    x = numbers(kind, np.random.default_rng(1), (2, pieces_of(shapes)[1]))
    check_round_trip(shapes, torch.from_numpy(x), density, 2)


def test_zeros_are_not_sent_and_stacks_keep_their_dtypes():
    single, width = pieces_of([(64, 64)], torch.float32, stack=0)
    double, _ = pieces_of([(64, 64)], torch.float64, stack=2)
    stacks = [torch.zeros(1, width), torch.zeros(1, 0), torch.zeros(1, width, dtype=torch.float64)]
    stacks[2][0, 7] = 1 + 2**-40
    codec = SparseCodec(single + double, 0.03125, 2)
    entries = [(stack, columns.tolist(), v.tolist()) for stack, columns, v in codec.decode(codec.encode(stacks)[0])]
    assert entries == [(0, [], []), (2, [7], [1 + 2**-40])]


def test_values_that_cancel_in_their_bin_are_not_sent():
    codec = SparseCodec(pieces_of([(4,)])[0], 1.0, 2)
    (entries,) = codec.decode(codec.encode([torch.tensor([[-4.0, -3.0, 3.0, 5.0]], dtype=torch.float64)])[0])
    assert entries.columns.tolist() == [0, 3]


@pytest.mark.parametrize("shape", [(50257, 768), (4099, 4099), (8, 768), (1 << 22,)])
@pytest.mark.parametrize(("density", "position_bits"), [(0.03125, 7.1), (0.015625, 8.1), (0.002, 11.1)])
def test_sizes_are_near_the_entropy_and_as_the_planner_estimates(shape, density, position_bits):
    size = SparseCodec(pieces_of([shape], torch.float32)[0], density, 2).size
    slots = sparse_codec.tiling_of(shape, density).capacity
    assert 8 * (size - 19) / slots <= position_bits + 2  # without the levels, and the rounding to whole bytes
    if density > 0.01:  # every tile then holds a whole number of entries, or nearly so
        assert size == pytest.approx(sparse_message_bytes(prod(shape), density), rel=0.002, abs=2)
    assert (Sparsity().density, Sparsity().bits) == (gather.DEFAULT_DENSITY, gather.DEFAULT_VALUE_BITS)


@pytest.mark.parametrize("density", [0.03125, 0.6])
def test_damaged_messages_are_refused_or_stay_within_the_model(density):
    pieces, width = pieces_of([(20, 30), (50,)], torch.float32)
    codec = SparseCodec(pieces, density, 2)
    rng = np.random.default_rng(2)
    (message,) = codec.encode([torch.from_numpy(rng.standard_normal((1, width))).float()])
    accepted = 0
    for _ in range(400):
        damaged = message.clone()
        damaged[rng.integers(codec.size, size=rng.integers(1, 4))] = int(rng.integers(256))
        with suppress(TopokitError):
            ((_, columns, values),) = codec.decode(damaged)
            assert values.isfinite().all()
            assert sorted(set(columns.tolist()) & set(range(width))) == columns.tolist()
            accepted += 1
    assert 0 < accepted < 400
