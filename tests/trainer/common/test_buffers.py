"""One table of models tests the rule for buffers in the mixer, on sites, in the callbacks and in `train`."""

from functools import partial

import pytest
import torch
from torch import nn

from topokit_trainer.common.parameters.buffers import BufferSnapshot, UnsavedBuffers, restoring_buffers

from support.cases import buffer_runs as runs
from support.cases.buffer_models import LAYERS, AliasedCache, model_with, samples_of
from support.gossip.workers import run_all

pytestmark = pytest.mark.integration

DISTURBANCES = {"evaluations": {"evaluates": True}, "a resume": {"resumes": True}}
every_layer = pytest.mark.parametrize("layer", LAYERS)
every_disturbance = pytest.mark.parametrize("disturbance", DISTURBANCES)


def as_in_a_plain_loop(layer, **options):
    return pytest.approx(runs.in_a_plain_loop(layer, **options), abs=1e-6)


@every_layer
def test_an_evaluation_would_change_the_training(layer):
    model = model_with(layer)
    for step in range(runs.STEPS):
        runs.take_step(model, step)
        model.eval()(runs.evaluation_samples()[0])
    assert runs.weights_of(model) != as_in_a_plain_loop(layer)


@every_layer
@every_disturbance
@pytest.mark.parametrize("create", [runs.fixed_rank, runs.site])
def test_a_single_mixer_equals_a_plain_loop(create, layer, disturbance):
    assert runs.with_a_mixer(create, layer, **DISTURBANCES[disturbance]) == as_in_a_plain_loop(layer)


@every_layer
def test_a_site_discards_a_bad_round_whole(layer):
    expected = as_in_a_plain_loop(layer, steps=[0, 1, 4, 5, 6, 7])
    assert runs.with_a_bad_round(runs.site, layer, has_bad_passes=True) == expected


@pytest.fixture(scope="module")
def found():
    calls = {}
    for layer in LAYERS:
        for name, options in (DISTURBANCES | {"nothing": {}}).items():
            calls[layer, name] = (partial(runs.with_a_mixer, runs.fixed_rank, layer, **options),)
        for passes in (False, True):
            calls[layer, passes] = (partial(runs.with_a_bad_round, runs.fixed_rank, layer, has_bad_passes=passes),)
    return run_all(2, calls, timeout=300)


@pytest.mark.dist
@every_layer
@every_disturbance
def test_a_run_on_ranks_is_unchanged(found, layer, disturbance):
    assert found[layer, disturbance] == found[layer, "nothing"]


@pytest.mark.dist
@every_layer
def test_ranks_discard_a_bad_round_whole(found, layer):
    assert found[layer, True] == found[layer, False]


@every_layer
@every_disturbance
def test_a_run_of_train_is_unchanged(layer, disturbance, tmp_path):
    assert runs.with_train(layer, tmp_path, **DISTURBANCES[disturbance]) == runs.with_train(layer, None)


@pytest.mark.dist
def test_ranks_of_train_equal_the_simulation():
    methods = {"dsgd": {}, "teleportation": {"topology": "teleportation:active=2", "algorithm": "teleportation"}}
    calls = {
        (layer, method): (partial(runs.with_train, layer, None, **options),)
        for layer in ("running mean", "table filled in place")
        for method, options in methods.items()
    }
    for name, results in run_all(2, calls, timeout=300).items():
        expected, _ = calls[name][0]()
        assert [weights for weights, _ in results] == [pytest.approx(expected, abs=1e-5)] * 2, name


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.parametrize("library", ["transformers", "lightning"])
def test_a_run_of_a_callback_is_unchanged(library, tmp_path):
    calls = {
        (layer, name): (partial(runs.with_a_trainer, library, layer, tmp_path / layer / name, **options),)
        for layer in LAYERS
        for name, options in (DISTURBANCES | {"nothing": {}}).items()
    }
    found = run_all(2, calls, timeout=600)
    assert [(layer, name) for layer, name in found if found[layer, name] != found[layer, "nothing"]] == []


# The parts of the rule


def test_a_module_whose_buffers_are_unchanged_keeps_its_new_attributes():
    model = nn.BatchNorm1d(2)
    model.running_mean[0] = torch.nan
    with restoring_buffers(model):
        model.best_accuracy = 0.9
        model.momentum = 0.5
    assert (model.best_accuracy, model.momentum) == (0.9, 0.5)


def test_the_mode_and_other_objects_are_not_restored():
    model = nn.BatchNorm1d(2)
    model.logger = None
    with restoring_buffers(model):
        model.running_mean += 1
        model.eval()
        model.logger = print
    assert (model.training, model.logger, model.running_mean.tolist()) == (False, print, [0, 0])


def test_unusual_buffers_are_restored():
    model = nn.Sequential(nn.LazyBatchNorm1d())
    model.register_buffer("resized", torch.ones(1))
    model.register_buffer("expanded", torch.ones(1).expand(3))
    model.register_buffer("sparse", torch.eye(2).to_sparse())
    with torch.inference_mode():
        model.register_buffer("inferred", torch.ones(1))
    before = dict(model.named_buffers(recurse=False))
    snapshot = BufferSnapshot(model)
    model(torch.ones(2, 2))
    model.resized.resize_(5)
    model.expanded[0] = 2
    model.sparse = 2 * model.sparse
    model.register_buffer("new", torch.ones(1))
    with torch.inference_mode():
        model.inferred += 1
    snapshot.restore()
    assert [x is before[name] for name, x in model.named_buffers(recurse=False)] == [True] * 4
    assert (model.resized.tolist(), model.expanded.tolist(), model.inferred.tolist()) == ([1], [1, 1, 1], [1])


def test_a_state_has_only_changes_and_loading_it_undoes_later_ones():
    layer = AliasedCache()
    layer.learning_rate = 0.1
    layer.register_buffer("constant", torch.ones(9), persistent=False)
    unsaved = UnsavedBuffers({"": layer})
    first = unsaved.state_dict()
    layer(samples_of([16])[0])
    changes = {"written": {}, "replaced": {"factor": 0.5}, "attributes": {"cached_for": 16}}
    assert (first, unsaved.state_dict()) == ({}, {"": changes})
    unsaved.load_state_dict(first)
    assert (layer.factor, layer.cached_for) == (1, 8)


def test_a_list_that_was_filled_and_then_replaced_does_not_return_with_its_new_entries():
    model = nn.BatchNorm1d(1)
    model.outputs = []
    model.history = []
    with restoring_buffers(model):
        model.running_var += 1
        model.history.append(0.5)
        model.outputs.append(0.5)
        results, model.outputs = model.outputs, []
    assert (model.outputs, results, model.history) == ([], [0.5], [0.5])
