"""`GossipMixer` as fine-tuning uses it: loaded, frozen and unusual weights, and unusual optimizers."""

import numpy as np
import pytest
import torch
from torch import nn

from topokit.errors import InputError
from topokit_trainer.gossip import GossipMixer, OuterStep

from support.cases.grids import grid
from support.gossip import fine_tuning as workers
from support.gossip.fine_tuning import MEMORIES
from support.gossip.workers import run_all
from support.processes.ranks import run_ranks

pytestmark = [pytest.mark.integration, pytest.mark.dist]

PLAIN_OUTER = {"every": 4, "outer": OuterStep(lr=1.0, momentum=0.0)}
OTHER_SETTINGS = {  # the saved options, the new ones, and what the user is told
    "method": ({"outer": "gossip-diloco"}, {"outer": "gasloc"}, "outer step was 'gossip-diloco' and is 'gasloc'"),
    "fragments": (
        {"outer": OuterStep()},
        {"outer": OuterStep(fragments=2)},
        "fragments was 1 and is 2; use the settings",
    ),
    "compressor": (
        {"outer": "diloco", "compressor": "int:4"},
        {"outer": "diloco", "compressor": "sign"},
        "compressor was 'int:4' and is 'sign'; use the settings",
    ),
    "parameters": ({"outer": "diloco"}, {"outer": "diloco", "freeze": True}, "108 values in 4 tensors"),
    "every": ({"every": 2}, {"every": 3}, "number of local steps was 2 and is 3; the run resumes"),
    "rate": ({"outer": OuterStep()}, {"outer": OuterStep(lr=0.5)}, "outer lr was 1 and is 0.5; the run resumes"),
}
MASTERS = {"not at all": PLAIN_OUTER, "list": PLAIN_OUTER, "dict": {}, "function": {"every": 4}}
COMPLEX = {
    "plain": {},
    "outer": PLAIN_OUTER | {"every": 1},
    "compressed": {"compressor": "identity", "consensus_step": 1.0},
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("saved")


@pytest.fixture(scope="module")
def done(folder):
    """What four ranks, started once, come to."""
    calls = {}
    calls |= {("rank 0", steps): (workers.loaded_on_rank_zero, steps) for steps in (0, 1)}
    calls |= {("settings", name): (workers.loaded_with, *case[:2]) for name, case in OTHER_SETTINGS.items()}
    calls["old state"] = (workers.loaded_with, {"outer": "diloco"}, {"outer": "diloco", "every": 10}, True)
    calls |= {("masters", how): (workers.with_master_copies, how, options) for how, options in MASTERS.items()}
    calls["undone in every step"] = (workers.with_master_copies, "not at all", {})
    calls |= {("optimizer", kind): (workers.with_optimizer, kind) for kind in ("local", "reduces", "zero")}
    calls |= {("complex", name): (workers.complex_weights, options) for name, options in COMPLEX.items()}
    calls |= {("averaged", steps): (workers.averaged_after, steps) for steps in (6, 7)}
    calls["frozen"] = (workers.frozen_base, folder)
    for name in ("copies_of_the_model", "evaluated_shards", "repaired_shards", "distances", "own_experts"):
        calls[name] = (getattr(workers, name),)
    return run_all(4, calls)


@pytest.mark.parametrize(("memory", "differing"), grid(list(MEMORIES), [False, True]))
def test_weights_written_before_the_first_step_are_no_gradient(memory, differing):
    for expected, *others in run_ranks(workers.written_before_the_first_step, 2, memory, differing):
        for found in others:
            np.testing.assert_array_equal(found, expected)


@pytest.mark.parametrize(("memory", "resumed"), grid(list(MEMORIES), [True, False]))
def test_weights_loaded_during_a_run_are_not_undone(memory, resumed):
    for found, loaded in run_ranks(workers.loaded_in_a_run, 2, memory, resumed):
        np.testing.assert_allclose(found, loaded, rtol=0, atol=1e-7)


@pytest.mark.parametrize("memory", MEMORIES)
def test_weights_that_are_swapped_in_and_out_change_nothing(memory):
    for undisturbed, swapped in run_ranks(workers.swapped_on_one_rank, 2, memory):
        np.testing.assert_array_equal(swapped, undisturbed)


def test_loading_on_one_rank_is_reported(done):
    for (error,) in done["rank 0", 0]:
        assert "but not on ranks 1, 2, 3" in error
    for told in done["rank 0", 1]:
        assert told[-1].startswith("rank 0 has loaded weights after 1 steps, and rank 1 has not")


def test_copies_of_the_model_have_no_mixer_hooks(done):
    assert set(done["copies_of_the_model"]) == {(False, False)}


@pytest.mark.parametrize("name", OTHER_SETTINGS)
def test_settings_that_differ_from_the_saved_state_are_reported(done, name):
    for (told,) in done["settings", name]:
        assert OTHER_SETTINGS[name][2] in told


def test_a_state_without_settings_loads(done):
    assert done["old state"] == ([],) * 4


def test_fsdp_evaluates_the_weights_that_the_mixer_has_written(done):
    assert done["evaluated_shards"] == ([1, 2, 1, 2],) * 2 + ([3, 2, 3, 2],) * 2


def test_a_repair_reaches_shards_while_an_exchange_is_under_way(done):
    assert done["repaired_shards"] == ((True, 1),) * 2 + ((False, 3),) * 2


@pytest.mark.parametrize("how", ["list", "dict", "function"])
def test_master_copies_are_mixed(done, how):
    for told, moved, in_model in done["masters", how]:
        assert not told
        assert in_model
        np.testing.assert_allclose(moved, 48 * 2.0**-9 * 1.5, rtol=1e-4)  # the mean of the ranks' steps


@pytest.mark.parametrize("name", [("masters", "not at all"), "undone in every step"], ids=str)
def test_an_undone_round_is_reported_once(done, name):
    (warning,), _, _ = done[name][0]
    assert "has undone a round" in warning
    assert "master_weights" in warning


@pytest.mark.parametrize(
    ("masters", "told"),
    [
        ([torch.ones(2, 3)], "has 1 tensors, but the model trains 2"),
        ([torch.ones(2), torch.ones(2, 3)], r"of shape \(2, 3\) has shape \(2,\)"),
        ({"weight": torch.ones(2, 3)}, "not their names"),
        (True, "got bool"),
    ],
)
def test_master_copies_that_do_not_fit_are_refused(masters, told):
    with pytest.raises(InputError, match=told):
        GossipMixer(nn.Linear(3, 2), "ring", master_weights=masters)


def test_optimizers_that_communicate_are_reported(done):
    assert not any(done["optimizer", "local"])
    for kind in ("reduces", "zero"):
        (warning,), *others = done["optimizer", kind]
        assert "gossip saves nothing" in warning
        assert not any(others)


def test_only_tensors_that_differ_are_sent(done, folder):
    layer = 4 * 256 * 512
    for rank, (at_start, for_saving, same) in enumerate(done["frozen"]):
        assert same
        assert 0 <= at_start - (layer if rank >= 2 else 0) < 12_000  # fingerprints, and the headers of messages
        assert for_saving < 40_000  # an all-reduce of the adapter in float64 takes 25 kB
    assert set(torch.load(folder / "adapter.pt")) == {"adapter.weight", "adapter.bias"}


@pytest.mark.parametrize(("steps", "is_free"), [(6, True), (7, False)])
def test_the_averaged_model_is_not_sent_right_after_an_exact_mean(done, steps, is_free):
    own, averaged, sent = zip(*done["averaged", steps], strict=True)
    np.testing.assert_allclose(averaged, [np.mean(own, axis=0)] * 4, rtol=1e-6, atol=1e-8)
    assert (max(sent) < len(own[0])) == is_free  # an all-reduce in float64 sends 12 bytes per parameter


def test_a_sample_estimates_the_consensus_distance(done):
    weights, exact, everything, estimates, sent = zip(*done["distances"], strict=True)
    expected = np.sqrt(np.var(weights, axis=0).sum())
    assert [*exact, *everything] == pytest.approx([expected] * 8, rel=1e-12)
    assert estimates[1:] == pytest.approx([expected] * 3, rel=0.06)  # four standard deviations
    leaving_join = 3 * 264  # the ranks tell each other whether they have missed steps
    assert sent == pytest.approx([1.5 * 8 * 2000 + leaving_join] * 4, rel=0.01)


@pytest.mark.parametrize("sample", [0, -1, 0.5, float("nan"), "all"])
def test_a_bad_sample_is_refused(sample):
    with pytest.raises(InputError, match="it must be a number of values"):
        GossipMixer(nn.Linear(3, 2), "ring").consensus_distance(sample=sample)


def test_tensors_that_ddp_ignores_are_not_synchronized(done):
    for rank, found in enumerate(done["own_experts"]):
        assert found == [[0, rank, rank], [1.5, rank, rank], [1.5, rank, rank]]


@pytest.mark.parametrize("name", COMPLEX)
def test_complex_weights_are_averaged(done, name):
    for weight, phase in done["complex", name]:
        np.testing.assert_allclose(weight, 1.5 - 3j, rtol=1e-6)
        np.testing.assert_allclose(phase, 1.5j, rtol=1e-6)


@pytest.mark.skipif(torch.__version__ < "2.10", reason="needs devices that are written in Python")
def test_a_model_on_another_device_is_mixed():
    assert run_ranks(workers.on_another_device, 4) == [([2.5] * 3, [4.0] * 3, [2.0] * 3)] * 4


class Scaled(nn.Linear):
    """Keeps something that is no tensor in its state dict."""

    note = None

    def get_extra_state(self):
        return self.note

    def set_extra_state(self, state):
        self.note = state


@pytest.mark.parametrize("note", [None, {"scale": 0.25}])
def test_extra_state_is_saved(tmp_path, note):
    pytest.importorskip("safetensors")
    model = Scaled(4, 4)
    model.note = note
    mixer = GossipMixer(model, "ring")
    mixer.save_average(tmp_path / "model.pt")
    with pytest.warns(RuntimeWarning, match="can hold only tensors, and _extra_state is"):
        mixer.save_average(tmp_path / "model.safetensors")
    for name in ("model.pt", "model.safetensors.pt"):
        other = Scaled(4, 4)
        other.note = "unset"
        other.load_state_dict(torch.load(tmp_path / name))
        assert other.note == note
        assert torch.equal(other.weight, model.weight)
