"""Models resume whole, although the trainer's own checkpoint lacks some of their weights or renames them."""

import json
from importlib.util import find_spec

import numpy as np
import pytest
import torch

from support.callbacks import pretrained_workers as workers
from support.processes.ranks import run_ranks

NAMES = [make.__name__ for make in workers.MODELS]
pytestmark = [
    pytest.mark.integration,
    pytest.mark.dist,
    pytest.mark.timeout(600),
    pytest.mark.skipif(
        not all(map(find_spec, ["transformers", "peft", "lightning"])), reason="needs transformers, peft and Lightning"
    ),
]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("pretrained")


@pytest.fixture(scope="module")
def ranks(folder):
    return run_ranks(workers.resume_with_transformers, 2, folder, loaded=workers.LOADED, timeout=500)


@pytest.mark.parametrize("name", NAMES)
def test_a_resumed_run_ends_as_an_unbroken_one(ranks, name):
    for runs in (rank[name] for rank in ranks):
        assert runs["resumed"]["warnings"] == []
        np.testing.assert_equal(runs["resumed"]["last"], runs["whole"]["last"])


@pytest.mark.parametrize("name", ["vit", "mixtral", "llama"])
def test_other_settings_resume_from_the_whole_average(ranks, name):
    (warning,) = ranks[0][name]["other settings"]["warnings"]
    assert warning.endswith("resume from the checkpoint's model and the optimizer state of rank 0")
    for runs in (rank[name] for rank in ranks):
        np.testing.assert_equal(runs["other settings"]["first"], runs["average"]["last"])


@pytest.mark.parametrize(("name", "part"), [("p_tuning", "prompt_encoder"), ("lora_and_norm", "model.norm")])
def test_other_settings_take_what_peft_does_not_save_from_rank_0(ranks, name, part):
    first = ranks[0][name]
    (warning,) = first["other settings"]["warnings"]
    assert part in warning.partition("That model lacks")[2]
    expected = first["average"]["last"] | {key: x for key, x in first["own"]["first"].items() if part in key}
    for rank in ranks:
        np.testing.assert_equal(rank[name]["other settings"]["first"], expected)
        # The last step has the rate 0, so the outer step must not move the weights either.
        torch.testing.assert_close(rank[name]["other settings"]["last"], expected)


@pytest.mark.parametrize("name", ["vit", "mixtral", "llama"])
def test_a_replaced_model_wins_whole(ranks, name):
    (warning,) = ranks[0][name]["replaced"]["warnings"]
    assert "differs from the model that was saved" in warning
    assert "lost" not in warning
    for runs in (rank[name] for rank in ranks):
        np.testing.assert_equal(runs["replaced"]["first"], {key: x / 2 for key, x in runs["average"]["last"].items()})


@pytest.mark.parametrize(
    ("name", "run", "part"),
    [
        ("p_tuning", "replaced", "mlp_head"),
        ("lora_and_norm", "replaced", "model.norm"),
        ("vit", "without head", "classifier"),
    ],
)
def test_the_warning_names_what_a_replaced_model_lacks(ranks, name, run, part):
    found = ranks[0][name][run]
    (warning,) = found["warnings"]
    assert "differs from the model that was saved" in warning
    assert part in warning.partition("does not restore")[2]
    for key in filter(lambda key: part in key, found["first"]):
        np.testing.assert_equal(found["first"][key], found["initial"][key])


def test_the_best_checkpoint_is_loaded_whole(ranks, folder):
    state = json.loads((folder / f"best/checkpoint-{workers.STEPS}/trainer_state.json").read_text())
    best = state["best_model_checkpoint"]
    assert not best.endswith(f"-{workers.STEPS}")
    (expected,) = run_ranks(workers.weights_of_saved_vit, 1, best, loaded=workers.LOADED)
    for rank in ranks:
        np.testing.assert_equal(rank["vit"]["best"]["last"], expected)


def test_a_single_process_resumes_whole_or_says_what_it_loses(ranks, folder):
    (alone,) = run_ranks(workers.resume_alone, 1, folder, loaded=workers.LOADED)
    np.testing.assert_equal(alone["vit"]["from two ranks"]["first"], ranks[0]["vit"]["average"]["last"])
    np.testing.assert_equal(alone["vit"]["resumed"]["last"], alone["vit"]["whole"]["last"])
    assert alone["vit"]["resumed"]["warnings"] == []
    np.testing.assert_equal(alone["p_tuning"]["from two ranks"]["first"], ranks[0]["p_tuning"]["own"]["first"])
    (warning,) = alone["p_tuning"]["resumed"]["warnings"]
    assert "does not restore prompt_encoder" in warning


def test_evaluations_leave_a_quantized_layer_differentiable(tmp_path):
    pytest.importorskip("bitsandbytes")
    ((runs, flags),) = run_ranks(workers.train_four_bit_layers, 1, tmp_path, loaded=workers.LOADED)
    np.testing.assert_equal(*runs)
    assert flags == [True, False]


def test_lightning_resumes_from_a_partial_model_and_stores_tied_weights_once(tmp_path):
    for runs in run_ranks(workers.resume_with_lightning, 2, tmp_path, loaded=workers.LOADED):
        assert runs["resumed"]["warnings"] == []
        np.testing.assert_equal(runs["resumed"]["last"], runs["whole"]["last"])
    state = torch.load(tmp_path / "whole/epoch=0.ckpt", weights_only=False)["state_dict"]
    assert state["layers.0.weight"].data_ptr() == state["layers.1.weight"].data_ptr()
