"""Measuring: what order pairs are taken in, real ranks on this machine, and hosts with links of a known rate."""

import json
import re
import shlex
from statistics import median

import pytest
import torch
from bench_network import Case, compare, link_errors
from hypothesis import given
from hypothesis import strategies as st
from tuned_steps import ALONE

from topokit.errors import InputError
from topokit.network import Network
from topokit.system.own_files import sealed
from topokit.text.commands import options_to_argv
from topokit_cli.commands.measure import _format_train_options, _replace_inf_with_unlimited, _report_step_cost
from topokit_cli.main import main
from topokit_trainer import TrainConfig, Trainer
from topokit_trainer.common.ranks.world import World
from topokit_trainer.runner.launch.step_cost import estimate_noise_scale, measure_step
from topokit_trainer.runner.ranks.measure import (
    MeasureSettings,
    RankLocation,
    _group_ranks_by_host,
    schedule_pair_timings,
)
from topokit_trainer.runner.ranks.probes import estimate_bandwidth

from support.processes.launched import TORCHRUN, python
from support.processes.ranks import in_turn, run_ranks
from support.runner.workers import lose_a_rank, measure_here

pytestmark = pytest.mark.integration


@given(st.lists(st.integers(1, 3), min_size=1, max_size=7), st.booleans())
def test_each_pair_is_timed_once_and_each_host_in_one_pair_at_a_time(sizes, every_pair):
    ranks = iter(range(sum(sizes)))
    hosts = [[next(ranks) for _ in range(size)] for size in sizes]
    home = {rank: k for k, host in enumerate(hosts) for rank in host}
    steps = schedule_pair_timings(hosts, every_pair)
    for step in steps:
        used = [host for a, b in step for host in {home[a], home[b]}]
        assert len(used) == len(set(used))
    pairs = [pair for step in steps for pair in step]
    expected = {
        (a, b)
        for a in home
        for b in home
        if a != b and (every_pair or home[a] == home[b] or (a == hosts[home[a]][0] and b == hosts[home[b]][0]))
    }
    assert len(pairs) == len(expected)
    assert set(pairs) == expected
    if set(sizes) == {1}:  # as few steps as there can be
        assert len(steps) == 2 * (len(sizes) - 1 + len(sizes) % 2) * (len(sizes) > 1)


def test_ranks_that_share_a_machine_and_a_network_share_a_host():
    places = [("box", "a 1"), ("box", "a 2"), ("box", "a 1"), ("77", "b 1")]
    assert _group_ranks_by_host([RankLocation(*place) for place in places]) == {
        "box": [0, 2],
        "box-2": [1],
        "host-77": [3],
    }


def test_bandwidth_is_the_inverse_slope_of_time_against_size():
    sizes = [1e6, 2e6, 4e6]
    assert estimate_bandwidth(sizes, [0.51, 0.52, 0.54], 0.5) == pytest.approx(1e8)
    # Small messages that were held up do not make the link much faster than the largest message was.
    assert estimate_bandwidth(sizes, [0.53, 0.53, 0.54], 0.5) == pytest.approx(1.1e8)
    assert estimate_bandwidth(sizes, [0.9, 0.6, 0.54], 0.5) == pytest.approx(1.1e8)
    # What messages of all sizes lose at their start does not count.
    assert estimate_bandwidth(sizes, [0.513, 0.523, 0.543], 0.5) == pytest.approx(1e8)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"size": 10.0}, "--size is 10 bytes; expected at least 1kB"),
        ({"repeats": 0}, "--repeats is 0"),
        ({"time_limit": 0.0}, "--time-limit is 0.0"),
    ],
)
def test_invalid_settings_are_refused(options, message):
    with pytest.raises(InputError, match=message):
        MeasureSettings(**options)


def test_the_command_without_a_launcher(capsys):
    assert main(["measure"]) == 1
    out, err = capsys.readouterr()
    assert out == ""
    assert err.startswith("error: measuring a network needs several ranks, but this process is alone; start it")
    assert main(["measure", "--size", "10G"]) == 1
    assert "--size is '10G'; expected a number with B" in capsys.readouterr().err


@pytest.fixture(scope="module")
def measured(tmp_path_factory):
    """What two ranks of this machine say of measurements, one after the other: by rank and call."""
    folder = tmp_path_factory.mktemp("links")
    settings = MeasureSettings(time_limit=2, repeats=2, device="cpu")
    calls = [
        (settings, folder / "links.csv", "support.runner.workers:Late"),
        (settings, None, "support.runner.workers:too_large_on_one_rank"),
        (settings, folder / "no" / "links.csv"),
        (MeasureSettings(time_limit=0.01, device="cpu"),),
    ]
    return folder, run_ranks(in_turn, 2, [(measure_here, *call) for call in calls])


def test_without_a_named_file_only_an_unedited_measurement_is_replaced(tmp_path):
    settings = MeasureSettings(size=1000, repeats=1, device="cpu")
    measured, edited, by_hand = (tmp_path / name for name in ("links.csv", "edited.csv", "by-hand.csv"))
    by_hand.write_text("from,to,bandwidth,latency\noslo,lima,1Gbit/s,90ms\n")
    edited.write_bytes(sealed(by_hand.read_bytes()).replace(b"90ms", b"80ms"))
    before = by_hand.read_bytes(), edited.read_bytes()
    calls = [(measure_here, settings, path, "", False) for path in (measured, measured, edited, by_hand)]
    for _, second, *refusals in run_ranks(in_turn, 2, calls):
        assert Network.load(measured).dumps() == second.network.dumps()
        assert all("which may hold your own work; pass --out" in refusal for refusal in refusals)
    assert (by_hand.read_bytes(), edited.read_bytes()) == before


def test_limits_that_do_not_exist_are_shown_as_unlimited():
    assert _replace_inf_with_unlimited(("host", "send", "inside"), ("inf", "inf", "1Gbit/s")) == [
        "inf",
        "unlimited",
        "1Gbit/s",
    ]


@pytest.mark.dist
def test_ranks_of_this_machine(measured):
    folder, ((found, *_), (other, *_)) = measured
    assert found == other
    network = found.network
    assert Network.load(folder / "links.csv") == network
    assert [host.nodes for host in network.hosts] == [(0, 1)]
    bandwidth, latency = network.link([0, 1], [1, 0])
    assert (bandwidth > 1e6).all()
    assert ((latency > 1e-6) & (latency < 1)).all()
    values = json.loads(json.dumps(found.to_dict(), allow_nan=False))
    assert 0.04 <= values["step_seconds"] < 0.2  # the forward pass of rank 1 sleeps for 0.04 s
    assert values["model_bytes"] == 4 * (64 * 10 + 10)


@pytest.mark.dist
def test_errors_are_reported_on_all_ranks(measured):
    folder, ranks = measured
    model = (
        "--model support.runner.workers:too_large_on_one_rank cannot be trained: "
        "not enough memory: you tried to allocate 4 TB"
    )
    for _, of_model, of_folder, of_time in ranks:
        assert of_model == f"rank 1: {model}"
        assert of_folder.startswith(f"rank 0: cannot write {folder / 'no' / 'links.csv'}: the folder")
        assert of_time.startswith("--time-limit is 0.01 s, but measuring 2 steps takes at least")


def test_a_training_step_in_one_process(capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("topokit_trainer.runner.launch.step_cost.MIN_TIMED_SECONDS", 0.0)  # the least number of steps
    assert main(["measure", "--model", "mlp", "--optimizer", "adam", "--batch-size", "16", "--json"]) == 0
    out, err = capsys.readouterr()
    found = json.loads(out)
    assert 0 < found["step_seconds"] < 1
    assert found["model_bytes"] == 4 * (64 * 128 + 128 + 128 * 128 + 128 + 128 * 10 + 10)
    assert err.startswith("to measure the network, start several ranks: torchrun")
    assert not list(tmp_path.iterdir())
    assert main(["measure", "--batch-size", "16"]) == 2
    assert "'--batch-size': it describes a training step: pass --model" in capsys.readouterr().err


def with_frozen_base():
    return torch.nn.Sequential(
        torch.nn.Flatten(), torch.nn.Linear(64, 100).requires_grad_(False), torch.nn.Linear(100, 10)
    )


def test_a_frozen_base_is_measured_apart_and_the_planner_accepts_the_results(capsys, monkeypatch):
    monkeypatch.setattr("topokit_trainer.runner.launch.step_cost.MIN_TIMED_SECONDS", 0.0)
    settings = {"model": f"{__name__}:with_frozen_base", "batch_size": 16, "lr": 0.01}
    cost = measure_step(TrainConfig(algorithm="dsgd", device="cpu", **settings), World())
    assert (cost.model_bytes, cost.frozen_bytes) == (4 * 1010, 4 * 6500)
    words = list(
        options_to_argv(_report_step_cost(cost) | {"train_options": _format_train_options(settings | {"steps": 5})})
    )
    assert "--model-size 4.04kB --frozen-size 26kB" in " ".join(words)
    assert main(["plan", "--nodes", "2", *words]) == 0
    assert f"--model {__name__}:with_frozen_base --batch-size 16 --lr 0.01\n" in capsys.readouterr().out


@pytest.mark.dist
def test_a_lost_rank_is_reported_in_one_sentence():
    message, _ = run_ranks(lose_a_rank, 2, MeasureSettings(time_limit=30, timeout=20, device="cpu"))
    assert message.startswith("measuring failed: a rank is lost, or took longer than --timeout (")


@pytest.mark.slow
@pytest.mark.dist
def test_the_command_under_torchrun(tmp_path):
    options = "--time-limit", "2s", "--out", "links.csv", "--model", "mlp"
    done = python(*TORCHRUN, "-m", "topokit_cli", "measure", *options, cwd=tmp_path, COLUMNS="100")
    assert done.returncode == 0, done.stderr
    assert Network.load(tmp_path / "links.csv").nodes == 2
    assert "wrote links.csv" in done.stderr
    last = done.stdout.splitlines()[-1]
    assert re.fullmatch(r"topokit plan --links links.csv --step-time \S+s --model-size 104kB --noise-scale .+", last)
    assert shlex.split(last)[-1] == "--train-options=--model mlp"
    planned = python("-m", "topokit_cli", *shlex.split(last)[1:], cwd=tmp_path)
    assert planned.returncode == 0, planned.stderr


@pytest.mark.slow  # it times real messages, which other programs disturb
@pytest.mark.dist
@pytest.mark.namespaces
@pytest.mark.timed
def test_hosts_with_links_of_a_known_rate():
    case = Case((200.0,) * 4)
    settings = MeasureSettings(time_limit=6, repeats=3, device="cpu")
    for _ in range(3):  # other programs may get in the way; all links and larger clusters are in the benchmark
        found = compare(case, ["ring"], size=1_500_000, settings=settings, timeout=60)
        link = median(link_errors(case, found["network"]))
        ratio = {what: ratio for what, _, _, ratio in found["rows"]}["ring"]
        if abs(link - 1) < 0.1 and abs(ratio - 1) < 0.2 and found["network"].fabric == float("inf"):
            return
    pytest.fail(f"three times: a link {link} of its rate, predicted over measured seconds {ratio}, {found['network']}")


def test_the_noise_scale_is_that_of_known_gradients():
    # The gradient of a linear loss is the input: variance 8^2 and mean 1 in each entry, in batches of 16.
    inputs = 1 + 8 * torch.randn(8000, 100, generator=torch.Generator().manual_seed(0))
    data = torch.utils.data.TensorDataset(inputs, torch.zeros(8000, dtype=torch.int64))
    parts = {"model": lambda: torch.nn.Linear(100, 2, bias=False), "loss": lambda logits, _: logits.mean()}
    nodes = Trainer(ALONE, TrainConfig(batch_size=16, device="cpu"), data=(data, data), **parts).nodes
    assert estimate_noise_scale(nodes, 20, float("inf")) == pytest.approx(64 / 16, rel=0.15)
