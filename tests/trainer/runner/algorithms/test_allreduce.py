"""The all-reduce baseline: with one node on each rank it is DistributedDataParallel, and the same run as without."""

from dataclasses import replace

import numpy as np
import pytest

from topokit import design

from support.cases.problems import settings
from support.processes.ranks import run_ranks
from support.runner.baseline import MODELS, make, reduce_all
from support.runner.workers import final_parameters

pytestmark = pytest.mark.integration

RING = design("ring", 4)
USUAL = settings(algorithm="allreduce", steps=6, lr=0.1, perturb=0.1, clip=1.0)
MOMENTUM = replace(USUAL, momentum=0.9, weight_decay=0.01)
CONFIGS = dict.fromkeys(MODELS, MOMENTUM) | {"adam": replace(USUAL, optimizer="adam", lr=0.01), "last layer": USUAL}
# On two ranks: one node on each, and two.
RUNS = [(name, design("ring", 2), config, None) for name, config in CONFIGS.items()]
RUNS += [(name, RING, CONFIGS[name], None) for name in ("batch norm", "sparse")]
# Whether the wrapper looks for unused parameters in every step; None where it is not used.
LOOKS = {"unused": True, "branching": True, "chance": True, "sparse": None}


@pytest.mark.dist
def test_all_modes_give_the_same_result():
    ranks = run_ranks(reduce_all, 2, RUNS)
    for number, (name, schedule, config, _) in enumerate(RUNS):
        alone, nodes = make(name, schedule, config), schedule.nodes
        start, here = final_parameters(alone).copy(), alone.run().final
        found = [rank[number] for rank in ranks]
        together = np.concatenate([parameters for parameters, *_ in found])
        assert np.abs(together - start).max() > 0.01
        assert np.abs(together - final_parameters(alone)).max() < 1e-10, name
        for key, values in alone.nodes.stacks.buffers.items():
            assert np.abs(np.concatenate([buffers[key] for _, _, buffers, *_ in found]) - values.numpy()).max() < 1e-10
        (there,) = found[0][1]
        for key in ("train_loss", "loss", "accuracy", "bytes_sent_per_node"):
            assert there[key] == pytest.approx(here[key], rel=1e-9)
        assert there["bytes_on_the_wire"] == 2 * config.steps * alone.nodes.stacks.bytes_per_node
        assert all(how == (LOOKS.get(name, False) if nodes == 2 else None) for *_, how, _ in found), name
        assert all(in_place for *_, in_place in found), name


@pytest.mark.slow
@pytest.mark.dist
def test_interrupted_ranks_end_where_uninterrupted_ones_do(tmp_path):
    names = ("adam", "batch norm", "branching")

    def runs(folder, killed_before=None):
        saving = {"steps": 20, "checkpoint_every": 6}
        configs = {name: replace(CONFIGS[name], out=tmp_path / folder / name, **saving) for name in names}
        return [(name, RING, config, killed_before) for name, config in configs.items()]

    for rank in run_ranks(reduce_all, 4, [*runs("straight"), *runs("broken", killed_before=13), *runs("broken")]):
        assert len(rank) == 2 * len(names)
        for (expected, *_), (found, *_) in zip(rank[: len(names)], rank[len(names) :], strict=True):
            assert found.tobytes() == expected.tobytes()
