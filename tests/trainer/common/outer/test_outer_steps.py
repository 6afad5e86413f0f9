"""Outer steps: DiLoCo beside torch's SGD, SlowMo, packed messages, and the mixer in one's own loop."""

import os

import numpy as np
import pytest
import torch

from topokit import design
from topokit.errors import InputError
from topokit_trainer import TrainConfig
from topokit_trainer.common.averaging.engine import RoundEngine
from topokit_trainer.common.outer import OuterSteps
from topokit_trainer.common.parameters.layout import Layout
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.transport.exchange import Exchange
from topokit_trainer.gossip import GossipMixer, OuterStep

from support.cases.algorithms import case_of
from support.cases.problems import Softmax
from support.mixer.outer_steps import average_before_a_round, mix_and_go_on, mix_outer, pull
from support.oracles.equations import Outer
from support.processes.ranks import in_turn, run_ranks
from support.runner.workers import final_parameters

pytestmark = pytest.mark.integration

NODES = 4
METHODS = ("gossip-diloco", "diloco", "noloco", "gasloc")
SCHEDULE = design("one-peer-exponential", NODES)


def test_diloco_matches_torch_sgd_on_the_mean_outer_gradient():
    """Over 10 outer steps, by the all-reduce and by gossip whose round is the exact mean."""
    for method, schedule in (("diloco", SCHEDULE), ("gossip-diloco, overlap", design("complete", NODES))):
        plain = {"lr_schedule": "constant", "momentum": 0.0, "weight_decay": 0.0, "outer_overlap": 0, "perturb": 0.0}
        trainer = case_of(method, schedule=schedule, steps=30, local_steps=3, outer_step="0.7,0.9", **plain)
        slow = torch.nn.Parameter(torch.from_numpy(final_parameters(trainer)[0].copy()))
        optimizer, problem = torch.optim.SGD([slow], lr=0.7, momentum=0.9, nesterov=True), Softmax(trainer.data)
        for first in range(0, 30, 3):
            X = np.tile(slow.detach().numpy(), (NODES, 1))
            for step in range(first, first + 3):
                for i, batch in enumerate(trainer.nodes.batches.indices(step)):
                    X[i] -= 0.05 * problem.gradient(X[i], batch)
            slow.grad = slow.detach() - torch.from_numpy(X.mean(axis=0))
            optimizer.step()
        trainer.run()
        np.testing.assert_allclose(final_parameters(trainer), np.tile(slow.detach(), (NODES, 1)), rtol=0, atol=1e-12)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_slowmo_leaves_all_nodes_bit_identical(dtype):
    trainer = case_of("dsgd, outer steps", steps=24, dtype=dtype)
    trainer.run()
    found = final_parameters(trainer)
    assert np.isfinite(found).all()
    assert (found == found[0]).all()


@pytest.mark.slow
@pytest.mark.parametrize(("compressor", "name"), [("bf16", "one-peer-exponential"), ("fp16", "ring")])
def test_compressed_messages_are_smaller_and_preserve_the_mean(compressor, name):
    changes = {"outer_compressor": compressor, "outer_overlap": 0, "steps": 60, "lr": 0.0}
    trainer = case_of("gossip-diloco, overlap", schedule=design(name, NODES), **changes)
    start = final_parameters(trainer).copy()
    final, found = trainer.run().final, final_parameters(trainer)
    np.testing.assert_allclose(found.mean(0), start.mean(0), rtol=0, atol=1e-12)
    assert np.ptp(found, axis=0).max() < 0.1 * np.ptp(start, axis=0).max()
    messages = 15 * (1 if name == "one-peer-exponential" else 2)
    assert 0 < final["bytes_sent_per_node"] < 0.5 * messages * trainer.nodes.stacks.bytes_per_node


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"fragments": 3}, "the number of fragments must divide the 4 local steps, got 3"),
        ({"outer_overlap": 4}, "the overlap must be 0 to 3 local steps, .* got 4"),
        ({"outer_step": "0.7"}, "--outer-step must be 'auto', or a learning rate above 0 and a momentum .*; got '0.7'"),
        ({"outer_compressor": "sign", "fragments": 2}, "gasloc does not support fragments, overlap or mixed"),
        ({"outer_compressor": "sgn"}, "--outer-compressor"),
    ],
)
def test_the_runner_refuses_incompatible_settings(changes, message):
    with pytest.raises(InputError, match=message):
        case_of("gasloc", **changes)


def by_hand(steps, every, method):
    """What the ranks of `mix_outer` do, in NumPy."""
    x, found = np.ones((NODES, 12)), []
    outer = Outer(method, OuterStep(method).lr, OuterStep(method).momentum, x)
    for step in range(steps):
        for rank in range(NODES):
            os.environ["RANK"] = str(rank)
            pull(torch.from_numpy(x[rank]), step)
        if (step + 1) % every == 0:
            outer(x, SCHEDULE.round((step + 1) // every - 1).to_dense())
            x = outer.phi.copy()
        found.append(x.copy())
    return np.array(found).swapaxes(0, 1)


@pytest.mark.dist
def test_the_mixer_takes_outer_steps_in_a_custom_loop_and_resumes(monkeypatch):
    monkeypatch.setenv("RANK", "0")
    calls = [(mix_outer, SCHEDULE, 11, 3, method) for method in METHODS]
    calls += [(mix_and_go_on, SCHEDULE, 15, 8, 6), (average_before_a_round, SCHEDULE)]
    *ranks, interrupted, said = zip(*run_ranks(in_turn, NODES, calls), strict=True)
    for method, found in zip(METHODS, ranks, strict=True):
        np.testing.assert_allclose(found, by_hand(11, 3, method), rtol=0, atol=1e-12, err_msg=method)
    for whole, resumed in interrupted:  # in the middle of an exchange
        assert np.array_equal(whole, resumed)
    assert all("the ranks have not gossiped yet: a round needs 10 calls of mix()" in warning for warning in said)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"outer": "adam"}, "the outer step must be one of gossip-diloco, .*; got 'adam'"),
        ({"outer": OuterStep(fragments=2), "compressor": "sign"}, "mixed momentum with this compressor"),
    ],
)
def test_a_mixer_refuses_incompatible_settings(options, message):
    with pytest.raises(InputError, match=message):
        GossipMixer(torch.nn.Linear(2, 2), "ring", **options)


def test_a_loaded_state_drops_the_exchange_under_way():
    x = [torch.zeros(NODES, 2)]
    step = OuterStep(overlap=1)
    averaging = step.averaging(SCHEDULE, RoundEngine(SCHEDULE, Exchange(World())), None, None)
    outer = OuterSteps(step, 2, x, averaging, Layout([]))
    state = outer.state_dict()
    outer.after(2, x)
    outer.load_state_dict(state)
    assert not outer.under_way


@pytest.mark.parametrize(("saved", "resumed"), [(0.5, None), (None, 0.5), (0.5, 0.5)])
def test_average_has_a_momentum_buffer_only_with_momentum_and_loads_either_state(saved, resumed):
    def after_one_round(momentum):
        step, stacks = OuterStep("average", momentum=momentum), [torch.ones(NODES, 6)]
        averaging = step.averaging(SCHEDULE, RoundEngine(SCHEDULE, Exchange(World())), None, None)
        outer = OuterSteps(step, 1, stacks, averaging, Layout([]))
        outer.after(1, [stacks[0] - 1])
        return outer

    state, outer = after_one_round(saved).state_dict(), after_one_round(resumed)
    outer.load_state_dict(state)
    assert outer.slow[0][0].tolist() == pytest.approx([-0.5 if saved else 0.0] * 6)
    assert outer.kept[0][0].tolist() == ([1.0 if saved else 0.0] * 6 if resumed else [])


def test_outer_step_fills_in_defaults_and_needs_an_outer_algorithm():
    assert OuterStep("gossip-diloco") == OuterStep("gossip-diloco", 1.0, 0.7)
    with pytest.raises(InputError, match="--outer-step only applies to"):
        TrainConfig(algorithm="dsgd", outer_step="0.7,0.9")
