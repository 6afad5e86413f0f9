"""Means along trees, on virtual nodes and on ranks, and their equations in NumPy."""

from contextlib import ExitStack
from fractions import Fraction
from math import ceil
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

from topokit.kinds.trees import Tree, Trees
from topokit.schedule import Schedule
from topokit_trainer.common.averaging import trees as tree_means
from topokit_trainer.common.averaging.engine import RoundEngine
from topokit_trainer.common.outer import OuterStep, OuterSteps
from topokit_trainer.common.parameters import layout
from topokit_trainer.common.parameters.rows import ParameterRows
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.transport import distributed
from topokit_trainer.common.transport.exchange import Exchange
from topokit_trainer.gossip import GossipMixer
from topokit_trainer.gossip.ranks import gossip_world

from support.mixer.isotropic import take_steps
from support.oracles.compressors import by_hand


def random_trees(nodes, count, seed):
    random = np.random.default_rng(seed)
    weights = random.integers(1, 9, count).tolist()
    trees = []
    for weight in weights:
        order = random.permutation(nodes).tolist()
        parents = [-1] * nodes
        for place in range(1, nodes):
            parents[order[place]] = order[random.integers(max(place - 2, 0), place)]
        trees.append(Tree(Fraction(weight, sum(weights)), tuple(parents)))
    return Schedule.of(Trees(trees))


def gradients(turn, nodes, width):
    return np.random.default_rng(turn).standard_normal((nodes, width))


def by_equations(trees, compressor, turns, width):
    """Return the sum of the means of some turns; each share is one piece."""
    nodes = len(trees[0].parents)
    errors, total = np.zeros((nodes, width)), np.zeros(width)

    def summed(tree, node, values, columns):
        found = values[node, columns] + errors[node, columns]
        for child in (other for other in range(nodes) if tree.parents[other] == node):
            below = summed(tree, child, values, columns)
            sent = by_hand(compressor, below, 0)
            errors[child, columns] = below - sent
            found += sent
        return found

    for turn in range(turns):
        first = 0
        for tree in trees:
            columns = slice(first, first + ceil(tree.share * width))
            first = columns.stop
            whole = summed(tree, tree.root, gradients(turn, nodes, width), columns)
            mean = by_hand(compressor, whole / nodes, 0)
            errors[tree.root, columns] = whole - nodes * mean
            total[columns] += mean
    return total


def average_rows(schedule, compressor, turns, width, on_ranks=False, overlap=0, small=False):
    """Take plain averages of the local nodes; return their weights, their errors, and the bytes of a node."""
    parameter = nn.Parameter(torch.zeros(width, dtype=torch.float64))
    world = gossip_world(None, parameter.device) if on_ranks else World()
    local = world.local_nodes(schedule.nodes)
    engine = RoundEngine(schedule, Exchange(world))
    step = OuterStep("average", overlap=overlap)
    x = torch.zeros(len(local), width, dtype=torch.float64)
    with small_pieces(small):
        shape = layout.Layout.of_rows(ParameterRows([parameter]), None)
        outer = OuterSteps(step, overlap + 1, [x], step.averaging(schedule, engine, compressor, None), shape)
        for steps in range(1, (turns + 1) * (overlap + 1)):
            turn, rest = divmod(steps, overlap + 1)
            if not rest:
                x += torch.from_numpy(gradients(turn - 1, schedule.nodes, width)[local])
            outer.after(steps, [x])
    assert not outer.under_way
    return x.numpy(), outer.errors[0].numpy() if outer.errors else 0 * x.numpy(), engine.bytes_per_node


def small_pieces(active=True):
    """Stream a small model as a large one: in many blocks, and many pieces of each."""
    stack = ExitStack()
    if active:
        stack.enter_context(mock.patch.multiple(layout, BLOCK_VALUES=64, BLOCK_ALIGNMENT=8))
        stack.enter_context(mock.patch.object(tree_means, "piece_count", return_value=32))
    return stack


def mix_plainly(schedule, width):
    """One step of a mixer that is given nothing but trees."""
    x = nn.Parameter(torch.zeros(width))
    mixer = GossipMixer([x], schedule)
    x.data += torch.from_numpy(gradients(0, schedule.nodes, width)[dist.get_rank()])
    return mixer.mix().bytes_sent, x.detach().numpy()


def mix_and_list_sends(schedules, width):
    """Take one step on this rank's own schedule. Return the weights, and the receiver of each message."""
    x = nn.Parameter(torch.zeros(width))
    rank = gossip_world(None, x.device).rank
    mixer = GossipMixer([x], schedules[rank])
    x.data += torch.from_numpy(gradients(0, len(schedules), width)[rank])
    with mock.patch.object(distributed, "_post_one_by_one", wraps=distributed._post_one_by_one) as post:
        mixer.mix()
    transfers = [transfer for call in post.call_args_list for transfer in call.args[1]]
    return x.detach().numpy(), [transfer.peer for transfer in transfers if transfer.is_send]


def start_and_finish(schedule, every, width):
    """Return the weights after rounds that hide behind the gradients."""
    x = nn.Parameter(torch.zeros(width, dtype=torch.float64))
    mixer = GossipMixer([x], schedule, every=every)
    for step in range(6):
        mixer.start()
        mixer.finish()
        x.data += torch.from_numpy(gradients(step, schedule.nodes, width)[dist.get_rank()])
    return x.detach().numpy()


def streamed_and_whole(outer, sharded, compressor=None):
    """Return the weights after the same outer steps in one block, and in many."""
    with mock.patch.multiple(layout, BLOCK_VALUES=8, BLOCK_ALIGNMENT=2):
        streamed = take_steps(outer, compressor, sharded, stop=7)
    return streamed, take_steps(outer, compressor, sharded)


def signs_in_rows_with_gaps(overlap, stop):
    """Return the weights after outer steps with signs; before step `stop`, a new model and a new mixer take over."""

    def started():
        torch.manual_seed(0)
        model = nn.Linear(3, 3)  # neither tensor fills its 64 bytes
        outer = OuterStep("diloco", overlap=overlap)
        return model, GossipMixer(model, "ring", every=2, outer=outer, compressor="sign")

    model, mixer = started()
    for step in range(9):
        if step == stop:
            weights = model.state_dict()
            state = mixer.state_dict()
            model, mixer = started()
            model.load_state_dict(weights)
            mixer.load_state_dict(state)
        torch.manual_seed(100 * step + dist.get_rank())
        for parameter in model.parameters():
            parameter.data.add_(torch.randn_like(parameter))
        mixer.mix()
    return nn.utils.parameters_to_vector(model.parameters()).detach().numpy()
