"""The variants whose steps are timed do what their names say; they take fair turns, and their times make a table."""

import numpy as np
import pytest
import step_hosts
import step_straggler
import torch
from bench_step import main, table
from step_models import case_of, gpt_case
from step_variants import DDP, DECENT_DP, VARIANTS
from torch import nn

from support.gossip.step_workers import learn, note_pauses
from support.processes.hosts import namespaces_allowed
from support.processes.ranks import run_ranks

pytestmark = pytest.mark.integration

OWN = [name for name in VARIANTS if name != DECENT_DP]


@pytest.mark.slow
@pytest.mark.dist
def test_all_learn():
    ways = ["local", *(way for way in step_hosts.USUAL if way != DECENT_DP)]
    ranks = run_ranks(learn, 2, ways, 3)
    found = {name: np.stack([rank[name] for rank in ranks]) for name in ways}  # by rank, step and parameter
    for name, values in found.items():
        np.testing.assert_array_equal(values[0, 0], found["local"][0, 0], err_msg=name)
        assert (np.abs(np.diff(values, axis=1)).max(axis=2) > 1e-5).all(), name
    apart = {name: np.abs(values[0, -1] - values[1, -1]).max() for name, values in found.items()}
    assert apart["local"] > 1e-3
    assert all(apart[name] == 0 for name in ("ddp", "fp16", "powersgd", "hook", "hook-int4"))
    assert 0 < apart["overlap"] < apart["local"]
    for name in ("hook", "mix"):  # two ranks that average after each step of SGD take DDP's steps
        np.testing.assert_allclose(found[name], found["ddp"], atol=1e-6)


def test_the_limit_of_a_way_is_its_computation_or_its_bytes_with_their_headers():
    timings = {
        "local": step_hosts.Timing(np.array([0.5]), 0),
        "ddp": step_hosts.Timing(np.array([3.028]), 1_448_000, bucket=2),  # 1,000 frames of 1,514 bytes
        "overlap-int8": step_hosts.Timing(np.array([0.55]), 362_000),
    }
    assert list(step_hosts.table(timings, mbit=8))[3:] == [
        "| DDP | 2 | 1.45 | 3028 | 6.06 (6.06 to 6.06) | 2.00 |",
        "| overlapped gossip, 8 bits |  | 0.36 | 550 | 1.10 (1.10 to 1.10) | 1.10 |",
    ]


@pytest.mark.slow
@pytest.mark.dist
def test_each_way_sends_its_bytes_through_the_link(monkeypatch, capfd):
    if not namespaces_allowed():
        pytest.skip("needs network namespaces")
    bits = {"ddp": 32, "fp16": 16, "mix": 32, "overlap-int8": 8.25, "hook-int4": 4.5, "split": 32}
    cluster = step_hosts.Cluster(2, gpt_case(width=64, texts=2, length=4), 2, turns=1, ways=tuple(bits))
    monkeypatch.setitem(step_hosts.CLUSTERS, "fast", cluster)
    main(["--parts", "fast", "--ways", *bits, "--buckets", "1", "2"])
    rows = [line.split(" | ") for line in capfd.readouterr().out.splitlines()[-len(bits) :]]
    sent = [32e6 * float(row[2]) / cluster.model_bytes for row in rows]
    assert sent == pytest.approx(list(bits.values()), rel=0.1)


@pytest.mark.dist
def test_variants_take_turns_and_the_same_rank_sleeps_for_all():
    (first, counts), (second, _) = run_ranks(note_pauses, 2, 6, 4)
    assert counts == dict.fromkeys("abc", 4)
    blocks = np.array([pause for _, pause in first]).reshape(4, 3, 8)  # a step that is not timed, six, and the end
    others = np.array([pause for _, pause in second]).reshape(4, 3, 8)
    assert [name for name, _ in first[::8]] == [*"abc", *"bca", *"cab", *"abc"]
    assert (blocks[:, :, -1] == -1).all()
    assert (blocks[:, :, :-1] + others[:, :, :-1] == 0.5).all()
    assert (blocks == blocks[:, :1]).all()
    assert 0 < (blocks == 0.5).sum() < 4 * 3 * 7


def test_the_table_compares_within_turns():
    seconds = {"local": [0.001, 0.004, 0.003], "DDP": [0.002, 0.004, 0.012]}
    assert list(table(seconds)) == [
        "|  | ms a step | over DDP |",
        "| --- | --- | --- |",
        "| local | 3.0 | 0.50 (0.38 to 0.75) |",
        "| DDP | 4.0 | 1 |",
    ]


@pytest.mark.parametrize(
    ("name", "parameters"), [("mlp-512", 669_706), ("resnet-20", 269_722), ("transformer", 3_688_936)]
)
def test_models(name, parameters):
    torch.manual_seed(0)
    case = case_of(name)
    model, (inputs, targets) = case.model(), case.batch()
    assert sum(parameter.numel() for parameter in model.parameters()) == parameters
    nn.functional.cross_entropy(model(inputs), targets).backward()
    assert all(parameter.grad.abs().max() > 0 for parameter in model.parameters())


@pytest.mark.slow
@pytest.mark.dist
def test_the_command_without_the_peer(tmp_path, capfd):
    words = ["--models", "mlp-8", "--processes", "2", "--turns", "1", "--late", "0.001", "--peers", str(tmp_path)]
    main(words)
    printed, notes = capfd.readouterr()
    assert "its row is left out" in notes
    head, _, title, _, *lines = printed.splitlines()
    assert head.startswith("2 ranks")
    assert title == "mlp-8, 6,442 parameters"
    assert [line.split(" | ")[0] for line in lines[2:]] == [f"| {name}" for name in OWN]


def test_the_table_of_a_straggler_compares_each_fast_rank_with_itself():
    acid = "GossipMixer, pairwise with A2CiD2"
    fast = {"local": [(30, 3.0, 0)], DDP: [(10, 4.0, 0)], acid: [(30, 3.75, 24)]}
    slow = {"local": [(10, 3.0, 0)], DDP: [(10, 4.0, 0)], acid: [(10, 3.1, 12)]}
    assert list(step_straggler.table([fast, fast, slow]))[2:] == [
        "| local | 100.0 | 1.00 (1.00 to 1.00) | 300.0 |  |",
        "| DDP | 400.0 | 0.25 (0.25 to 0.25) | 400.0 |  |",
        f"| {acid} | 125.0 | 0.80 (0.80 to 0.80) | 310.0 | 0.86 |",
    ]


@pytest.mark.slow
@pytest.mark.dist
def test_the_command_with_a_straggler(capfd):
    main(["--models", "mlp-8", "--turns", "1", "--straggler", "0.005"])
    lines = capfd.readouterr().out.splitlines()[6:]
    assert [line.split(" | ")[0] for line in lines] == [f"| {name}" for name in step_straggler.NAMES]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--models", "lenet"], "there is no model 'lenet'"),
        (["--processes", "3"], "--processes must be 2, 4, 8"),
        (["--turns", "0"], "must be positive"),
        (["--late", "0.1", "--parts", "fast"], "cannot be combined"),
    ],
)
def test_mistakes(words, message, capsys):
    with pytest.raises(SystemExit):
        main(words)
    assert message in capsys.readouterr().err
