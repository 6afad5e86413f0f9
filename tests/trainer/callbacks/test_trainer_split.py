"""Hugging Face's Trainer with ``split_batch=True`` on three machines, against a plain Trainer on one."""

from dataclasses import replace
from importlib.util import find_spec

import numpy as np
import pytest

from support.callbacks.trainer_split import LOADED, STEPS, Case, alone, as_sites, on_ranks
from support.cases.grids import fast_only
from support.processes.ranks import run_ranks

pytestmark = [
    pytest.mark.integration,
    pytest.mark.dist,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not find_spec("transformers"), reason="needs transformers"),
]
slow = pytest.mark.slow

FRONTS = {"ranks": on_ranks, "sites": as_sites}
EQUAL = {"AdamW with clipping": Case()}
if find_spec("trl"):  # it does not support the oldest transformers
    EQUAL["TRL with uneven lengths"] = Case("sft")
EVALUATED = {"eval_strategy": "steps", "eval_steps": 4, "metric_for_best_model": "loss"}
IMPATIENT = {"patience": 0, "threshold": 0.9, "factor": 0.5}
PLATEAU = {"lr_scheduler_type": "reduce_lr_on_plateau", "lr_scheduler_kwargs": IMPATIENT}
BEST = {"save_strategy": "steps", "save_steps": 4, "load_best_model_at_end": True}
DECIDING = Case(arguments=EVALUATED | PLATEAU | BEST | {"greater_is_better": True}, patience=3)
FIRST_IS_SLOW = (1000, 1, 1)
MORE = {
    "epochs and drop_last": Case(arguments={"max_steps": -1, "num_train_epochs": 6.5, "dataloader_drop_last": True}),
    "data_seed": Case(arguments={"data_seed": 3}),
    "grouped by length": Case(arguments={"train_sampling_strategy": "group_by_length"}),
    "rebalanced batches": Case(arguments={"train_sampling_strategy": "batch_rebalance"}),
    "plateau, early stopping and the best model": DECIDING,
}
FP16 = {"use_cpu": False, "fp16": True}


def run(function, size, folder, cases, *arguments, **options):
    """Return, for each case, the results of all processes."""
    folder = folder / f"{function.__name__}{size}"
    results = run_ranks(function, size, folder, cases, *arguments, loaded=LOADED, timeout=300, **options)
    return {name: [one[name] for one in results] for name in cases}


def run_one(function, size, folder, case, *arguments, **options):
    return run(function, size, folder, {"case": case}, *arguments, **options)["case"]


def logged(result, name):
    return {entry["step"]: entry[name] for entry in result["logs"] if name in entry}


def assert_same_weights(results, expected, tolerance=1e-5):
    for result in results:
        assert result["warnings"] == []
        assert result["step"] == expected["step"]
        np.testing.assert_allclose(result["weights"], expected["weights"], rtol=0, atol=tolerance)


def assert_same_run(results, expected, tolerance=1e-5):
    assert_same_weights(results, expected, tolerance)
    for result in results:
        assert result["epochs"] == expected["epochs"]
        for name in ("loss", "grad_norm", "learning_rate", "train_loss"):
            assert logged(result, name) == pytest.approx(logged(expected, name), rel=10 * tolerance), name


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    return run(alone, 1, tmp_path_factory.mktemp("plain"), EQUAL)


@pytest.mark.parametrize("front", fast_only(FRONTS, "ranks"))
def test_three_machines_with_changing_shares_train_as_one(front, plain, tmp_path):
    for name, results in run(FRONTS[front], 3, tmp_path, EQUAL).items():
        (expected,) = plain[name]
        assert_same_run(results, expected, 1e-4 if name.startswith("TRL") else 1e-7)
        assert len(set(results[0]["shares"])) >= 3
        for result in results:
            assert (result["step"], result["way"]) == (STEPS, "exact")
            assert not logged(result, "consensus_distance")
            assert samples_reported(result) == pytest.approx(samples_reported(expected), rel=0.01)
            if front == "ranks":
                assert logged(result, "num_tokens") == logged(expected, "num_tokens")
                assert logged(result, "entropy") == pytest.approx(logged(expected, "entropy"), rel=1e-4)


def samples_reported(result):
    return result["metrics"]["train_samples_per_second"] * result["metrics"]["train_runtime"]


@slow
@pytest.mark.parametrize("front", FRONTS)
def test_samplers_and_decisions_are_those_of_one_machine(front, tmp_path):
    expected = run(alone, 1, tmp_path, MORE)
    (stopped,) = expected["plateau, early stopping and the best model"]
    assert stopped["step"] < STEPS
    assert len(set(logged(stopped, "learning_rate").values())) > 1
    for name, results in run(FRONTS[front], 3, tmp_path, MORE).items():
        assert_same_run(results, expected[name][0])


@slow
def test_a_site_with_two_ranks_trains_as_one_machine(plain, tmp_path):
    for name, results in run(as_sites, 3, tmp_path, EQUAL, "abb").items():
        assert_same_run(results, plain[name][0], 1e-4)
        assert samples_reported(results[1]) == pytest.approx(samples_reported(plain[name][0]), rel=0.01)


@slow
def test_a_rank_without_samples_logs_what_one_machine_logs(plain, tmp_path):
    cases = {name: replace(case, costs=FIRST_IS_SLOW) for name, case in EQUAL.items()}
    for name, results in run(on_ranks, 3, tmp_path, cases).items():
        assert set(logged(results[0], "gossip_share").values()) == {0}
        assert_same_run(results, plain[name][0], 1e-4)
        assert logged(results[0], "num_tokens") == logged(plain[name][0], "num_tokens")


@slow
def test_a_site_without_samples_stops_when_the_others_stop_early(tmp_path):
    case = Case(costs=FIRST_IS_SLOW, arguments=EVALUATED | PLATEAU | {"greater_is_better": True}, patience=3)
    (expected,) = run_one(alone, 1, tmp_path, case)
    assert expected["step"] < STEPS
    assert_same_weights(run_one(as_sites, 3, tmp_path, case), expected)


@slow
@pytest.mark.parametrize("step", [9, STEPS - 1], ids=["at the end of an epoch", "in the last step"])
def test_the_step_of_a_killed_site_is_repeated_and_the_run_replays(step, tmp_path):
    case = Case(costs=(0.001,) * 3, arguments={"eval_strategy": "epoch"}, killed_at=step)
    (expected,) = run_one(alone, 1, tmp_path, case)
    *survivors, killed = run_one(as_sites, 3, tmp_path, case)
    assert killed["step"] == step
    assert_same_run(survivors, expected)
    assert logged(survivors[0], "eval_loss") == pytest.approx(logged(expected, "eval_loss"))
    log = tmp_path / "as_sites3" / "case" / "log"
    replayed = run_one(as_sites, 3, tmp_path / "replay", replace(case, killed_at=-1), "abc", log)
    np.testing.assert_array_equal(replayed[0]["weights"], survivors[0]["weights"])


@slow
@pytest.mark.parametrize(("front", "sizes"), [("ranks", (1, 2, 3)), ("sites", (2,))])
def test_a_run_resumes_exactly_on_any_number_of_machines(front, sizes, tmp_path):
    # The order of this sampler follows from the random states with which the run began.
    case = Case(arguments={"save_strategy": "steps", "save_steps": 12, "train_sampling_strategy": "group_by_length"})
    (expected,) = run_one(alone, 1, tmp_path, case)
    run_one(FRONTS[front], 3, tmp_path, case)
    (checkpoint, *_) = sorted(tmp_path.glob("*3/**/checkpoint-12"))
    for size in sizes:
        sites = ["abc"[:size]] if front == "sites" else []
        results = run_one(FRONTS[front], size, tmp_path / "again", replace(case, resume=str(checkpoint)), *sites)
        assert len(results[0]["shares"]) == STEPS - 12
        assert_same_weights(results, expected)


@slow
@pytest.mark.parametrize("front", FRONTS)
def test_local_steps_weight_tokens_as_one_machine_does(front, tmp_path):
    arguments = {"optim": "sgd", "learning_rate": 1.0, "max_grad_norm": 0, "train_sampling_strategy": "sequential"}
    case = Case("unigram", (1, 1, 2), arguments, {"every": 1, "outer": "average"})
    (expected,) = run_one(alone, 1, tmp_path, case)
    for result in run_one(FRONTS[front], 3, tmp_path, case):
        assert result["way"] == "local"
        # If each machine divided by its own tokens, the two logits would stay about equal.
        assert np.diff(result["weights"]) == pytest.approx(np.diff(expected["weights"]), rel=0.1)


@slow
def test_sites_with_local_steps_decide_on_one_model(tmp_path):
    first, *others = run_one(as_sites, 3, tmp_path, replace(DECIDING, costs=(1, 1, 2), options={"every": 7}))
    assert first["step"] < STEPS
    assert_same_weights([first, *others], first, 0)
    for result in others:
        assert logged(result, "eval_loss") == logged(first, "eval_loss")


@slow
@pytest.mark.gpu
@pytest.mark.parametrize(("on_cpu", "is_fused"), [((), False), ((1,), False), ((1,), True)])
def test_a_step_that_overflows_in_fp16_is_skipped_on_gpus_and_on_a_cpu_beside_them(on_cpu, is_fused, tmp_path):
    arguments = FP16 | {"optim": "adamw_torch_fused" if is_fused else "adamw_torch"}
    case = Case(arguments=arguments, overflows_at=5)
    (expected,) = run_one(alone, 1, tmp_path, case, gpus=1)
    assert is_fused or expected["scheduler"] < STEPS
    backend = {"ddp_backend": "gloo"} if on_cpu else {}
    results = run_one(on_ranks, 2, tmp_path, replace(case, arguments=arguments | backend, on_cpu=on_cpu), gpus=2)
    assert [result["device"] for result in results] == ["cuda", "cpu" if on_cpu else "cuda"]
    assert [result["scheduler"] for result in results] == [expected["scheduler"]] * 2
    assert_same_weights(results, expected, 0.01)
