"""Proofs for 10,000 nodes and spectral gaps of a million take seconds, and no method disagrees about a gap."""

import bench_proofs
import bench_spectral
import pytest


@pytest.mark.slow
@pytest.mark.parametrize("name", bench_proofs.CASES)
@pytest.mark.timed
def test_every_proof_takes_less_than_ten_seconds(name):
    status, seconds = bench_proofs.measure(name)
    # 10,000 is no power of two, which the one-peer exponential needs.
    assert status == ("false" if name == "one-peer-exponential of 10000" else "proved")
    assert seconds < 10


def test_methods_agree():
    gaps = {}
    for graph, _, _, gap in bench_spectral.measure(400):
        assert gap == pytest.approx(gaps.setdefault(graph, gap), rel=1e-3)
    assert gaps.keys() == {"random_regular", "grid"}


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.timed
def test_a_million_nodes():
    for _, method, seconds, gap in bench_spectral.measure(1_000_000):
        assert (method, gap > 0) == ("topokit", True)
        assert seconds < 120
