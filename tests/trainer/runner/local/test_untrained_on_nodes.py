"""Virtual nodes copy state without a mean from the first node, and the kinds of state are told apart."""

import warnings

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel

from topokit import InputError, design
from topokit_trainer import Trainer
from topokit_trainer.common.parameters.untrained import Kind, classify_untrained_tensors
from topokit_trainer.elastic import ElasticMixer

from support.cases.problems import CLASSES, FEATURES, blobs, settings
from support.processes.ranks import run_ranks
from support.runner.summing import Summing, saved_by_four_nodes

pytestmark = pytest.mark.integration


def trainer_of(topology="complete", model=Summing, **changes):
    return Trainer(design(topology, 4), settings(**{"steps": 6} | changes), data=blobs(), model=model)


@pytest.mark.parametrize("changes", [{}, {"algorithm": "allreduce"}, {"algorithm": "diloco", "local_steps": 3}])
def test_all_nodes_and_the_averaged_model_have_the_sums_of_the_first_node(changes):
    trainer = trainer_of(**changes)
    saved = trainer.run().model
    expected = sum(trainer.nodes.batches(step)[0][0].sum() for step in range(6))
    nodes = trainer.nodes.stacks.modules
    for model in (saved, *nodes):
        torch.testing.assert_close([model.frozen.data, model.rebound], [expected] * 2)
    torch.testing.assert_close(saved.average.bias, torch.stack([node.average.bias for node in nodes]).mean(0))
    assert not torch.equal(saved.average.bias, trainer.nodes.stacks.template.average.bias)


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.parametrize(
    "changes",
    [
        {"on_failure": "reweight"},
        {"order": "awc", "local_steps": 2},
        {"algorithm": "diloco", "local_steps": 3, "outer_overlap": 1},
        {"algorithm": "allreduce"},
    ],
)
def test_ranks_save_the_model_of_virtual_nodes(changes):
    for saved in run_ranks(saved_by_four_nodes, 4 if "allreduce" in changes.values() else 2, changes):
        np.testing.assert_allclose(saved, saved_by_four_nodes(changes | {"on_failure": "stop"}), atol=1e-12)


def test_a_run_resumes_with_frozen_parameters_that_change(tmp_path):
    trainer_of(steps=3, out=tmp_path, checkpoint_every=3).run()
    resumed = trainer_of(out=tmp_path, checkpoint_every=3).run().model
    torch.testing.assert_close(resumed.state_dict(), trainer_of().run().model.state_dict(), rtol=0, atol=0)


def test_the_copied_tensors_are_named_only_if_the_nodes_are_far_apart(monkeypatch):
    with warnings.catch_warnings(action="error"):
        trainer_of("ring").run()
    monkeypatch.setattr("topokit_trainer.common.parameters.untrained.MAX_FITTING_DISTANCE", 1e-6)
    with pytest.warns(RuntimeWarning, match="takes rebound and frozen from the first node"):
        trainer_of("ring").run()


def test_state_that_begins_to_change_late_is_saved_and_named():
    trainer = trainer_of(model=lambda: Summing(first=2))
    with pytest.warns(RuntimeWarning, match="training has changed rebound, frozen and average.bias"):
        saved = trainer.run().model
    assert saved.rebound == trainer.nodes.stacks.modules[0].rebound != 0


class ChangesLate(nn.Linear):
    """Changes its tensors in its second step, in each possible way, and then uses them."""

    def __init__(self):
        super().__init__(FEATURES, CLASSES)
        self.frozen = nn.Parameter(torch.zeros(FEATURES), requires_grad=False)
        self.register_buffer("steps", torch.zeros((), dtype=torch.long))
        for name in ("written", "through_data", "assigned"):
            self.register_buffer(name, torch.zeros(FEATURES))
        self.register_buffer("unset", None)

    def forward(self, x):
        self.steps += self.training
        if self.training and self.steps == 2:
            self.written.copy_(x[0])
            self.through_data.data.add_(x[1])
            self.assigned = x[2].clone()
            self.frozen.data = x[3].clone()
            self.unset = x.mean(0)
            self.register_buffer("new", x.std(0))
        return super().forward(x - sum(self.buffers()) / 10 - self.frozen)


@pytest.mark.filterwarnings("ignore:training has changed")
@pytest.mark.parametrize("topology", ["complete", "pairwise"])
def test_a_run_resumes_with_state_that_began_to_change_late(tmp_path, topology):
    for steps in (5, 6, 8):  # the second run must save what it has only loaded
        resumed = trainer_of(topology, ChangesLate, steps=steps, out=tmp_path, checkpoint_every=1).run().model
    whole = trainer_of(topology, ChangesLate, steps=8).run().model
    assert all(buffer.any() for buffer in whole.buffers())
    torch.testing.assert_close(dict(resumed.state_dict()), dict(whole.state_dict()), rtol=0, atol=0)


def test_the_kinds_of_state():
    net = nn.ModuleDict({"tokens": nn.Embedding(4, 4), "head": nn.Linear(4, 4)})
    model = nn.ModuleDict({"net": net, "swa": AveragedModel(net), "codes": nn.Embedding(4, 4)})
    model.update({"norm": nn.SyncBatchNorm(4, affine=False), "shadow": nn.Module(), "normalizer": nn.Module()})
    model["shadow"].register_buffer("headweight", torch.zeros(4, 4))  # as in latent diffusion
    model["shadow"].register_buffer("weight", torch.zeros(4, 4))
    model["normalizer"].register_buffer("running_mean", torch.zeros(4))  # training reads it
    kinds = classify_untrained_tensors(model, set(net.parameters()))
    named = {name: kinds[x] for name, x in model.state_dict(keep_vars=True).items() if x in kinds}
    assert {kind: {name for name in named if named[name] is kind} for kind in Kind} == {
        Kind.STATISTIC: {"norm.running_mean", "norm.running_var", "norm.num_batches_tracked"},
        Kind.MOVING_AVERAGE: {"shadow.headweight", *(f"swa.module.{name}" for name in net.state_dict())},
        Kind.FOLLOWED: {"swa.n_averaged", "codes.weight", "shadow.weight", "normalizer.running_mean"},
    }


def test_outer_steps_refuse_an_averaged_model_that_looks_trained():
    net = nn.Linear(2, 2)
    with pytest.raises(InputError, match=r"AveragedModel swa require gradients.*requires_grad_\(False\)"):
        ElasticMixer(nn.ModuleDict({"net": net, "swa": AveragedModel(net)}), "ring", state=[], outer="diloco")
    ElasticMixer(nn.ModuleDict({"net": net, "swa": AveragedModel(net)}), "ring", state=[], outer="average")
