"""The benchmark of trees, and the emulator's rates and delays for pairs of hosts."""

import time

import bench_trees
import pytest
import torch
import torch.distributed as dist

from topokit.network import Network

from support.processes.hosts import Pair, network_hosts

pytestmark = pytest.mark.integration


def test_rivals_take_part_where_the_network_has_their_links():
    scene = bench_trees.scenes(None)["missing links"]
    schedules, predicted, bound = bench_trees.contestants(scene.network(), 225_000)
    assert list(schedules) == ["trees", "gloo's ring"]
    assert 1 < bound <= predicted["trees"] < predicted["gloo's ring"]
    assert len({(pair.source, pair.target) for pair in scene.all_pairs()}) == 8 * 7


def test_design_rows_use_the_links_file_at_full_and_reduced_rates(tmp_path):
    Network.uniform(4, 1e8).save(tmp_path / "links.csv")
    *_, measured, slow, _ = bench_trees.design_cases(str(tmp_path / "links.csv"))
    assert slow[1].link([0], [1])[0].tolist() == [1e6]
    row = bench_trees.time_design(*measured)
    assert (row["network"], row["trees"]) == ("4 regions", 4)
    assert row["predicted time / bound"] == pytest.approx(1, abs=0.01)


def transfers(cases):
    """On a rank: the seconds in which rank 0 sends some bytes to some ranks at once, and hears back from them."""
    dist.init_process_group("gloo")
    seconds = []
    for targets, size in cases:
        data, answer = torch.zeros(size, dtype=torch.uint8), torch.zeros(1)
        dist.barrier()
        time.sleep(0.3)  # until all ranks have left the barrier
        start = time.perf_counter()
        if dist.get_rank() == 0:
            for sent in [dist.isend(data, target) for target in targets]:
                sent.wait()
            for target in targets:
                dist.recv(answer, target)
        elif dist.get_rank() in targets:
            dist.recv(data, 0)
            dist.send(answer, 0)
        seconds.append(time.perf_counter() - start)
    dist.destroy_process_group()
    return seconds


# A busy machine only adds time, so these tests check lower bounds. The benchmark shows how close a quiet one comes.


@pytest.mark.slow
@pytest.mark.namespaces
def test_pairs_have_their_own_rates_and_delays_within_the_card():
    pairs = [Pair(0, 1, 2e6), Pair(0, 2, 4e6), Pair(0, 3, 4e6, 0.05), Pair(3, 0, 4e6, 0.03)]
    size = round(2 * bench_trees.MBIT)  # two seconds at 1 Mbit/s
    cases = [((1,), size), ((2,), 2 * size), ((2, 3), 2 * size), ((3,), 1)]
    with network_hosts([5e6] * 4, pairs=pairs) as hosts:
        seconds = hosts.run(transfers, cases)[0]
    assert min(took / least for took, least in zip(seconds, [1, 1, 8 / 5, 0.08], strict=True)) > 0.9


@pytest.mark.slow
@pytest.mark.namespaces
@pytest.mark.timeout(300)
def test_trees_on_two_sites_do_not_beat_their_lower_bound():
    (trees,) = bench_trees.measure("two sites", bench_trees.scenes(None)["two sites"], 1, ["trees"])
    assert trees["/ bound"] > 0.95
