"""Other callbacks can edit, evaluate and save the model as they do under DistributedDataParallel."""

from importlib.util import find_spec

import pytest

from support.callbacks import other_callbacks
from support.processes.ranks import run_ranks

pytestmark = [pytest.mark.dist, pytest.mark.integration, pytest.mark.timeout(400)]


@pytest.fixture(scope="module")
def of_transformers(tmp_path_factory):
    if find_spec("transformers") is None:
        pytest.skip("transformers is not installed")
    folder = tmp_path_factory.mktemp("transformers")
    return run_ranks(other_callbacks.with_transformers, 2, folder, loaded=["transformers.trainer"], timeout=380)


@pytest.fixture(scope="module")
def of_lightning():
    if find_spec("lightning") is None:
        pytest.skip("lightning is not installed")
    return run_ranks(other_callbacks.with_lightning, 2, loaded=["lightning.pytorch"], timeout=380)


def test_an_edit_after_an_evaluation_stays_and_reaches_the_checkpoint(of_transformers):
    for rank in of_transformers:
        assert rank["bias after the edit"] == 0
        assert rank["resumed after the edit"] == rank["edited"]
    first, second = (rank["weight after the edit"] for rank in of_transformers)
    assert first != second  # the tensors that were not edited are each rank's own again


def test_a_callback_evaluates_the_model_that_the_trainer_evaluates(of_transformers):
    for rank in of_transformers:
        assert len(rank["own losses"]) == 2
        assert rank["own losses"] == rank["losses"]
        assert rank["evaluated"] == rank["undisturbed"]


def test_sigterm_on_one_rank_saves_all_ranks(of_transformers):
    if "stopped at" not in of_transformers[0]:
        pytest.skip("this version of transformers does not save on SIGTERM")
    (step,) = {rank["stopped at"] for rank in of_transformers}
    assert 1 <= step <= other_callbacks.EVERY  # the other rank cannot get past the first round
    for rank in of_transformers:
        assert rank["resumed after SIGTERM"] == rank["undisturbed"]


def test_lightning_keeps_an_edit_but_not_what_validation_wrote(of_lightning):
    for rank in of_lightning:
        assert rank["bias after the edit"] == 0
        assert rank["passes in the hook"] > other_callbacks.EVALUATED_STEP  # a script may sum a metric in a buffer
        assert rank["passes"] == other_callbacks.STEPS
    first, second = (rank["weight after the edit"] for rank in of_lightning)
    assert first != second


def test_lightning_refuses_pruning_before_the_first_step(of_lightning):
    for rank in of_lightning:
        error, steps = rank["pruning"]
        assert "ModelPruning would choose other weights" in error
        assert steps == 0
