"""Whole models, packed tensor by tensor or as one."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
import torch
from torch import nn

from topokit_trainer.common import batches
from topokit_trainer.common.compression import Codec, make_compressor
from topokit_trainer.common.compression.codec import Piece, draw_segment_seeds
from topokit_trainer.common.seeding import keyed_generator
from topokit_trainer.runner.compressed_messages import split_for_compression
from topokit_trainer.runner.local.models.stacks import NodeStacks

from support.oracles.compressors import DTYPES, EACH, normal, round_trip


def stacks():
    model = nn.Sequential(nn.Linear(40, 30), nn.Linear(30, 10))
    model[1].double()
    names = [["0.weight", "0.bias", "1.weight"], ["1.bias"]]
    return NodeStacks(model, 3, names)


@pytest.mark.parametrize(
    "text", ["identity", "sign", "qsgd:4", "top-k:0.1+sign", "rand-k:0.2", "low-rank:2", "rotated-sign"]
)
@pytest.mark.parametrize("by", ["tensor", "model"])
def test_models_are_packed_tensor_by_tensor_or_whole(text, by):
    nodes, make = stacks(), make_compressor(text)
    codec = Codec(split_for_compression(nodes, by), make, seed=5)
    kinds = [stack.dtype for stack in nodes.stacks]
    assert kinds == [torch.float32, torch.float64, torch.float64]
    columns = {  # what is compressed together: stack, columns, shape
        "tensor": [(0, slice(0, 1200), (30, 40)), (0, slice(1200, 1230), (30,)), (1, slice(0, 300), (10, 30))],
        "model": [(0, slice(0, 1230), (1230,)), (1, slice(0, 300), (300,))],
    }[by] + [(2, slice(0, 10), (10,))]
    parts = [make(shape, kinds[stack]) for stack, _, shape in columns]
    assert codec.size == sum(part.size for part in parts)
    assert codec.contraction == min(part.contraction for part in parts)
    values = [normal(4, stack.shape[1], seed=k, dtype=stack.dtype) for k, stack in enumerate(nodes.stacks)]
    keys = [(0, 0, 3), (1, 0, 3), (2, 0, 3), (0, 1, 3)]
    packed = codec.encode(values, keys)
    assert packed.shape == (4, codec.size)
    targets = [torch.zeros(6, value.shape[1], dtype=value.dtype) for value in values]
    codec.add_(targets, torch.tensor([5, 0, 2, 3]), packed, keys)
    for number, ((stack, where, _), part) in enumerate(zip(columns, parts, strict=True)):
        for row, key in enumerate(keys):
            draw = draw_segment_seeds(5, len(parts), *key)[number]
            expected = round_trip(part, values[stack][row : row + 1, where], [draw])[0]
            assert torch.equal(targets[stack][(5, 0, 2, 3)[row], where], expected)
    assert all((target[[1, 4]] == 0).all() for target in targets)


@pytest.mark.parametrize("seed", [0, 5, 2**40])
def test_seeds_are_those_that_stored_runs_have_drawn(seed):
    expected = keyed_generator(seed, "compression", 3, 0, 7).integers(2**63 - 1, size=1000)
    assert draw_segment_seeds(seed, 1000, 3, 0, 7) == expected.tolist()


def test_a_sender_draws_the_seeds_of_its_messages_once():
    codec = Codec([Piece(0, slice(0, 8), torch.Size([8]), torch.float32)], make_compressor("rotated-sign"), seed=5)
    codec.seeds_of_row = Mock(wraps=codec.seeds_of_row)
    values = [normal(2, 8, seed=0, dtype=torch.float32)]
    for round_number in range(3):
        keys = [(0, 0, round_number), (1, 0, round_number)]
        codec.decode(codec.encode(values, keys), keys, values)
    assert codec.seeds_of_row.call_count == 3 * 2


@pytest.mark.parametrize(("text", "dtype"), [*EACH, ("int:4", "float32")])
@pytest.mark.parametrize("rows", [[0, 1], [2, 0]])
def test_tensors_in_batches_get_the_bytes_and_values_that_they_get_alone(text, dtype, rows, monkeypatch):
    monkeypatch.setattr(batches, "MAX_CPU_BATCH_VALUES", 14_000)  # the wide matrices need several batches
    dtype, make, keys = DTYPES[dtype], make_compressor(text), [(0, 7), (1, 7)]
    pieces = []
    for number, shape in enumerate(map(torch.Size, [(8, 275), (275, 8), (13,), (8, 275)] * 2)):
        start = 2203 * number
        pieces.append(Piece(0, slice(start, start + shape.numel()), shape, dtype))
    x = normal(2, 2203 * len(pieces), dtype=dtype)
    target = normal(max(rows) + 1, x.shape[1], seed=1, dtype=dtype)
    expected = target.clone()
    parts = []
    for number, piece in enumerate(pieces):
        compressor = make(piece.shape, dtype)
        draws = [draw_segment_seeds(5, len(pieces), *key)[number] for key in keys]
        parts.append(compressor.encode(x[:, piece.columns], draws))
        expected[rows, piece.columns] += compressor.decode(parts[-1], draws)

    codec = Codec(pieces, make, seed=5)
    packed = codec.encode([x], keys)
    codec.add_([target], None if len(target) == len(rows) else torch.tensor(rows), packed, keys)
    assert torch.equal(packed, torch.cat(parts, dim=1))
    assert torch.equal(target, expected)
