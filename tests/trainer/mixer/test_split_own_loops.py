"""Fixed ranks that split a batch in an own loop get the result of one machine, or say why not. Time is simulated."""

from collections import Counter
from functools import partial
from itertools import pairwise

import numpy as np
import pytest
import torch

from support.gossip.workers import run_all
from support.mixer import own_loops
from support.mixer.own_loops import Training, alone, error_relative_to_change, on_rank, vector
from support.processes.ranks import error_of, mortal_ranks, run_ranks

pytestmark = [pytest.mark.integration, pytest.mark.dist, pytest.mark.timeout(600)]

ROUNDING = 1e-10
# All have several epochs, whose last batch has 4 samples.
USUAL = {
    "AdamW with clipping": Training,
    "SGD with momentum and accumulation": partial(Training, adamw=False, accumulation=3),
    "by step": partial(Training, accumulation=3, by_step=True),
}
SLOW_RANK = {"by_step": True, "costs": (0.1, 0.1, 100), "optimizer_cost": 1, "averaged_at": (9, 20)}
SLOW_FIRST = SLOW_RANK | {"costs": (100, 0.1, 0.1)}
EXACT = {
    "unused parameters": own_loops.Experts,
    "reentrant checkpointing": partial(own_loops.Checkpointed, accumulation=2),
    "two backward passes": own_loops.Adversarial,
    "two backward passes with accumulation": partial(own_loops.Adversarial, accumulation=3),
    "unfreezing": own_loops.Unfreezing,
    "a codebook": own_loops.WithCodebook,
    "fewer samples than ranks": partial(Training, batch=2, samples=9),
    "a rank that only exchanges": partial(Training, **SLOW_FIRST | {"optimizer_cost": 0}),
    "resumed": partial(Training, resumed_at=10, accumulation=2, averaged_at=(5, 12)),
    **{name: partial(Training, schedule=name) for name in ("ring", "complete", "one-peer-exponential")},
}
LEFT_OUT = {
    "the last rank": partial(Training, **SLOW_RANK),
    "rank 0": partial(Training, **SLOW_FIRST),
    "all but one": partial(Training, **SLOW_RANK | {"costs": (100, 0.1, 100)}),
    "resumed": partial(Training, **SLOW_FIRST, resumed_at=12),
    "unfreezing": partial(own_loops.Unfreezing, **SLOW_FIRST),
    "after it had the largest share": partial(own_loops.Slowing, averaged_at=(5, 8, 11, 20)),
}
STEADY = {"adamw": False, "samples": 96, "batch": 24, "costs": (0.1, 0.1, 0.1)}
COMPRESSED = STEADY | {"transfer": 0.5}
LOCAL = STEADY | {"latency": 0.3, "steps": 120}
OTHERS = {
    "bfloat16": partial(Training, dtype=torch.bfloat16, adamw=False, accumulation=2),
    "batch normalization": partial(own_loops.Normalized, costs=(1e-5, 2e-5, 1e-3), samples=98),
    "batch normalization without rank 0": partial(own_loops.Normalized, **SLOW_FIRST),
    "batch normalization with every": partial(
        own_loops.Normalized, samples=96, costs=(0.1, 0.1, 1.1), by_step=True, options={"every": 5}
    ),
    "a codebook without rank 0": partial(own_loops.WithCodebook, **SLOW_FIRST),
    "sparse": partial(own_loops.Sparse, **STEADY),
    "sparse later": partial(own_loops.Sparse, **STEADY, first_sparse=10),
    "sparse by step": partial(own_loops.Sparse, **STEADY | {"batch": 5}, accumulation=4, by_step=True),
    "no backward": partial(own_loops.WithoutBackward, **STEADY),
    "compressed": partial(Training, **COMPRESSED),
    "compressed, resumed before": partial(Training, **COMPRESSED, resumed_at=1),
    "compressed, resumed after": partial(Training, **COMPRESSED, resumed_at=10),
    "local": partial(Training, **LOCAL),
    "local by step": partial(Training, **LOCAL | {"batch": 8}, accumulation=3, by_step=True),
    "local, resumed before": partial(Training, **LOCAL, resumed_at=1),
    "local, resumed after": partial(Training, **LOCAL, resumed_at=61),
    "local, resumed with every": partial(Training, **LOCAL, resumed_at=60, resumed_options={"every": 10}),
    "exact, resumed with every": partial(Training, **STEADY, resumed_at=12, resumed_options={"every": 5}),
    "wrong rate": own_loops.WrongRate,
    "seeded by rank": own_loops.SeededByRank,
    "seeded by rank with every": partial(own_loops.SeededByRank, options={"every": 5}),
    "tiny batches in a plain loop": partial(Training, batch=2, accumulation=2, steps=3),
    "slow rank in a plain loop": partial(Training, costs=(0.1, 0.1, 100)),
    "slow rank in a plain loop with every": partial(Training, costs=(0.1, 0.1, 100), options={"every": 5}),
    "fixed costs by step": partial(
        Training, batch=4, samples=96, accumulation=3, costs=(0.005,) * 3, per_pass=0.15, by_step=True
    ),
    "slow rank with every": partial(Training, **STEADY | SLOW_RANK, options={"every": 5}),
}


def on_ranks(cases, size=3, **options):
    return run_all(size, {name: (on_rank, case) for name, case in cases.items()}, timeout=500, **options)


def assert_like_one_machine(ranks, case, tolerance=ROUNDING):
    expected = alone(case)
    for found in ranks:
        np.testing.assert_allclose(found.weights, expected.weights, rtol=0, atol=tolerance)
        for step, weights in found.averaged.items():
            np.testing.assert_allclose(weights, expected.weights[step], rtol=0, atol=tolerance)
        assert set(found.ways) == {"exact"}
        assert not found.warnings


def assert_equal_at_the_end(ranks):
    for found in ranks:
        np.testing.assert_array_equal(found.weights[-1], ranks[0].weights[-1])


def samples_of(ranks, steps=slice(None)):
    return Counter(number for found in ranks for step in found.passes[steps] for batch in step for number in batch)


def test_three_ranks_with_changing_shares_take_the_steps_of_one_machine():
    for name, ranks in on_ranks(USUAL).items():
        assert_like_one_machine(ranks, USUAL[name])
        shares = list(ranks[0].shares.values())[1:]  # those of the first round rest on no step
        assert len(shares) >= 4
        assert all(before != after for before, after in pairwise(shares)), name
        assert "the result is that of one machine" in ranks[0].log


@pytest.mark.slow
def test_eight_ranks_take_the_steps_of_one_machine():
    for name, ranks in on_ranks(USUAL, 8).items():
        assert_like_one_machine(ranks, USUAL[name])


@pytest.fixture(scope="module")
def exact():
    return on_ranks(EXACT)


@pytest.mark.slow
@pytest.mark.parametrize("name", EXACT)
def test_other_models_and_loops_take_the_steps_of_one_machine(name, exact):
    assert_like_one_machine(exact[name], EXACT[name])


@pytest.mark.slow
def test_a_parameter_that_no_rank_has_used_gets_no_gradient(exact):
    steps = alone(EXACT["unused parameters"]).observed
    assert steps[0] > steps[1] > steps[2] == 0
    assert [found.observed for found in exact["unused parameters"]] == [steps] * 3


@pytest.mark.slow
def test_an_abandoned_iterator_does_not_change_later_steps():
    for weights in run_ranks(own_loops.with_an_abandoned_loader, 3):
        np.testing.assert_allclose(weights, alone(Training).weights[-1], rtol=0, atol=ROUNDING)


@pytest.fixture(scope="module")
def left_out():
    return on_ranks(LEFT_OUT)


@pytest.mark.slow
@pytest.mark.parametrize("name", LEFT_OUT)
def test_a_rank_that_is_left_out_gets_the_model_when_it_is_needed(name, left_out):
    expected = alone(LEFT_OUT[name])
    idle = [not any(found.passes[16:]) for found in left_out[name]]
    assert any(idle)
    for found, is_idle in zip(left_out[name], idle, strict=True):
        assert ("takes no further steps" in found.warnings) == is_idle
        for step, weights in (found.averaged | {30: found.weights[30]}).items():
            np.testing.assert_allclose(weights, expected.weights[step], rtol=0, atol=ROUNDING)


@pytest.mark.slow
def test_rank_0_saves_the_trained_model_although_it_is_left_out(tmp_path):
    run_ranks(own_loops.saved_by_rank_zero, 3, LEFT_OUT["rank 0"], tmp_path / "model.pt")
    saved = vector(torch.load(tmp_path / "model.pt").values())
    np.testing.assert_allclose(saved, alone(Training).weights[20], rtol=0, atol=ROUNDING)


@pytest.fixture(scope="module")
def others():
    return on_ranks(OTHERS)


@pytest.mark.slow
def test_bfloat16_stays_equal_on_all_ranks_and_close_to_one_machine(others):
    assert_equal_at_the_end(others["bfloat16"])
    assert error_relative_to_change(others["bfloat16"][0], alone(OTHERS["bfloat16"])) < 0.05
    assert not others["bfloat16"][0].warnings


@pytest.mark.slow
def test_batch_normalization_has_two_samples_in_each_pass_and_the_statistics_of_working_ranks(others):
    ranks = others["batch normalization"]
    assert_equal_at_the_end(ranks)
    assert min(len(batch) for found in ranks for step in found.passes for batch in step) == 2
    idle, *working = others["batch normalization without rank 0"]
    mean = np.mean([found.observed["0.running_mean"] for found in working], axis=0)
    np.testing.assert_allclose(idle.state["0.running_mean"], mean)
    assert idle.observed["0.num_batches_tracked"] == 30


@pytest.mark.slow
def test_batch_normalization_has_two_samples_in_the_local_steps_of_a_slow_rank(others):
    passes = others["batch normalization with every"][2].passes[10:]
    assert any(passes)
    assert not all(passes)
    assert all(len(set(batch)) > 1 for step in passes for batch in step)


@pytest.mark.slow
def test_a_codebook_follows_a_rank_that_trains(exact, others):
    for ranks in (exact["a codebook"], others["a codebook without rank 0"]):
        assert ranks[0].observed["codebook"].any()
        for found in ranks:
            np.testing.assert_array_equal(found.observed["codebook"], ranks[0].observed["codebook"])
            np.testing.assert_array_equal(found.state["codebook"], ranks[0].observed["codebook"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "exact_steps"), [("sparse", 1), ("sparse later", 11), ("sparse by step", 1), ("no backward", 1)]
)
def test_a_loop_without_dense_gradients_takes_local_steps_and_says_so(name, exact_steps, others):
    first = others[name][0]
    assert first.ways == ["exact"] * exact_steps + ["local"] * (30 - exact_steps)
    assert "take local steps, because the loop computes no dense gradients" in first.log
    assert_equal_at_the_end(others[name])
    assert error_relative_to_change(first, alone(OTHERS[name])) < 0.5


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in OTHERS if name.startswith(("compressed", "local"))])
def test_a_slow_link_leads_to_a_remedy_that_stays_close_to_one_machine(name, others):
    way = "local" if name.startswith("local") else "compressed"
    ranks = others[name]
    expected = alone(OTHERS[name])
    first = ranks[0].ways.index(way)
    assert 0 < first < 20
    assert set(ranks[0].ways[-5:]) == {way}  # a resumed run measures its link again
    assert "not exactly that of one machine" in ranks[0].log
    np.testing.assert_allclose(ranks[0].weights[first], expected.weights[first], rtol=0, atol=ROUNDING)
    assert_equal_at_the_end(ranks)
    assert ROUNDING < error_relative_to_change(ranks[0], expected) < (0.5 if way == "local" else 0.02)
    assert samples_of(ranks, slice(1, None)) == Counter(number for step in expected.samples[1:] for number in step)


@pytest.mark.slow
def test_local_steps_that_the_run_has_chosen_resume_exactly(others):
    for whole, resumed in zip(others["local"], others["local, resumed after"], strict=True):
        assert 1 < whole.every == resumed.every <= 120 // 20
        assert resumed.passes == whole.passes
        np.testing.assert_array_equal(resumed.weights, whole.weights)


@pytest.mark.slow
def test_a_resumed_run_takes_the_local_steps_that_the_script_asks_for(others):
    assert others["local, resumed with every"][0].every == 10
    ranks = others["exact, resumed with every"]
    assert ranks[0].ways == ["exact"] * 12 + ["local"] * 18
    assert ranks[0].every == 5
    assert_equal_at_the_end(ranks)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "warning"),
    [
        ("wrong rate", "have the same optimizer, learning rates"),
        ("seeded by rank", "samplers draw different batches"),
        ("seeded by rank with every", "samplers draw different batches"),
        ("slow rank in a plain loop", "Pass by_step=True"),
        ("slow rank in a plain loop with every", "Pass by_step=True"),
    ],
)
def test_a_mistake_gets_one_warning(name, warning, others):
    assert "".join(found.warnings for found in others[name]).count(warning) == 1
    assert_equal_at_the_end(others[name])


@pytest.mark.slow
def test_a_plain_loop_with_tiny_batches_is_told_that_it_gains_little(others):
    assert "more machines help little" in others["tiny batches in a plain loop"][0].warnings


@pytest.mark.slow
def test_ranks_with_a_fixed_cost_per_pass_take_fewer_passes(others):
    for found in others["fixed costs by step"]:
        assert [list(map(len, step)) for step in found.passes[2:]] == [[4]] * 28


@pytest.mark.slow
def test_a_slow_rank_gets_no_samples_for_its_local_steps(others):
    ranks = others["slow rank with every"]
    assert not any(ranks[2].passes[5:])
    assert samples_of(ranks).total() == 30 * 24
    assert_equal_at_the_end(ranks)


@pytest.mark.slow
@pytest.mark.parametrize("after", [7, 10])  # at the end of a round, and within one
def test_a_rank_that_leaves_its_loop_early_ends_all_ranks_with_an_error(after):
    with mortal_ranks(error_of, 3, own_loops.leaving_early, after, timeout=60) as group:
        errors = group.results()
    assert f"rank 1 has left its training loop after {after} steps" in errors[1]
    assert all("has run fewer steps" in errors[rank] for rank in (0, 2))


SCALED = {
    "exact": own_loops.Scaled,
    "compressed": partial(own_loops.Scaled, **COMPRESSED),
    "resumed without rank 0": partial(own_loops.Scaled, **SLOW_FIRST, resumed_at=12),
}


@pytest.mark.gpu
@pytest.mark.slow
def test_all_ranks_skip_a_step_in_which_the_gradients_of_one_overflow():
    expected = {name: alone(partial(case, device="cpu")) for name, case in SCALED.items()}
    for name, ranks in on_ranks(SCALED, gpus=3).items():
        assert_equal_at_the_end(ranks)
        for found in ranks[1:]:
            skipped = [step for step, pair in enumerate(pairwise(found.weights)) if np.array_equal(*pair)]
            assert skipped == [5, 17]
            assert found.observed == expected[name].observed
            assert error_relative_to_change(found, expected[name]) < (0.1 if name == "compressed" else 1e-4)
        assert ("compressed" in ranks[1].ways) == (name == "compressed")


@pytest.mark.gpu
@pytest.mark.slow
def test_a_plain_loop_with_accumulation_on_gpus_is_told_of_by_step():
    for found in run_ranks(on_rank, 2, partial(Training, device="cuda", accumulation=2, steps=1), gpus=2):
        assert "pass by_step=True" in found.log
