"""Gossip under other libraries' training loops, against plain NumPy on the batches that their models saw.

The same two ranks also run what docs/callbacks.md shows, and one case of the invariants. Slow tests resume from
incomplete checkpoints, and run docs/examples/finetune.py.
"""

import re
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest

from topokit_trainer.mixer.sampling import RandomStates

from support.callbacks import example_script, hugging_face_workers, invariants, page_workers
from support.callbacks.recorded_regression import ACCUMULATED, STEPS, by_hand
from support.processes.ranks import in_turn, run_ranks

PAGE = Path(__file__).parents[3] / "docs" / "callbacks.md"
WORKERS = {
    "transformers": ("support.callbacks.hugging_face_workers", "transformers.trainer"),
    "lightning": ("support.callbacks.lightning_workers", "lightning.pytorch"),
}
BLOCKS = re.findall(r"^```python\n(.*?)^```$", PAGE.read_text(), re.DOTALL | re.MULTILINE)
pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]


@pytest.fixture(scope="module", params=WORKERS)
def library(request):
    if find_spec(request.param) is None:
        pytest.skip(f"{request.param} is not installed")
    return request.param


@pytest.fixture(scope="module")
def found(library, tmp_path_factory):
    (block,) = (block for block in BLOCKS if f"from {library}" in block and "from trl" not in block)
    blocks = [(f"{PAGE.name}, {library}", block)]
    worker = WORKERS[library][0]
    return run_ranks(
        page_workers.run_after, 2, worker, tmp_path_factory.mktemp("run"), blocks, loaded=WORKERS[library], timeout=500
    )


@pytest.fixture(scope="module")
def resumes(library, tmp_path_factory):
    resume = import_module(WORKERS[library][0]).resume_in_many_ways
    return run_ranks(resume, 2, tmp_path_factory.mktemp("resumed"), loaded=WORKERS[library], timeout=500)


def test_the_page_shows_nothing_else():
    assert len(BLOCKS) == len(WORKERS) + 1  # test_qlora_example.py runs the block for TRL


def expected(found, run):
    """Give the weights of a run by step and rank."""
    start = found[0]["files"]["2"] if run == "resumed" else np.ones(4)  # after two steps, and one round of two
    rule = {"resumed": {"every": 2, "before": 1}, "inside": {"together": True}}.get(run, {})
    return by_hand([rank["runs"][run]["trained"] for rank in found], start, skipping=run == "first", **rule)


def close(actual, wanted):
    np.testing.assert_allclose(actual, wanted, rtol=0, atol=1e-14)


@pytest.mark.dist
def test_each_step_takes_the_gradient_of_the_rank_and_then_mixes(found):
    for run in found[0]["runs"]:
        X = expected(found, run)
        assert len(X) - 1 == (STEPS - 2 if run == "resumed" else STEPS)
        apart = np.abs(X[1:, 0] - X[1:, 1]).max(axis=1)
        assert apart.max() == 0 if run == "inside" else apart.min() > 1e-3  # or the ranks' gradients would not tell
        for rank, one in enumerate(found):
            used = [weight for weight, _, _ in one["runs"][run]["trained"]]
            close(used, np.repeat(X[:-1, rank], ACCUMULATED, axis=0))


@pytest.mark.dist
def test_the_average_is_evaluated_saved_and_left(found):
    for run in found[0]["runs"]:
        mean = expected(found, run).mean(axis=1)
        seen = sum(x.sum(axis=0) for _, x, _ in found[0]["runs"][run]["trained"])  # the buffer follows rank 0
        for one in found:
            close(one["runs"][run]["weight"], mean[-1])
            if run not in ("resumed", "inside"):
                close(one["runs"][run]["seen"], seen)
            assert one["runs"][run]["evaluated"]
            for weight, _, _ in one["runs"][run]["evaluated"]:
                assert np.abs(mean - weight).max(axis=1).min() < 1e-14
        if run == "first":
            files = found[0]["files"]
            assert {"2", "4", "end"} <= set(files)
            for name, weight in files.items():
                close(weight, mean[-1 if name == "end" else int(name.removeprefix("weights-"))])


@pytest.mark.dist
def test_logs_have_what_gossip_costs_and_how_far_ranks_are_apart(found):
    X = expected(found, "first")
    for one in found:
        assert [line["step"] for line in one["logs"]] == [2, 4]
        assert one.get("losses", 2) == 2  # the library's own lines are there, too
        for line in one["logs"]:
            distance = np.sqrt(((X[line["step"]] - X[line["step"]].mean(axis=0)) ** 2).sum(axis=1).mean())
            assert line["consensus_distance"] == pytest.approx(distance, rel=1e-9)
            assert line["gossip_bytes_sent"] > 2 * 64  # two rounds, and the log itself; the invariants count exactly
            assert line["gossip_waited"] > 0


@pytest.mark.dist
def test_alone_nothing_changes(found):
    for one in found:
        plain, gossip = one["alone"]
        for name in ("weight", "seen"):
            np.testing.assert_array_equal(gossip[name], plain[name])
        assert not np.array_equal(plain["weight"], np.ones(4))


@pytest.mark.dist
def test_a_model_that_is_not_whole_on_every_rank_is_refused(found):
    assert all("as with DistributedDataParallel" in one["refusal"] for one in found)


@pytest.mark.dist
def test_the_mixer_alone_loads_no_library():
    assert run_ranks(page_workers.libraries_beside_the_mixer, 1) == [[]]


@pytest.mark.dist
def test_the_diagonal_of_the_invariants(found):
    for case in found[0]["invariants"]:
        check_invariants(case, [one["invariants"][case] for one in found])


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("turn", "dtype", "size"), [(0, "bfloat16", 2), (1, "float64", 2), (0, "float32", 4)])
def test_the_invariants_hold_for_all_pairs_of_library_options_and_dtype(library, turn, dtype, size, tmp_path):
    worker = WORKERS[library][0]
    # The libraries take turns, so each of the options meets each dtype once, and each library at least once.
    first = (turn + list(WORKERS).index(library)) % 2
    cases = [(name, dtype) for name in list(invariants.OPTIONS)[first::2]]
    calls = [(invariants.measure, worker, tmp_path, *case) for case in cases]
    results = run_ranks(in_turn, size, calls, loaded=WORKERS[library], timeout=850)
    for number, case in enumerate(cases):
        check_invariants(case, [one[number] for one in results])


def check_invariants(case, ranks):
    name, dtype = case
    rounding = {"float64": 1e-12, "float32": 1e-6, "bfloat16": 1e-2}[dtype]
    # The last step of Adam is about as long as the learning rate, and is rounded twice to one of 127 levels.
    compression = 2 * invariants.LEARNING_RATE / 127 if name == "diloco, int:8" else 0
    last_mean = np.mean([one["own after the last step"] for one in ranks], axis=0)
    if name != "every step":  # the last step is one that no round follows
        assert not np.array_equal(ranks[0]["own after the last step"], ranks[1]["own after the last step"]), case
    for one in ranks:
        assert all("mean_input from rank 0" in each for each in one["warnings"]), case  # if gossip never agrees
        np.testing.assert_array_equal(one["with checkpoints"], one["undisturbed"], err_msg=str(case))
        np.testing.assert_array_equal(one["resumed"], one["undisturbed"], err_msg=str(case))
        np.testing.assert_array_equal(one["saved"], one["undisturbed"], err_msg=str(case))
        np.testing.assert_allclose(
            one["saved"], last_mean, rtol=rounding, atol=rounding + compression, err_msg=str(case)
        )
        if name in invariants.KEEP_THE_MEAN:  # Adam moves by the learning rate where gradients are constant
            wanted = -invariants.STEPS * invariants.LEARNING_RATE
            assert one["counter"] == pytest.approx(wanted, rel=max(rounding, 1e-5)), case
        at_rest = one["one step of int8 in each value"] if name == "int8" else 0.02 * one["moved in all"]
        assert one["moved at the end"] < at_rest, case
        for reported, carried in one["bytes"]:
            assert reported == pytest.approx(carried, rel=0.05), case


@pytest.mark.slow
@pytest.mark.dist
def test_the_frozen_base_is_neither_sent_nor_in_the_states_of_ranks(resumes):
    for one in resumes:
        assert one["cases"]["bytes of a run without rounds"] < invariants.BASE_BYTES / 10
    assert 0 < resumes[0]["cases"]["bytes of the ranks' states"] < invariants.BASE_BYTES / 2


@pytest.mark.slow
@pytest.mark.dist
def test_a_run_resumes_exactly_without_a_shared_disk(resumes):
    for one in resumes:
        resumed = one["cases"]["unshared"]
        assert resumed["warnings"] == []
        np.testing.assert_array_equal(resumed["weights"], one["cases"]["undisturbed"])


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.parametrize(
    ("case", "reason"),
    [
        ("old", "has no state of rank 0"),
        ("edited", "differs from the model that was saved"),
        ("other settings", "settings have changed"),
    ],
)
def test_without_usable_states_all_ranks_resume_from_the_average_with_one_warning(resumes, case, reason):
    first, second = (one["cases"][case] for one in resumes)
    (warning,) = first["warnings"]
    assert reason in warning
    assert "own weights and optimizer state, outer momentum" in warning
    assert second["warnings"] == []
    for one in (first, second):
        np.testing.assert_array_equal(one["first"], first["checkpoint"])
        assert one["rounds"] == invariants.STEPS // invariants.EVERY


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.timeout(400)
def test_another_number_of_ranks_resumes_from_the_average(library, tmp_path):
    worker = WORKERS[library][0]
    run_ranks(invariants.save_checkpoint, 2, worker, tmp_path, loaded=WORKERS[library])
    for size in (1, 3):
        first, *others = run_ranks(invariants.resume_checkpoint, size, worker, tmp_path, loaded=WORKERS[library])
        (warning,) = first["warnings"]
        assert f"saved by 2 ranks, and this run has {size}" in warning
        for one in others:
            assert one["warnings"] == []
            np.testing.assert_array_equal(one["weights"], first["weights"])
        for one in (first, *others):
            np.testing.assert_array_equal(one["first"], first["checkpoint"])


@pytest.mark.slow
@pytest.mark.dist
def test_what_only_one_library_has(resumes, library):
    if library == "lightning":
        check_checkpoints_at_odd_times(resumes)
    else:
        check_the_example([one["example"] for one in resumes])
        for one in resumes:
            np.testing.assert_array_equal(one["static graph"], one["cases"]["undisturbed"])
            assert "delete this file to resume from the checkpoint's model" in one["damaged"]


def check_checkpoints_at_odd_times(found):
    for one in found:
        for name in ("in validation", "all fail", "after fit", "without the base"):
            assert one["odd"][name]["warnings"] == [], name
            np.testing.assert_array_equal(one["odd"][name]["weights"], one["cases"]["undisturbed"], err_msg=name)
    failed = found[0]["odd"]["one fails"]
    np.testing.assert_array_equal(failed["checkpoint"], failed["own"])
    assert "has the model of rank 0" in failed["warning"]
    (at_start,) = failed["at start"]
    assert "the ranks wait for rank 0 before every batch" in at_start
    assert "has no state of rank 0" in failed["warnings"][0]


def check_the_example(ranks):
    for one in ranks:
        assert one["resumed steps"] == [3, 4, 5]
        np.testing.assert_array_equal(one["resumed"], one["undisturbed"])
        np.testing.assert_array_equal(one["in plain peft"], one["undisturbed"])
        assert one["loss"] < one["loss of the base"]
        assert one["saved words"] == set(example_script.SENTENCE.split())
    # The ranks exchange their random states, which are almost as large as this adapter.
    random_states = len(RandomStates.current().dumps())
    assert sum(one["bytes before the first step"] - random_states for one in ranks) < ranks[0]["undisturbed"].nbytes


@pytest.mark.slow
@pytest.mark.dist
def test_the_example_alone(tmp_path):
    if find_spec("peft") is None:
        pytest.skip("peft is not installed")
    check_the_example(run_ranks(example_script.run_example, 1, tmp_path))


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.skipif(find_spec("transformers") is None, reason="transformers is not installed")
def test_the_trainer_warns_of_state_that_it_could_not_load(tmp_path):
    run_ranks(hugging_face_workers.train_with_unloadable_state, 1, tmp_path, timeout=300)
