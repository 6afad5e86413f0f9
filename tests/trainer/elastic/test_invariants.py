"""The invariants of mixer/test_invariants.py for sites that come and go. A diagonal is fast; all pairs are slow."""

import io
from functools import partial
from itertools import product

import numpy as np
import pytest
import torch
from numpy.testing import assert_allclose, assert_array_equal

from topokit_trainer.common.outer.methods import METHODS
from topokit_trainer.gossip import OuterStep

from support.cases.grids import for_missing_pairs
from support.elastic.threads import EVERY, assert_replays, run_sites, socket_reads, two_layers, vector

pytestmark = pytest.mark.integration

COMPRESSORS = (None, "bf16", "fp16", "int:4", "qsgd:16", "sign", "top-k:0.25", "rand-k:0.25", "low-rank:8")
DTYPES = ("float32", "bfloat16", "float16", "float64")
DIAGONAL = (("gossip-diloco", None, "bfloat16", True), ("isoloco", "int:4", "float32", True))


def pairwise_cases():
    """Return cases with all pairs of features: every method with every compressor, as dtypes and streaming rotate."""
    dense = list(product([name for name in METHODS if not OuterStep(name).is_sparse], COMPRESSORS))
    sparse = [(name, "sparse:0.25") for name in METHODS if OuterStep(name).is_sparse]
    rotated = [(*pair, DTYPES[number % 4], number % 8 >= 4) for number, pair in enumerate(dense)]
    feasible = [(*pair, *rest) for pair in dense + sparse for rest in product(DTYPES, (False, True))]
    return list(dict.fromkeys([*DIAGONAL, *rotated, *for_missing_pairs(feasible, rotated)]))


CASES = pairwise_cases()


def as_parameter(case, fast):
    method, compressor, dtype, streamed = case
    name = f"{method} {compressor} {dtype}{' streamed' if streamed else ''}"
    return pytest.param(case, id=name, marks=() if fast else pytest.mark.slow)


def cases(fast=DIAGONAL):
    return [as_parameter(case, case in fast) for case in CASES]


def options_of(case, width=16, **outer):
    method, compressor, dtype, streamed = case
    return {
        "outer": OuterStep(method, **outer, **({"fragments": 2, "overlap": 1} if streamed else {})),
        "compressor": compressor,
        "model": partial(two_layers, width, getattr(torch, dtype)),
        "optimizer": lambda model: torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.5),
    }


def precision(case):
    return torch.finfo(getattr(torch, case[2])).eps


# These runs are long. Every method and every compressor occurs; fixed ranks have all pairs, with the same outer steps.
RESTING = dict.fromkeys([*DIAGONAL, *CASES[2::4], *{case[0]: case for case in CASES}.values()])


@pytest.mark.parametrize("case", [as_parameter(case, fast=False) for case in RESTING])
def test_weights_without_gradients_come_to_rest(case):
    settles_slowly = case[0] == "gasloc" or case[1] in ("top-k:0.25", "rand-k:0.25", "low-rank:8", "sparse:0.25")
    rounds = 80 if settles_slowly else 20
    options = options_of(case, momentum=0.0 if OuterStep(case[0]).is_sparse else 0.5)
    sites = run_sites("ab", steps=(rounds + 10) * EVERY, learns=range(2 * EVERY), **options).values()
    moved = [(site.last - site.weights[rounds * EVERY]) / np.linalg.norm(site.last) for site in sites]
    limit = max(1e-5, precision(case) / 2)  # some values may still cross a rounding boundary
    if case[1] == "sign":  # error feedback still sends what was dropped; the first ten rounds move by 0.04 or more
        limit = 4e-3
    assert np.linalg.norm(np.mean(moved, axis=0)) < limit
    if case[1] == "bf16":  # sites cannot agree more closely than their messages tell them
        limit = torch.finfo(torch.bfloat16).eps
    assert np.linalg.norm(moved, axis=1).max() < limit


@pytest.mark.parametrize("case", cases(fast=DIAGONAL[1:]))
def test_a_resumed_run_equals_the_undisturbed_one(tmp_path, case):
    """After 6 steps, the exchange of a fragment is under way; after 7, local steps are. The cases take turns."""
    stop = EVERY + 2 + CASES.index(case) // 3 % 2
    files = {}

    def save(site):
        if site.step == stop:
            files[site.name] = io.BytesIO()
            torch.save(site.mixer.state_dict(), files[site.name])

    def load(site):
        site.mixer.load_state_dict(torch.load(io.BytesIO(files[site.name].getvalue()), weights_only=True))

    options = options_of(case)
    undisturbed = run_sites("ab", hook=save, **options)
    other_weights = {"model": partial(options["model"], seed=1)}
    resumed = run_sites("ab", before=load, log=tmp_path, **options | other_weights)
    for name, site in resumed.items():
        assert min(site.weights) == stop + 1
        assert np.isfinite(site.last).all()
        assert_array_equal(site.last, undisturbed[name].last)
    assert_replays(tmp_path, resumed, **options)


@pytest.mark.parametrize("case", cases())
def test_the_saved_model_contains_every_step(tmp_path, case):
    """Only site b has gradients, and only after the last regular round. Site a saves, and b just leaves."""

    def save(site):
        site.mixer.save_average(tmp_path / "a.pt", exact=True)
        site.mixer.save_average(tmp_path / "default.pt")

    own = {"a": {"learns": (), "after": save}}
    options = options_of(case, lr=1.0, momentum=0.0)
    options["optimizer"] = lambda model: torch.optim.SGD(model.parameters(), lr=0.5)
    a, b = run_sites("ab", own, steps=EVERY + 1, learns=[EVERY], **options).values()
    saved = vector(torch.load(tmp_path / "a.pt").values())
    assert_allclose(saved, (a.last + b.last) / 2, rtol=precision(case), atol=precision(case) / 1000)
    start = a.weights[EVERY + 1]
    step = (b.weights[EVERY + 1] - start) / 2
    by_default = vector(torch.load(tmp_path / "default.pt").values())  # with differences in at least 4 bits
    assert np.linalg.norm(by_default - saved) < 0.15 * np.linalg.norm(step) + precision(case) * np.linalg.norm(saved)
    if case[1] is None and METHODS[case[0]].isotropy == "none":
        assert_allclose(saved, start + step, atol=8 * precision(case))
    else:  # compression delays some of the step, and isotropy turns it
        assert (saved - start) @ step > 0.15 * step @ step


@pytest.mark.parametrize("case", cases(fast=DIAGONAL[1:]))
def test_reported_bytes_are_those_of_the_sockets(tmp_path, case):
    def save(site):
        site.mixer.save_average(tmp_path / site.name)

    with socket_reads() as sizes:
        sites = run_sites("ab", steps=2 * EVERY + 1, after=save, **options_of(case, width=256)).values()
    assert sum(site.mixer.bytes_sent for site in sites) == pytest.approx(sum(sizes), rel=0.05)
    for site in sites:
        assert 0 < sum(result.bytes_sent for result in site.results.values()) <= site.mixer.bytes_sent
