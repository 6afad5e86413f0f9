"""`message_dtype` on real ranks against x + (W - I) Q(x), what it refuses, and the advice to use it."""

import numpy as np
import pytest
import torch
from torch import nn

from topokit import as_schedule
from topokit.errors import InputError
from topokit_trainer.gossip import GossipMixer, advice
from topokit_trainer.mixer.settings import Settings

from support.gossip.rounded import SIZES, advised, disagreeing, rounds, values_of, with_infinity
from support.gossip.workers import Case, run_all, train
from support.oracles.rounding import change, rounded

pytestmark = pytest.mark.integration

RANKS = 3
DTYPES = ("int8", "bfloat16")
CASES = [
    ("one-peer-exponential", "int8", True, 1),
    ("one-peer-exponential", "bfloat16", True, 2),
    ("ring", "int8", False, 2),
    ("ring", "bfloat16", False, 1),
    ("matcha:budget=0.5", "int8", True, 1),
]
MODELS = ("half of it in bfloat16", "unfrozen")


@pytest.fixture(scope="module")
def found():
    calls = {case: (rounds, *case) for case in CASES}
    calls |= {dtype: (with_infinity, dtype) for dtype in DTYPES}
    calls |= {name: (train, Case("complete", "start", name, {"message_dtype": "int8"})) for name in MODELS}
    calls |= {"disagreeing": (disagreeing,), "mix": (advised, {}, False), "start": (advised, {}, True)}
    return run_all(RANKS, calls | {"outer": (advised, {"outer": "diloco", "every": 1}, False)})


@pytest.mark.dist
@pytest.mark.parametrize("case", CASES, ids=str)
def test_rounds_match_their_equation_and_the_average_is_exact(found, case):
    topology, dtype, _, _ = case
    schedule = as_schedule(topology, RANKS)
    histories, _, averages = zip(*found[case], strict=True)
    for number, (sent, before, after) in enumerate(np.stack(histories, axis=2)):
        expected = before + change(schedule.round(number).to_dense(), sent, SIZES, dtype)
        np.testing.assert_allclose(after, expected, rtol=0, atol=2e-6)
        np.testing.assert_allclose(after.mean(axis=0), before.mean(axis=0), rtol=0, atol=1e-6)
    np.testing.assert_allclose(averages, [after.mean(axis=0)] * RANKS, rtol=0, atol=1e-6)


@pytest.mark.dist
def test_the_bytes_of_a_round(found):
    columns = 608 + 16 + 16  # parameters are aligned, and the three gaps are groups too
    assert [found[case][0][1] for case in CASES[:2]] == [columns + 8 * (5 + 3), 2 * columns]


@pytest.mark.dist
@pytest.mark.parametrize("dtype", DTYPES)
def test_a_rank_with_an_infinite_value_is_ignored_and_repaired(found, dtype):
    told, after = zip(*found[dtype], strict=True)
    assert [len(each) for each in told] == [0, 1, 0]
    X = np.stack([values_of(rank, 0) for rank in range(RANKS)])
    first, _, last = rounded(X, SIZES, dtype)
    expected = [X[0] + (last - first) / 3, (first + last) / 2, X[2] + (first - last) / 3]
    np.testing.assert_allclose(after, expected, rtol=0, atol=1e-6)


@pytest.mark.dist
@pytest.mark.parametrize("model", MODELS)
def test_all_trained_parameters_are_mixed_and_no_buffers(found, model):
    before, after = zip(*(rank["rounds"][-1] for rank in found[model]), strict=True)
    for name in ("embedded.bias", "last.weight"):
        X, Y = (np.stack([each[name].ravel() for each in states]) for states in (before, after))
        expected = X + change(np.full((RANKS, RANKS), 1 / RANKS), X, [X.shape[1]], "int8")
        is_half = "bfloat16" in model and name == "last.weight"
        np.testing.assert_allclose(Y, expected, rtol=2**-7 if is_half else 1e-10)
    np.testing.assert_array_equal(after[0]["norm.running_var"], before[0]["norm.running_var"])


@pytest.mark.dist
def test_ranks_must_agree(found):
    for (error,) in found["disagreeing"]:
        assert all(word in error for word in ("message_dtype", "int8", "none"))


@pytest.mark.parametrize(
    ("topology", "options", "way_out"),
    [
        ("ring", {"message_dtype": "int4"}, "must be 'int8', 'bfloat16'"),
        ("ring", {"message_dtype": "int:8"}, "message_dtype='int8' to round"),
        ("ring", {"message_dtype": None, "compressor": "int8"}, "is written 'int:8'"),
        ("ring", {"message_dtype": None, "compressor": torch.bfloat16}, "is written 'bf16'"),
        ("ring", {"compressor": "sign"}, "use only one"),
        ("ring", {"trigger": "constant:1"}, "use only one"),
        ("ring", {"outer": "auto"}, "compressor='int:8'"),
        ("ring", {"split_batch": True}, "compressor='int:8'"),
        ("tree-packing", {"message_dtype": torch.bfloat16}, "compressor='bf16'"),
        ("pairwise", {}, "lower the schedule's rate"),
        ("teleportation:active=2", {}, "use every="),
    ],
)
def test_unsupported_settings_are_refused(topology, options, way_out):
    model = nn.Linear(2, 2)
    with pytest.raises(InputError, match=way_out):
        GossipMixer(
            model, topology, optimizer=torch.optim.SGD(model.parameters()), **{"message_dtype": "int8"} | options
        )


@pytest.mark.parametrize(("spelling", "meant"), [("bf16", "bfloat16"), ("INT8", "int8"), ("auto", None)])
def test_alternative_spellings_of_the_dtype_are_accepted(spelling, meant):
    mixer = GossipMixer(nn.Linear(2, 2), "ring", message_dtype=spelling)
    assert mixer.state_dict()["settings"]["message_dtype"] == meant


def test_a_run_resumes_with_another_dtype():
    saved = GossipMixer(nn.Linear(2, 2), "ring")
    saved.mix()
    mixer = GossipMixer(nn.Linear(2, 2), "ring", message_dtype="int8")
    with pytest.warns(RuntimeWarning, match="message_dtype was None and is 'int8'"):
        mixer.load_state_dict(saved.state_dict())
    assert mixer.rounds == 1


@pytest.mark.dist
def test_only_the_first_rank_of_blocking_plain_gossip_gives_advice(found):
    assert [len(told) for told in found["mix"]] == [1, 0, 0]
    assert not any((*found["start"], *found["outer"]))


@pytest.mark.parametrize(
    ("dtype", "per_step", "can_overlap", "fraction", "remedy"),
    [
        (None, 1, True, 0.3, None),
        (None, 1, True, 0.4, 'pass message_dtype="int8", and use start()'),
        ("int8", 1, True, 0.4, "slow, use start()"),
        ("int8", 4, True, 0.4, "slow, lower rounds_per_step=."),
        ("int8", 1, False, 0.4, "slow, raise every="),
    ],
)
def test_waiting_for_over_a_third_of_the_time_logs_advice_once(
    dtype, per_step, can_overlap, fraction, remedy, monkeypatch
):
    told = []
    monkeypatch.setattr(advice.logger, "info", told.append)
    monkeypatch.setattr(advice, "perf_counter", iter(range(30)).__next__)
    waits = advice.SlowRoundAdvisor(Settings(1, message_dtype=dtype, rounds_per_step=per_step), can_overlap=can_overlap)
    for second in range(30):
        waits.after_round(100 + fraction * second)  # a long first round does not count
    assert len(told) == (remedy is not None)
    assert all("40% of the time" in message and remedy in message for message in told)
