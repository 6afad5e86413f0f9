"""The proofs for 10,000 nodes are right, and no method disagrees about a gap."""

import bench_commands
import bench_directed
import bench_functions
import bench_proofs
import bench_spectral
import bench_traces
import pytest

pytestmark = pytest.mark.integration


@pytest.mark.slow
@pytest.mark.parametrize("name", bench_proofs.CASES)
def test_exact_averaging_is_decided_for_ten_thousand_nodes(name):
    status, _ = bench_proofs.measure(name)
    # 10,000 is no power of two, which the one-peer exponential needs.
    assert status == ("false" if name == "one-peer-exponential of 10000" else "proved")


@pytest.mark.parametrize("nodes", [400, pytest.param(10_000, marks=pytest.mark.slow)])
def test_methods_agree(nodes):
    gaps = {}
    for graph, _, _, gap in bench_spectral.measure(nodes):
        assert gap == pytest.approx(gaps.setdefault(graph, gap), rel=1e-3)
    assert gaps.keys() == {"random_regular", "grid"}


def test_a_long_sequence_has_about_the_gap_of_a_shorter_one():
    short, long = (bench_spectral.measure_sequence(rounds, 10)[1] for rounds in (50, 200))
    assert long == pytest.approx(short, rel=0.1)


def test_the_trace_of_the_benchmark_has_its_nodes_and_rounds(tmp_path):
    bench_traces.write_trace(tmp_path / "trace.csv", 2000)
    text, *_ = bench_traces.measure([str(tmp_path / "trace.csv")])
    assert "trace-75 needs" in text
    assert "2000 rounds" in text


@pytest.mark.filterwarnings("ignore:.*but balanced weights only")
def test_the_directed_gap_and_neighbours_agree_with_their_references():
    for name, (_, value), (_, expected) in bench_directed.measure_functions(1200):
        assert value == pytest.approx(expected, rel=1e-6), name


@pytest.mark.parametrize("form", bench_functions.FORMS)
def test_the_loop_by_hand_brackets_the_gap_of_a_random_ring(form):
    low, high = bench_functions.gaps_by_hand(bench_functions.FORMS[form], 12, 512)
    contraction = (12 / 3 - 1) / 11  # all orders are equally likely, so it follows from the squared weights
    assert low < 1 - contraction**0.5 < 1.05 * high


@pytest.mark.slow
def test_each_input_of_the_commands_is_read():
    ((_, seconds),) = bench_commands.measure(20, ["compare"], limit=120)
    assert all(isinstance(each, float) for each in seconds.values()), seconds
