"""What ranks send one another in a round, and compute from it, against products with the whole matrix."""

import numpy as np
import pytest
import torch

from topokit import design
from topokit.errors import InputError
from topokit.matrix import MixingMatrix
from topokit.matrix.traffic import count_traffic
from topokit_trainer.common.mixing.rounds import RoundPlans, plan_round
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.transport.distributed import ReceiveBuffers

NODES = 8


def sparse_matrix(rows, density, seed):
    """Any weights, also negative ones, whose rows and columns sum to nothing in particular; zeros are stored."""
    rng = np.random.default_rng(seed)
    entries = rng.standard_normal((rows, rows)) * (rng.random((rows, rows)) < density + np.eye(rows))
    return MixingMatrix.from_entries(rows, *np.divmod(np.arange(rows**2), rows), entries.ravel())


CASES = [  # and the number of copies that their rows are of
    *((matrix, 2) for name in ("ceca-1p", "ceca-2p", "tree-push-pull") for matrix in design(name, NODES).rounds),
    *((sparse_matrix(2 * NODES, density, seed), 2) for seed, density in enumerate((0.05, 0.3, 1.0))),
    (sparse_matrix(3 * NODES, 0.1, 5), 3),
    (sparse_matrix(NODES, 0.4, 7), 1),
    (design("exponential", NODES).rounds[0], 1),
]


@pytest.mark.parametrize("size", [1, 2, 5, 8])
@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.bfloat16])
def test_ranks_compute_the_product_from_what_they_send(size, dtype):
    rng = np.random.default_rng(0)
    for matrix, copies in CASES:
        x = torch.from_numpy(rng.standard_normal((matrix.nodes, 5))).to(dtype)
        expected, mixed = matrix.to_dense() @ x.double().numpy(), torch.full_like(x, torch.nan)
        plans = [plan_round(matrix, World(rank, size), copies) for rank in range(size)]
        rows = [part.ravel() for part in np.array_split(np.arange(matrix.nodes).reshape(copies, -1), size, axis=1)]
        speaks = rng.random(matrix.nodes) < 0.5
        for rank, plan in enumerate(plans):
            arriving, received = [], sorted(plan.route.receives.items())
            for peer, there in received:
                assert there.tolist() == plans[peer].route.sends[rank].tolist()
                arriving += rows[peer][there].tolist()
            assert sorted(arriving) == sorted({*matrix.to_dense()[rows[rank]].nonzero()[1]} - {*rows[rank]})
            own = x[rows[rank]]
            plan.mix_(own, x[arriving])
            mixed[rows[rank]] = own
            assert plan.messages == count_traffic(matrix, copies).messages
            # Where rows stay silent, the others are numbered anew, and both sides leave out the same.
            place = np.where(speaks[rows[rank]], np.cumsum(speaks[rows[rank]]) - 1, -1)
            narrow = plan.route.without_unsent_rows(place, speaks[arriving].astype(bool))
            for peer, there in received:
                assert narrow.receives.get(peer, np.zeros(0)).tolist() == there[speaks[rows[peer][there]]].tolist()
            for peer, sent in plan.route.sends.items():
                assert narrow.sends.get(peer, np.zeros(0)).tolist() == [place[row] for row in sent if place[row] >= 0]
        scale = np.abs(matrix.to_dense()).sum(axis=1).max() * float(x.abs().max())
        assert np.abs(mixed.double().numpy() - expected).max() <= 8 * torch.finfo(dtype).eps * scale


@pytest.mark.parametrize(("period", "asked"), [(3, [0, 1, 2]), (None, [0, 4, 3, 5, 6, 7, 0])])
def test_plans_are_cached_if_rounds_repeat(period, asked):
    found = []
    plans = RoundPlans(lambda t: found.append(t) or design("ring", 4).rounds[0], period, World())
    for t in (0, 4, 3, 3, 5, 6, 7, 4, 0) if period is None else (0, 1, 5, 3, 4):
        plans(t)
    assert found == asked


def test_small_messages_that_share_a_buffer_can_be_viewed_in_their_dtypes():
    sent = [torch.tensor([3]), torch.tensor([1 + 2j], dtype=torch.complex128), torch.tensor([True]), torch.ones(2)]
    inboxes = ReceiveBuffers(World(), [(1, x.nbytes) for x in sent])
    ((_, buffer),) = inboxes.tensors
    buffer.copy_(torch.cat([x.view(torch.uint8) for x in sent]))
    for x, data in zip(sent, inboxes.messages(), strict=True):
        assert torch.equal(data.view(x.dtype), x)


@pytest.mark.parametrize(("nodes", "advice"), [(1, "1 process"), (2, "2 processes")])
def test_more_ranks_than_nodes_are_refused(nodes, advice):
    with pytest.raises(InputError, match=f"; start at most {advice}$"):
        World(size=3).local_nodes(nodes)
