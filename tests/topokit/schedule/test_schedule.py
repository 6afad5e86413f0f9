"""The schedule itself: what it accepts, what it promises, and its hash."""

import copy
import math
import pickle
from fractions import Fraction

import networkx as nx
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy import sparse

from topokit import design
from topokit.analysis import analyze
from topokit.convergence.averaging import prove_exact_averaging
from topokit.errors import InputError, ScheduleError
from topokit.kinds import Cyclic, Pairwise, Sampled, Teleport
from topokit.kinds.faults import FLOAT_TOLERANCE, find_asymmetry, find_wrong_sum
from topokit.matrix import MixingMatrix, quotients
from topokit.matrix.null_filter import NullFilter
from topokit.schedule import Claims, Place, Schedule, claims
from topokit.schedule.claims import compute_claims
from topokit.topologies import one_peer_exponential, one_peer_hypercube
from topokit.weights import metropolis_hastings_weights

from support.cases.every_kind import RULES


def circulant(nodes, weights):
    """Circulant matrix with W[i, (i + k) % n] = weights[k]."""
    target, source, weight = zip(
        *((i, (i + k) % nodes, w) for i in range(nodes) for k, w in weights.items()), strict=True
    )
    return MixingMatrix.from_fractions(nodes, target, source, weight)


HALF, THIRD = Fraction(1, 2), Fraction(1, 3)
RING = circulant(6, {-1: THIRD, 0: THIRD, 1: THIRD})


def test_rounds_repeat():
    schedule = Schedule.cyclic(one_peer_exponential(8))
    assert schedule.period == 3
    assert [schedule.round(t) for t in range(7)] == [schedule.rounds[t % 3] for t in range(7)]
    assert (schedule.name, design("base", 25, peers=2).name) == ("schedule-8", "base-3-25")


@pytest.mark.parametrize("name", [name for name, rule in RULES.items() if rule.period is None])
def test_random_schedules_have_no_period(name):
    schedule = Schedule.of(RULES[name])
    assert schedule.period is schedule.claims.period is None
    with pytest.raises(ScheduleError, match=r"has random rounds \(\w+\) and no period"):
        _ = schedule.rounds


@pytest.mark.parametrize("kind_of_matrix", [np.asarray, np.ndarray.tolist, sparse.csr_array, sparse.coo_matrix])
def test_rounds_accept_any_matrix_type(kind_of_matrix):
    dense = np.full((2, 2), 0.5)
    given_matrix = kind_of_matrix(dense)
    assert Schedule.cyclic([given_matrix]) == Schedule.cyclic([MixingMatrix.from_matrix(dense)])
    for rule in (Sampled([given_matrix], [1], seed=0), Teleport(2, [[given_matrix]], seed=0)):
        np.testing.assert_array_equal(Schedule.of(rule).round(3).to_dense(), dense)


# --- claims -----------------------------------------------------------------------------------------------------------


def test_computed_claims():
    assert Schedule.cyclic(one_peer_exponential(8)).claims == Claims(False, True, True, 3, True, 0.0)
    ring = Schedule.cyclic([RING]).claims
    assert ring.period_contraction == pytest.approx((1 + 2 * np.cos(2 * np.pi / 6)) / 3, abs=1e-12)
    assert (ring.symmetric, ring.exact_averaging, ring.period) == (True, False, 1)
    negative = circulant(4, {-1: 2 * THIRD, 0: -THIRD, 1: 2 * THIRD})
    assert Schedule.cyclic([negative]).claims.nonnegative is False


@pytest.mark.parametrize("name", RULES)
def test_false_claims_are_refused(name):
    made = Schedule.of(RULES[name]).claims.to_dict()
    assert made
    for key, value in made.items():
        for wrong in (
            [not value] if isinstance(value, bool) else [value + (1 if key == "period" else 1e-8 * max(1, value))]
        ):
            with pytest.raises(ScheduleError, match=f"claims {key} = .*; found "):
                Schedule.of(RULES[name], claims=Claims(**{key: wrong}))


@pytest.mark.parametrize(
    ("name", "claim"),
    [("matchings", "period"), ("drawn", "exact_averaging"), ("cyclic", "chi1"), ("push-pull", "exact_averaging")],
)
def test_inapplicable_claims_are_refused(name, claim):
    with pytest.raises(
        ScheduleError, match=f"claims {claim}, which does not apply to this .* schedule; remove the claim"
    ):
        Schedule.of(RULES[name], claims=Claims(**{claim: 1}))


@pytest.mark.parametrize(
    ("rounds", "claim", "place"),
    [
        ([RING], "exact_averaging", "row 0 gives node 0 the weight 1/3; expected 1/6"),
        (one_peer_exponential(4), "symmetric", "in round 0 W[0, 1] is 1/2 and W[1, 0] is 0; expected the same"),
        ([circulant(4, {-1: 2 * THIRD, 0: -THIRD, 1: 2 * THIRD})], "nonnegative", "W[0, 0] is -1/3; expected at least"),
    ],
)
def test_the_error_of_a_false_claim_locates_the_violation(rounds, claim, place):
    with pytest.raises(ScheduleError) as caught:
        Schedule.cyclic(rounds, claims=Claims(**{claim: True}))
    assert place in str(caught.value)


def test_expensive_claims_are_neither_computed_nor_checked(monkeypatch):
    path = compute_claims(Cyclic([metropolis_hastings_weights(nx.path_graph(3000))]))
    assert (path.symmetric, path.exact_averaging) == (True, False)
    monkeypatch.setattr(claims, "MAX_PROOF_WORK", 100)
    rounds = one_peer_hypercube(64)
    schedule = Schedule.cyclic(rounds, claims=Claims(symmetric=True, exact_averaging=True, period_contraction=0.0))
    assert schedule.unchecked == ("exact_averaging", "period_contraction")
    assert (
        "these claims were not checked, because that would take too long: exact_averaging, period_contraction"
        in analyze(schedule).notes
    )
    found = compute_claims(Cyclic(rounds))
    assert (found.symmetric, found.exact_averaging, found.period_contraction) == (True, None, None)


@pytest.mark.parametrize("name", ["ring", "base-2", "one-peer-exponential", "ceca-2p", "star", "complete"])
def test_the_message_count_bound_agrees_with_exact_proofs(name, monkeypatch):
    monkeypatch.setattr(claims, "MAX_ITERATED_ROWS", 0)
    schedule = design(name, 12)
    proof = prove_exact_averaging(schedule.rounds, copies=schedule.copies)
    assert schedule.claims.exact_averaging is claims.EXACTNESS_BY_PROOF_STATUS[proof.status]
    assert proof.status == "false" or not claims._has_too_few_messages_to_average(schedule.rule)


# --- sums and connections ---------------------------------------------------------------------------------------------


def test_exact_weights_need_exact_sums():
    W = MixingMatrix.from_fractions(2, [0, 0, 1, 1], [0, 1, 0, 1], [HALF] * 3 + [HALF + Fraction(1, 10**15)])
    with pytest.raises(ScheduleError, match=r"round 0: row 1 sums to 1000000000000001/1000000000000000, expected 1"):
        Schedule.cyclic([W])
    assert Schedule.cyclic([MixingMatrix.from_matrix(W.to_dense())]).nodes == 2


def test_exact_sums_survive_denominators_beyond_64_bits():
    primes = [p for p in range(2, 100) if all(p % d for d in range(2, p))]
    n = len(primes)
    weights = [Fraction(1, p) for p in primes] + [Fraction(1)] * n
    W = MixingMatrix.from_fractions(n + 1, [0] * n + list(range(1, n + 1)), [*range(n), *range(1, n + 1)], weights)
    assert math.prod(primes) > 2**64
    assert find_wrong_sum(W, "row") == (0, sum(weights[:n]))


def test_float_sums_get_a_tolerance_per_entry():
    W = np.full((50, 50), 1 / 50)
    W[3, 7] += 40 * FLOAT_TOLERANCE
    assert find_wrong_sum(MixingMatrix.from_matrix(W), "row") is None
    W[3, 7] += 20 * FLOAT_TOLERANCE
    assert find_wrong_sum(MixingMatrix.from_matrix(W), "row") == (3, pytest.approx(1 + 60 * FLOAT_TOLERANCE, abs=1e-13))


@settings(max_examples=10, deadline=None)
@given(st.integers(1, 7), st.floats(0.1, 1), st.integers(0, 10**6))
def test_the_first_asymmetry_is_found(nodes, density, seed):
    rng = np.random.default_rng(seed)
    W = rng.integers(1, 3, size=(nodes, nodes)) * (rng.random((nodes, nodes)) < density)
    first = next(((i, j) for i in range(nodes) for j in range(nodes) if W[i, j] != W[j, i]), None)
    found = find_asymmetry(MixingMatrix.from_matrix(W.astype(float)))
    assert found is None if first is None else found.startswith(f"W[{first[0]}, {first[1]}] is ")


def test_only_the_sums_of_the_declared_mixing_must_be_one():
    W = np.array([[0.5, 1.0], [0.5, 0.0]])
    assert Schedule.cyclic([W], mixing="column-stochastic").claims.doubly_stochastic is False
    for matrix, mixing, message in (
        (W, "doubly-stochastic", r"round 0: row 0 sums to 1.5, expected 1"),
        (W.T, "column-stochastic", r"column 0 sums to 1\.5"),
        (np.kron(np.eye(2), W / 1), "push-pull", "push-pull mixing needs 2 copies, found 1"),
    ):
        with pytest.raises(ScheduleError, match=message):
            Schedule.cyclic([matrix], mixing=mixing)


def test_the_rounds_of_a_period_must_connect_all_nodes():
    pairs = np.kron(np.eye(2), np.full((2, 2), 0.5))
    with pytest.raises(ScheduleError, match="node 0 cannot reach node 2"):
        Schedule.cyclic([pairs])
    across = np.kron(np.full((2, 2), 0.5), np.eye(2))
    assert Schedule.cyclic([pairs, across]).claims.exact_averaging is True
    with pytest.raises(ScheduleError, match=r"not strongly connected .*: node 1 cannot reach node 0"):
        Schedule.cyclic([np.array([[0.5, 0.0], [0.5, 1.0]])], mixing="column-stochastic")


@pytest.mark.parametrize(
    ("rounds", "arguments", "message"),
    [
        ([], {}, "at least one round"),
        ([RING, np.eye(4)], {}, "round 1 has 4 nodes, but round 0 has 6"),
        ([RING], {"mixing": "row-sums"}, 'mixing is "row-sums"'),
        ([RING], {"copies": 3}, "copies is 3; expected 1 or 2"),
        ([np.eye(3)], {"copies": 2}, "3 rows, which is not a multiple of 2 copies"),
        ([RING], {"placement": [Place(0), Place(6)]}, r"placement\[1\] is for node 6, but nodes are numbered 0 to 5"),
        ([RING], {"placement": [Place(0), Place(0)]}, r"placement\[1\] is for node 0, which is already placed"),
        ([RING], {"provenance": {"x": float("nan")}}, "provenance must consist of finite JSON values"),
        ([RING], {"provenance": {"x": object()}}, "provenance must consist of finite JSON values"),
    ],
)
def test_invalid_schedules_are_refused(rounds, arguments, message):
    with pytest.raises(InputError, match=message):
        Schedule.cyclic(rounds, **arguments)


@pytest.mark.parametrize(
    ("build", "arguments", "message"),
    [
        (MixingMatrix.from_entries, (0, [], [], []), "at least one node, got 0"),
        (MixingMatrix.from_entries, (2, [0, 1], [0], [1.0]), "must have the same length, got 2, 1 and 1"),
        (MixingMatrix.from_entries, (2, [0, 1], [0, 2], [1.0, 1.0]), r"source\[1\] is node 2, .* numbered 0 to 1"),
        (MixingMatrix.from_entries, (2, [0, 1], [0, 1], [1.0, math.nan]), r"weight\[1\] \(target 1, source 1\) is nan"),
        (MixingMatrix.from_matrix, (np.ones((2, 3)),), r"square, got shape \(2, 3\)"),
        (MixingMatrix.from_filter, (4, NullFilter(2, Fraction(1, 4))), "two different peers, got the shift 2"),
        (NullFilter, (1, Fraction(3, 4)), "at most 1/2, got 3/4"),
        (Teleport, (3, [], 0), "at least one team"),
        (Teleport, (3, [one_peer_hypercube(4)], 0), "4 active nodes, but there are 3"),
    ],
)
def test_matrices_and_kinds_refuse_invalid_arguments(build, arguments, message):
    with pytest.raises(InputError, match=message):
        build(*arguments)


# --- identity ---------------------------------------------------------------------------------------------------------


def test_provenance_is_a_copy_of_plain_values():
    given_values = {"topology": "ring", "parameters": {"degree": np.int64(3), "sides": (2, 3)}}
    schedule = Schedule.cyclic([RING], provenance=given_values)
    given_values["parameters"]["degree"] = 5
    assert schedule.provenance == {"topology": "ring", "parameters": {"degree": 3, "sides": [2, 3]}}
    for twin in (pickle.loads(pickle.dumps(schedule)), copy.deepcopy(schedule)):
        assert (twin, twin.provenance) == (schedule, schedule.provenance)


def test_the_hash_depends_only_on_the_rounds():
    """Claims are rounded in another way on each processor, and provenance names the version of topokit."""
    base = Schedule.cyclic([RING], claims=Claims())
    shuffled = [*zip(RING.target.tolist(), RING.source.tolist(), RING.fractions(), strict=True)][::-1]
    same = [
        Schedule.cyclic([RING], claims=Claims(symmetric=True)),
        Schedule.cyclic([RING], claims=Claims(), provenance={"topology": "ring", "topokit": "9.9"}),
        Schedule.cyclic([RING], claims=Claims(), placement=[Place(0, "a")]),
        Schedule.cyclic([MixingMatrix.from_fractions(6, *zip(*shuffled, strict=True))], claims=Claims()),
    ]
    others = [
        Schedule.cyclic([RING, RING], claims=Claims()),
        Schedule.cyclic([RING], claims=Claims(), mixing="column-stochastic"),
        Schedule.cyclic([RING.to_dense()], claims=Claims()),
        *(Schedule.of(Pairwise(6, [(k, k + 1) for k in range(5)], [1] * 5, seed)) for seed in (0, 1)),
    ]
    assert {base, *same} == {base}
    assert len({base, *others}) == 6


# --- matrices ---------------------------------------------------------------------------------------------------------


@settings(max_examples=10, deadline=None)
@given(st.lists(st.tuples(st.integers(-(2**63) + 1, 2**63 - 1), st.integers(1, 2**63 - 1)), max_size=8))
def test_quotients_are_rounded_once(pairs):
    numerator, denominator = np.array(pairs, dtype=np.int64).reshape(-1, 2).T
    assert quotients(numerator, denominator).tolist() == [p / q for p, q in pairs]


@pytest.mark.parametrize("nodes", [9, 2**31, 4 * 10**9])  # the last one squared does not fit into 64 bits
def test_entries_are_sorted_and_repeated_ones_found_at_any_size(nodes):
    place = np.random.default_rng(0).choice(81, 30, replace=False)
    target, source = (ids * (nodes // 9) for ids in np.divmod(place, 9))
    W = MixingMatrix.from_entries(nodes, target, source, place, numerator=place, denominator=[1] * 30)
    for values in (W.weight, W.numerator, W.target // (nodes // 9) * 9 + W.source // (nodes // 9)):
        np.testing.assert_array_equal(values, np.sort(place))
    target[3], source[3] = target[7], source[7]
    with pytest.raises(InputError, match=rf"target {target[7]}, source {source[7]}\) is given twice"):
        MixingMatrix.from_entries(nodes, target, source, place)
