"""The hook with ``int:4`` on real ranks: its means, the losses that it reaches, and its costs on a GPU."""

from dataclasses import replace
from fractions import Fraction

import numpy as np
import pytest
import torch

from topokit import design
from topokit.kinds.trees import even_trees
from topokit_trainer.common.averaging.tree_routes import trees_of_rounds

from support.ddp import four_bits, tasks
from support.ddp.four_bits import chain
from support.ddp.workers import run
from support.devices.gpus import needs_emulator
from support.devices.triton_kernels import needs_triton
from support.oracles.trees import hosts_in_a_plane

pytestmark = [pytest.mark.integration, pytest.mark.dist]


def test_stars_and_deep_trees_in_pieces_follow_the_equations():
    unequal_depths = tuple(replace(tree, share=Fraction(1, 2)) for tree in (*chain(5).trees, even_trees(5)[3]))
    cases = [(even_trees(5), 1), (trees_of_rounds(design("base-2", 5).rounds), 2), (unequal_depths, 8)]
    run([(four_bits.follows_the_equations, *case) for case in cases], 5)


def test_later_steps_make_up_for_rounding_errors():
    designed = design("tree-packing", 3, network=hosts_in_a_plane(3), message_bytes="100MB")
    cases = [{"dtype": dtype} for dtype in (torch.bfloat16, torch.float16, torch.float64)]
    cases += [{"schedule": "base-2"}, {"schedule": designed}, {"static_graph": True}, {"gradient_as_bucket_view": True}]
    run([(four_bits.makes_up_for_its_errors, case) for case in cases])


def test_zeros_rare_rows_and_a_new_loss_scale_need_no_warm_up():
    run([(four_bits.follows_sudden_changes,)])


def test_an_overflow_reaches_all_ranks_but_not_the_next_step():
    run([(four_bits.recovers_from_an_overflow,)])


def test_an_unused_parameter_gets_no_gradient():
    run([(four_bits.leaves_unused_parameters_alone,)])


def test_the_errors_of_a_released_state_are_used():
    run([(four_bits.loads_errors_of_groups,)])


@pytest.mark.timeout(900)
@pytest.mark.parametrize("ranks", [2, pytest.param(8, marks=pytest.mark.slow)])
@pytest.mark.parametrize("task", [tasks.actor_beside_critic, tasks.unscaled_columns, tasks.discarded_backward_pass])
def test_gradients_of_unequal_size_reach_the_loss_of_ddp(task, ranks):
    schedules = [None, "tree-packing", chain(ranks)] if ranks > 2 else [None, "tree-packing"]
    plain, *compressed = run([(tasks.loss_of, task, schedule) for schedule in schedules], ranks, timeout=880)[0]
    print(f"{task.__name__} on {ranks} ranks: DDP {plain}, the hook {compressed}")
    assert max(compressed) < 1.1 * plain


@pytest.mark.gpu
@needs_triton
def test_ranks_with_and_without_triton_get_the_bits_of_the_cpu():
    calls = [(four_bits.means, schedule, 1) for schedule in ("tree-packing", "base-2")]
    assert run(calls, device="cuda") == run(calls)


@pytest.mark.gpu
@needs_emulator
@needs_triton
@pytest.mark.timeout(600)
@pytest.mark.parametrize("ranks", [2, 8, pytest.param(16, marks=pytest.mark.slow)])
def test_the_launches_and_passes_of_a_bucket(ranks):
    few = [(256, 256)]
    many = [(20, 30), (30,)] * 100
    calls = [(four_bits.costs, few, True), (four_bits.costs, few, False), (four_bits.costs, many, False)]
    launches, passes, waits = np.max(run(calls, ranks, "nccl", "cuda", timeout=580), axis=0).T
    print(f"{ranks} ranks, with and without Triton: {launches[:2]} launches, {passes[:2].round(1)} passes")
    assert launches[0] <= 16
    assert passes[0] <= 6
    assert launches[1] == launches[2] <= 150 - (16 - ranks)  # each rank adds one
    assert not waits.any()


@pytest.mark.gpu
@needs_emulator
def test_the_launches_of_deep_trees_do_not_grow_with_the_bucket():
    calls = [(four_bits.costs, [(rows, 1024)], False, "base-2") for rows in (512, 2048)]
    small, large = np.max(run(calls, 4, "nccl", "cuda"), axis=0)[:, 0]
    assert small == large <= 75 * (2 + 8)  # a depth of 2, and 8 pieces
