"""Sparse outer steps against their equations: on virtual nodes, on ranks, along trees and around blocked pairs."""

from fractions import Fraction

import numpy as np
import pytest
import torch
from torch import nn

from topokit import design
from topokit.errors import InputError
from topokit.trees import Tree
from topokit.trees.gather import gather_routes
from topokit_trainer.common.averaging.engine import RoundEngine
from topokit_trainer.common.averaging.gather import SparseGather
from topokit_trainer.common.averaging.interface import ExchangeBlock
from topokit_trainer.common.compression import make_compressor
from topokit_trainer.common.outer import OuterSteps
from topokit_trainer.common.parameters.layout import Layout
from topokit_trainer.common.parameters.rows import ParameterRows
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.transport.exchange import Exchange
from topokit_trainer.gossip import GossipMixer, OuterStep

from support.cases.algorithms import case_of
from support.gossip.workers import run_all
from support.mixer.isotropic import EVERY, STEPS, model_of, noise, take_steps
from support.mixer.sparse import TURNS, behind_firewalls, by_equations, gather_rows, with_a_frozen_layer
from support.mixer.trees import random_trees
from support.oracles.sparse import sparse_round
from support.oracles.trees import gather_uploads
from support.processes.blocked_pairs import connected_pairs
from support.processes.ranks import run_ranks
from support.runner.workers import final_parameters

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("method", ["sparseloco", "sparse-isoloco"])
@pytest.mark.parametrize(("compressor", "settings"), [(None, ()), ("sparse:0.3,4,0.5", (0.3, 4, 0.5))])
@pytest.mark.parametrize("nodes", [2, 5])
def test_virtual_nodes_follow_the_equations(method, compressor, settings, nodes):
    weights, _, _ = gather_rows(design("complete", nodes), method, compressor)
    assert (weights == weights[0]).all()
    np.testing.assert_allclose(weights[0], by_equations(nodes, "iso" in method, settings), atol=1e-10)


def steps_of_rows(nodes, width, dtype=torch.float32):
    rows = ParameterRows([nn.Parameter(torch.linspace(1, 2, width, dtype=dtype))])
    schedule = design("complete", nodes)
    step = OuterStep("sparseloco")
    x = rows.stacks[0].repeat(nodes, 1)
    averaging = step.averaging(schedule, RoundEngine(schedule, Exchange(World())), None, None)
    return x, OuterSteps(step, 1, [x], averaging, Layout.of_rows(rows, None))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_nodes_without_an_update_do_not_count_as_senders(dtype):
    x, outer = steps_of_rows(4, 256, dtype)
    expected = x.clone()
    x[2, 0] += 0.5
    expected[:, 0] += 0.5  # not a quarter of it
    for steps in range(1, 4):
        outer.after(steps, [x])
        assert torch.equal(x, expected)
        assert not outer.errors[0].any()


@pytest.mark.parametrize("width", [33, 64, 256])
def test_two_entries_are_sent_exactly(width):
    x, outer = steps_of_rows(2, width, torch.float64)
    expected = x.clone()
    x[:, :2] += torch.tensor([0.5, -0.25])
    expected[:, :2] += torch.tensor([0.5, -0.25])
    outer.after(1, [x])
    torch.testing.assert_close(x, expected)


def test_a_large_embedding_is_streamed_in_ranges_of_rows_and_unused_rows_stay(monkeypatch):
    monkeypatch.setattr("topokit_trainer.common.parameters.layout.BLOCK_VALUES", 5000)
    model = nn.Embedding(211, 70, dtype=torch.float64)
    nn.init.zeros_(model.weight)
    rows = ParameterRows(model.parameters())
    schedule = design("complete", 3)
    step = OuterStep("sparse-isoloco")
    x = rows.stacks[0].repeat(3, 1)
    averaging = step.averaging(schedule, RoundEngine(schedule, Exchange(World())), None, None)
    outer = OuterSteps(step, 1, [x], averaging, Layout.of_rows(rows, model))
    weights = x[:, : 211 * 70].unflatten(1, (211, 70))
    gradients = np.random.default_rng(0).standard_normal((3, 211, 70))
    gradients[:, 3:150] = 0
    weights -= torch.from_numpy(gradients)
    outer.after(1, [x])
    expected = np.concatenate([sparse_round(part, 0)[0] for part in np.split(gradients, [70, 140], axis=1)])
    np.testing.assert_allclose(weights[2], -expected, atol=1e-12)
    assert not weights[:, 3:150].any()


def test_an_outer_gradient_that_overflows_does_not_poison_the_error_buffer():
    x, outer = steps_of_rows(2, 64)
    x[0, 0] = 3e38
    outer.after(1, [x])
    x[0, 0] = -3e38
    outer.after(2, [x])
    assert x.isfinite().all()
    assert outer.errors[0].isfinite().all()


def test_a_node_with_nan_returns_to_its_last_outer_step():
    trainer = case_of("sparse-isoloco", steps=12, perturb=0.0, outer_overlap=0)
    trainer.observers.append(lambda row: row["step"] == 0 and trainer.nodes.parameters[0][1].fill_(np.nan))
    with pytest.warns(RuntimeWarning, match="node 1 had NaN or Inf parameters"):
        trainer.run()
    assert np.isfinite(final_parameters(trainer)).all()


class Wires:
    """The membership and the transport of one of several ranks in this process; `cut` loses all messages."""

    def __init__(self, rank, nodes, queues, cut):
        self.world = World(rank, nodes)
        self.living = nodes
        self._queues = queues
        self._cut = cut

    def count_bytes(self, size):
        pass

    def start(self, sends, receives):
        for peer, message in sends:
            pair = (self.world.rank, peer)
            self._queues.setdefault(pair, []).append(None if pair == self._cut else message)
        return lambda: [self._queues[peer, self.world.rank].pop(0) for peer, _ in receives]


def test_a_message_that_is_lost_in_part_is_left_out_by_the_nodes_behind_the_loss():
    path = Tree(Fraction(1, 3), (-1, 0, 1, 2))
    star = Tree(Fraction(2, 3), (3, 3, 3, -1))
    gradients = np.random.default_rng(0).standard_normal((4, 640))
    rows = ParameterRows([nn.Parameter(torch.zeros(640, dtype=torch.float64))])
    (shape,) = Layout.of_rows(rows, None).fragments([640], 1, by_tensor=True)
    values = torch.tensor(gradients)
    queues = {}
    runs = []
    for rank in range(4):
        wires = Wires(rank, 4, queues, cut=(1, 2))
        block = ExchangeBlock(
            0, 0, shape, [torch.float64], 1, [values[rank : rank + 1]], [torch.zeros_like(values[:1])]
        )
        runs.append(SparseGather(wires, [path, star], None).run(wires, block, 0))
    for _ in range(4):
        for run in runs:
            next(run, None)
    assert not any(queues.values())
    for rank, senders in enumerate([gradients, gradients, gradients[2:], gradients[2:]]):
        np.testing.assert_allclose(values[rank], sparse_round(senders, 0 * senders)[0], atol=1e-12)


SCHEDULES = {
    "direct": design("ring", 4),
    "direct, 2 nodes per rank": design("ring", 8),
    "trees": random_trees(4, 3, 0),
    "trees, 3 nodes per rank": random_trees(12, 3, 1),
}
STREAMED = OuterStep("sparse-isoloco", fragments=2, overlap=2)


@pytest.fixture(scope="module")
def on_ranks():
    calls = {
        (name, overlap): (gather_rows, schedule, "sparseloco", None, True, overlap)
        for name, schedule in SCHEDULES.items()
        for overlap in (0, 2)
    }
    calls["bfloat16"] = with_a_frozen_layer, torch.bfloat16
    calls["streamed"] = take_steps, STREAMED, "sparse:0.3"
    calls["resumed"] = take_steps, STREAMED, "sparse:0.3", False, 7
    return run_all(4, calls)


@pytest.mark.dist
@pytest.mark.parametrize("overlap", [0, 2])
@pytest.mark.parametrize("name", SCHEDULES)
def test_ranks_match_virtual_nodes_bit_for_bit(on_ranks, name, overlap):
    virtual, per_node, _ = gather_rows(SCHEDULES[name], overlap=overlap)
    weights, counted, _ = zip(*on_ranks[name, overlap], strict=True)
    np.testing.assert_array_equal(np.concatenate(weights), virtual)
    np.testing.assert_allclose(virtual[0], by_equations(len(virtual)), atol=1e-10)
    assert counted == (per_node,) * 4


@pytest.mark.dist
@pytest.mark.parametrize("name", SCHEDULES)
def test_each_rank_receives_each_message_once_and_forwarded_copies_count(on_ranks, name):
    nodes = SCHEDULES[name].nodes
    _, (per_node, *_), sent = zip(*on_ranks[name, 0], strict=True)
    message = per_node / (nodes - 1)
    assert sum(sent) == pytest.approx(nodes * 3 * message)
    if nodes == 4:
        np.testing.assert_allclose(sent, message * gather_uploads(gather_routes(4, SCHEDULES[name].trees)), rtol=0.05)


@pytest.mark.dist
def test_bfloat16_ranks_stay_equal_and_frozen_layers_are_not_sent(on_ranks):
    weights, frozen, sent = map(np.array, zip(*on_ranks["bfloat16"], strict=True))
    expected = by_equations(4)
    assert (weights == weights[0]).all()
    assert weights[0] @ expected > 0.9 * expected @ expected  # rounding changes which entries are the largest
    assert (frozen == 1).all()
    assert sent.shape == (4, TURNS)
    assert 0 < sent.min() == sent.max() < 3 * 0.015 * 4 * len(expected)


@pytest.mark.dist
def test_a_mixer_resumes_bit_for_bit_during_an_overlap(on_ranks):
    for whole, resumed in zip(on_ranks["streamed"], on_ranks["resumed"], strict=True):
        for name, values in whole.items():
            np.testing.assert_array_equal(resumed[name], values)


@pytest.mark.slow
@pytest.mark.dist
def test_each_shard_of_fsdp_is_a_tensor_of_its_own():
    """One shard is empty."""
    ranks = run_all(4, {"sharded": (take_steps, "sparseloco", "sparse:0.3", True)})["sharded"]
    for name, parameter in model_of(sharded=True).named_parameters():
        rounds = np.array([[noise(node, step, parameter.shape) for node in (0, 1)] for step in range(STEPS)])
        rounds = rounds.reshape(-1, EVERY, *rounds.shape[1:]).sum(axis=1)
        shards = []
        for shard in np.array_split(rounds, 2, axis=2):
            weights = np.zeros(shard.shape[2:])
            errors = np.zeros(shard.shape[1:])
            for steps in shard if shard.size else ():
                mean, errors = sparse_round(-steps, errors, 0.3)
                weights -= mean
            shards.append(weights)
        for found in ranks:
            np.testing.assert_allclose(found[name], np.concatenate(shards), atol=1e-10, err_msg=name)


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.skipif(torch.__version__ < "2.8", reason="needs gloo's lazy connections")
def test_messages_are_forwarded_around_blocked_pairs():
    blocked = [(0, 1), (0, 3), (2, 3)]  # what remains is the path 0, 2, 1, 3
    results, ends = zip(*run_ranks(behind_firewalls, 4, blocked), strict=True)
    weights, _, sent = map(np.array, zip(*results, strict=True))
    assert (weights == weights[0]).all()
    np.testing.assert_allclose(weights[0], by_equations(4), atol=1e-10)
    assert (sent[:, -1] / sent[0, -1]).tolist() == [1, 5, 5, 1]
    assert not connected_pairs(ends) & set(blocked)


@pytest.mark.parametrize(
    ("outer", "compressor", "message"),
    [
        ("sparseloco", "int:4", "have their own compressor, and cannot use 'int:4'; omit the compressor"),
        ("diloco", "sparse:0.1", "works only with the outer steps 'sparseloco' and 'sparse-isoloco'"),
        ("sparseloco", "sparse:0", "a density above 0, at most 1; got 0"),
        ("sparseloco", "sparse:0.1,1", "bits from 2 to 8; got 1"),
        ("sparseloco", "sparse:0.1,2,1.5", "a decay from 0 to 1; got 1.5"),
        ("sparseloco", "sparse:0.1+sign", "top-k, rand-k, low-rank"),
    ],
)
def test_compressors_that_do_not_fit_are_refused(outer, compressor, message):
    with pytest.raises(InputError, match=message):
        GossipMixer(nn.Linear(2, 2), "ring", outer=outer, compressor=compressor)


def test_momentum_and_compressed_gossip_are_refused():
    with pytest.raises(InputError, match=r"sparseloco has no outer momentum, got 0\.9"):
        OuterStep("sparseloco", momentum=0.9)
    with pytest.raises(InputError, match="works only with the outer steps"):
        make_compressor("sparse:0.1")


def test_a_saved_state_checks_the_settings_with_their_defaults():
    def mixer(compressor):
        return GossipMixer(nn.Linear(2, 2), "ring", outer="sparseloco", compressor=compressor)

    state = mixer(None).state_dict()
    mixer("sparse:0.03125,2").load_state_dict(state)
    with pytest.raises(InputError, match=r"was 'sparse:0\.03125,2,0\.95' and is 'sparse:0\.03125,2,0\.9'"):
        mixer("sparse:0.03125,2,0.9").load_state_dict(state)
