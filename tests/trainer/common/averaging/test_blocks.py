"""Rounds that work in blocks, and in reused buffers, give the results of the plain formulas."""

from contextlib import suppress
from itertools import permutations, product

import numpy as np
import pytest
import torch

from topokit import design
from topokit_trainer.common.averaging import node_state, replicas
from topokit_trainer.common.averaging.acid import AcidDynamics
from topokit_trainer.common.averaging.channels import ChannelPlans
from topokit_trainer.common.averaging.engine import RoundEngine
from topokit_trainer.common.averaging.node_state import NodeState
from topokit_trainer.common.compression import Codec, codec, make_compressor
from topokit_trainer.common.mixing import consensus
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.teleportation import TokenMovePlan
from topokit_trainer.common.transport.exchange import Exchange

COLUMNS = 700


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(consensus, "CACHED_VALUES", 16)
    monkeypatch.setattr(replicas, "BLOCK_VALUES", 256)
    monkeypatch.setattr(codec, "MAX_CPU_BATCH_VALUES", 0)
    torch.manual_seed(0)


def randn(rows):
    return torch.randn(rows, COLUMNS, dtype=torch.float64)


@pytest.mark.parametrize("senders", [[0, 1, 2, 3], [0, 2], [1, 2], [3], []])
def test_a_compressed_round_follows_its_equations(senders):
    ring = design("ring", 4)
    start = randn(1)
    change = randn(4)
    change[senders] *= 1.5
    x = start + change
    signs = Codec(codec.one_piece_per_stack([x]), make_compressor("sign"), 0)
    engine = RoundEngine(ring, Exchange(World()))
    estimates = replicas.Replicas(ChannelPlans(ring, World()), signs, engine, [start[0]], triggered=True)
    hats = start.repeat(4, 1)
    hats[senders] += (change.sign() * change.abs().mean(1, keepdim=True))[senders]
    expected = x + torch.from_numpy(ring.round(0).to_dense()) @ hats - hats
    for block, step in estimates.exchange([x], 0, limit=1.5 * COLUMNS):
        block.add_(step)
    assert torch.allclose(x, expected, rtol=0, atol=1e-12)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_signs_of_a_long_row(dtype):
    x = torch.randn(2, (1 << 18) + 13).to(dtype)
    compressor = make_compressor("sign")(x.shape[1:], dtype)
    packed = compressor.encode(x, [0, 0])
    assert torch.equal(packed[1:], compressor.encode(x[1:], [0]))
    decoded = compressor.decode(packed, [0, 0])
    torch.testing.assert_close(decoded, x.double().abs().mean(1, keepdim=True).copysign(x).to(dtype))
    target = x.new_ones(3, x.shape[1])
    compressor.add_(target, torch.tensor([2, 0]), packed, [0, 0])
    assert torch.equal(target[[2, 0]], 1 + decoded)
    assert (target[1] == 1).all()


def test_small_models_of_many_nodes_are_not_split(monkeypatch):
    monkeypatch.setattr(consensus, "CACHED_VALUES", 1 << 18)
    assert len(consensus.cached_blocks(torch.empty(1024, 7850))) == 1


def test_tokens_mix_in_place_wherever_they_move():
    matrix = design("star", 3).round(0)
    tokens = randn(3)
    expected = torch.from_numpy(matrix.to_dense()) @ tokens
    for after, token in product(permutations(range(4), 3), range(3)):
        rank = after[token]
        plan = TokenMovePlan(matrix, np.arange(3), np.array(after), rank)
        row = tokens[[rank]] if rank < 3 else randn(1) * torch.nan
        assert plan.is_in_place
        plan.mix_into_(row, row[: int(rank < 3)], tokens[sorted(plan.parameter_route.receives)])
        assert torch.allclose(row[0], expected[token], rtol=0, atol=1e-12)


@pytest.mark.parametrize("dynamics", [AcidDynamics(), AcidDynamics(0.7, 0.5, 0.9)])
def test_steps_and_exchanges_interleave_in_two_buffers(dynamics):
    model = randn(1)
    state = NodeState([model], dynamics, 1.0)
    x, tilde = model.clone(), model.clone()
    buffers = set()

    def take_steps(count):
        for change in randn(count):
            state.add_step([model.add_(change)])
            x.add_(change)
            tilde.add_(change)
            assert torch.allclose(model, x, rtol=0, atol=1e-10)
            buffers.add(state.step_start[0].data_ptr())

    for before, during, outcome in torch.randint(3, (60, 3)).tolist():
        take_steps(before)
        with suppress(ConnectionError), state.sending() as sent:
            partner = randn(1)
            difference = x - partner
            take_steps(during)
            if outcome == 0:
                raise ConnectionError
            state.average(sent, [partner])
            x -= dynamics.alpha * difference
            tilde -= dynamics.alpha_tilde * difference
            approach = (tilde - x) * (1 - np.exp(-2 * dynamics.eta)) / 2
            x += approach
            tilde -= approach
        assert torch.equal(state.step_start[0], model)
    assert len(buffers) == 2


@pytest.mark.integration
@pytest.mark.parametrize(("out", "copy"), [(0, None), (2, None), (3, None), (0, 1), (2, 1), (3, 1)])
def test_the_kernel_may_overwrite_its_inputs(out, copy, monkeypatch):
    monkeypatch.setattr(node_state, "_suits_kernel", lambda x: True)
    rows = randn(4).float()
    expected = rows.clone()
    expected[[out, copy or out]] = rows[0] + 0.3 * (rows[1] - rows[2])
    node_state.add_difference(rows[0], 0.3, rows[1], rows[2], rows[out], copy and rows[copy])
    assert torch.equal(rows, expected)


def test_steps_in_half_precision_keep_the_digits_of_an_averaging():
    model = torch.ones(1, dtype=torch.bfloat16)
    state = NodeState([model], AcidDynamics(), 1.0)
    state.average([model], [model + 2**-7])
    for _ in range(2):
        state.add_step([model.add_(1)])
    assert state.midpoint()[0].item() == 3 + 2**-8
