"""Elastic runs against their equations. Lighthouses wait for a fixed number of sites, so no time-out decides."""

import io
import shutil
import signal
from datetime import timedelta
from importlib.util import find_spec
from multiprocessing.pool import ThreadPool

import numpy as np
import pytest
import torch
from numpy.testing import assert_allclose

from topokit.errors import CheckError, InputError, TopokitError
from topokit_cli.main import main
from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.elastic.quorum.lighthouse import coordination, host_and_port
from topokit_trainer.elastic.quorum.log import read_log
from topokit_trainer.elastic.quorum.replay import REPLAY
from topokit_trainer.gossip import OuterStep

from support.elastic import sites
from support.elastic.sites import by_equations, fall_behind, train
from support.elastic.threads import without_optimizer_hook
from support.gossip import saving
from support.processes.ranks import run_ranks

pytestmark = pytest.mark.integration

needs_torchft = pytest.mark.skipif(not find_spec("torchft"), reason="needs the extra elastic")
BOTH = ({"a": 4, "b": 4}, {})


@pytest.fixture
def lighthouse():
    servers = []

    def start(size):
        servers.append(coordination().LighthouseServer("127.0.0.1:0", size, **sites.FOREVER))
        return f"127.0.0.1:{host_and_port(servers[-1].address())[1]}"

    yield start
    for server in servers:
        server.shutdown()


def together(own, **common):
    """Train sites in threads."""
    pool = ThreadPool(len(own))  # of daemon threads: a site that hangs does not hold up the suite
    with without_optimizer_hook():
        results = {site: pool.apply_async(train, [site], common | own[site]) for site in own}
        pool.close()
        return {site: result.get(100) for site, result in results.items()}


def assert_equations(found, rounds, missed=()):
    expected = by_equations({site: result["batches"] for site, result in found.items()}, rounds, missed)
    last_steps = rounds[-1][0]  # sites count in the averaged model as they did in the last round
    mean = np.average([expected[site] for site in last_steps], axis=0, weights=list(last_steps.values()))
    for site, result in found.items():
        assert_allclose(result["weights"], expected[site], atol=1e-12)
        assert_allclose(result["mean"], mean, atol=1e-12)


@needs_torchft
def test_a_slow_site_a_joiner_and_a_lost_message(lighthouse, tmp_path):
    def hook(mixer):
        fall_behind(mixer)
        if (mixer.site, mixer.step) == ("d", 8):
            mixer._group.ranks.outbox.send = lambda *_: mixer._group.ranks.outbox.end()
        if (mixer.site, mixer.step) == ("d", 12):
            del mixer._group.ranks.outbox.send

    own = {"a": {}, "b": {}, "c": {"seconds": 1e-9}, "d": {}}
    found = together(own, steps=16, hook=hook, lighthouse=lighthouse(4), log=tmp_path)
    four = ({"a": 4, "b": 4, "c": 1, "d": 4}, {})
    assert_equations(found, [four, ({"a": 4, "c": 1, "d": 4}, {"b": "d"}), four, four], missed=[(2, "d")])
    assert [what for _, what in read_log(tmp_path)[4].events] == ["got no message from d"]
    lost = {k for step in range(4, 8) for k in found["b"]["batches"].pop(step)}
    seen = [k for result in found.values() for batch in result["batches"].values() for k in batch]
    assert len(seen) == len(set(seen))
    assert lost < set(seen)


@needs_torchft
@pytest.mark.parametrize(
    "outer",
    [
        *(pytest.param(OuterStep(method), marks=pytest.mark.slow) for method in ("noloco", "gasloc", "isotropic")),
        OuterStep("diloco", fragments=2, overlap=1),
        OuterStep(mix_momentum=True),
    ],
    ids=lambda outer: outer.method,
)
def test_on_equal_data_a_joiner_stays_equal_to_a_site_alone(lighthouse, monkeypatch, outer):
    monkeypatch.setattr("topokit_trainer.elastic.data.batch_queue.samples_of", lambda *_: [0, 1, 2, 3])
    found = together({"a": {}, "b": {}}, steps=15, outer=outer, hook=fall_behind, lighthouse=lighthouse(2))
    assert_allclose(found["b"]["weights"], train("a", 15, outer=outer)["weights"], atol=1e-12)


@needs_torchft
def test_all_sites_go_on_from_the_checkpoint_of_one(lighthouse):
    file = io.BytesIO()

    def save(mixer):
        if mixer.step == 8:
            torch.save(mixer.state_dict(), file)

    whole = together({"a": {"hook": save}, "b": {}}, lighthouse=lighthouse(2))
    saved = torch.load(io.BytesIO(file.getvalue()))
    found = together({"a": {}, "b": {"saved": saved}}, lighthouse=lighthouse(2))
    for site, result in found.items():
        assert result["batches"] == {step: whole[site]["batches"][step] for step in range(8, 12)}
        result["batches"] = whole[site]["batches"]
    assert_equations(found, [BOTH, (BOTH[0], {"b": "a"}), BOTH])


@pytest.mark.slow
@needs_torchft
@pytest.mark.dist
def test_sites_of_two_ranks_with_ddp_and_fsdp(lighthouse, tmp_path):
    alone = [together({"a": {}, "b": {}}, hook=fall_behind, lighthouse=lighthouse(2), **o) for o in sites.TWO_RANKS]
    ranks = run_ranks(sites.in_two_sites, 4, tmp_path, [lighthouse(2) for _ in range(4)])
    for site, (*gossip, mean_by_ddp, mean_by_fsdp) in zip("aabb", ranks, strict=True):
        for result in gossip:
            assert_allclose(result["weights"], alone[0][site]["weights"], atol=1e-12)
            assert_allclose(result["mean"], alone[0][site]["mean"], atol=1e-12)
        assert_allclose(mean_by_ddp["weights"], alone[1][site]["weights"], atol=1e-6)
        assert_allclose(mean_by_fsdp["weights"], alone[1][site]["weights"], atol=0.01)  # shards have their own scales
        assert (mean_by_ddp["weights"] == ranks[0][2]["weights"]).all()
        assert (mean_by_fsdp["weights"] == ranks[0][3]["weights"]).all()


@needs_torchft
def test_a_report_that_is_not_topokits_is_left_out(lighthouse, capfd):
    address = lighthouse(2)
    stranger = coordination().LighthouseClient(f"http://{address}", timedelta(seconds=100))
    reports = [{"topokit": "{"}, {"topokit": '{"site": "../a"}'}, {"topokit": 3}, {}, {"other": ""}]
    with ThreadPool(1) as pool:
        pool.map_async(lambda data: stranger.quorum("stranger", timedelta(seconds=100), data=data), reports)
        found = train("a", lighthouse=address)
    assert (found["weights"] == train("a")["weights"]).all()
    assert capfd.readouterr().err.count("ignoring 'stranger'") == 1


@needs_torchft
@pytest.mark.dist
@pytest.mark.slow
def test_a_process_is_killed_in_the_middle_of_an_exact_mean(tmp_path):
    pipes = {}

    def begin(site, *stops, **more):
        pipes[site], end = sites.CONTEXT.Pipe()
        options = {"steps": 20, "outer": "isoloco", "compressor": "int:4", "lighthouse": address, **more}
        process = start(sites.led_site, site, end, stops, options)
        end.close()
        return process

    with sites.reserved_address() as address, sites.processes() as start:
        lighthouse = start(sites.serve, address, 3)
        begin("a", 9, log=tmp_path)
        begin("b", 9)
        victim = begin("c", 6)
        assert pipes["c"].recv() == 6
        pipes["c"].send("die in the exchange")
        victim.join(100)
        assert victim.exitcode == -signal.SIGKILL
        assert [pipes[site].recv() for site in "ab"] == [9, 9]
        sites.kill(lighthouse)
        start(sites.serve, address, 2)
        for site in "ab":
            pipes[site].send("go on")
        found = [pipes[site].recv()["weights"] for site in "ab"]
        for site in "abc":
            begin(site, environment={REPLAY: str(tmp_path), "TOPOKIT_SITE": site})
        found += [pipes[site].recv()["weights"] for site in "ab"]
    assert all((weights == found[0]).all() for weights in found)
    assert ("b", "got no message from c") in read_log(tmp_path)[3].events


@needs_torchft
@pytest.mark.dist
def test_a_kill_a_return_a_bug_new_lighthouses_and_the_replay(tmp_path, capsys):
    pipes, running, log = {}, {}, tmp_path / "run"

    def begin(site, *stops, **more):
        pipes[site], end = sites.CONTEXT.Pipe()
        options = {"steps": 24, "dropout": 0.2, "lighthouse": address, "log": log, **more}
        running[site] = start(sites.led_site, site, end, stops, options)
        end.close()

    def hear(names):
        return [pipes[site].recv() for site in names]

    def go_on(names, size):
        sites.kill(running["lighthouse"])
        running["lighthouse"] = start(sites.serve, address, size)
        for site in names:
            pipes[site].send("go on")

    with sites.reserved_address() as address, sites.processes() as start:
        running["lighthouse"] = start(sites.serve, address, 3)
        begin("a", 6, 17), begin("b", 6, 14), begin("c", 6)
        assert hear("abc") == [6, 6, 6]
        sites.kill(running["c"])
        go_on("ab", 3)
        begin("c", 17)
        assert hear("b") == [14]
        pipes["b"].send("bug")
        assert hear("abc") == [17, None, 17]
        go_on("ac", 2)
        found = hear("ac")
        for site in "abc":
            begin(site, environment={REPLAY: str(log), "TOPOKIT_SITE": site})
        for first, again in zip(found, hear("acb"), strict=False):
            assert first["losses"].items() <= again["losses"].items()
            assert (first["mean"] == again["mean"]).all()
    assert main(["sites", str(log), "--watch"]) == 0
    lines = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert {"a finished 1 6 4 2", "b gone 1 3 4 2"} < set(lines)
    assert lines[: lines.index("")][-5:-2] == [
        "round 2: c left: no answer",
        "round 2: c joined with the state of a",
        "round 4: b left: KeyError: 'label'",
    ]


def test_a_replay_takes_the_recorded_steps_and_notices_another_script(tmp_path, monkeypatch, capfd):
    first = train("a", log=tmp_path / "same", seconds=1e-9)
    with pytest.raises(InputError, match="a new run would replace"):
        train("a", log=tmp_path / "same")
    shutil.copytree(tmp_path / "same", tmp_path / "other")
    monkeypatch.setenv("TOPOKIT_SITE", "a")
    monkeypatch.setenv(REPLAY, str(tmp_path / "same"))
    assert train("a")["losses"] == first["losses"]
    monkeypatch.setenv(REPLAY, str(tmp_path / "other"))
    with pytest.raises(CheckError, match="parameters that differ from line 2"):
        train("a", batch_size=3)
    alone = "a trains alone: neither TOPOKIT_INVITE nor TORCHFT_LIGHTHOUSE is set"
    assert capfd.readouterr().err.splitlines() == [alone] * 2
    (tmp_path / "train.py").write_text("import sys\nsys.argv[1]")
    assert main(["replay", str(tmp_path / "other"), str(tmp_path / "train.py")]) == 1
    (said,) = capfd.readouterr().err.splitlines()
    assert "(IndexError: list index out of range); pass the run's arguments" in said


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"site": "../a"}, "may contain only letters"),
        ({"min_sites": 3}, "is set to wait for 3 sites, but it has no lighthouse"),
        ({"join_only": True}, "only join an existing run, but it has no lighthouse"),
        ({"compressor": "sgn"}, "compressor"),
        ({"every": 0}, "at least 1"),
        ({"seconds": 0}, "above 0"),
        ({"state": [1]}, "state must be a list"),
        ({"lighthouse": "127.0.0.1"}, "HOST:PORT"),
        ({"batch_size": 0}, "positive multiple"),
        ({"saved": {"steps": 1}}, "same model and settings"),
    ],
)
def test_refusals(options, said):
    with pytest.raises(TopokitError, match=said):
        train(**{"site": "a", **options})


def test_a_run_that_went_on_between_two_rounds_is_replayed(tmp_path, monkeypatch):
    states, options = {}, {"dropout": 0.2, "outer": OuterStep(overlap=3), "log": tmp_path}
    torch.manual_seed(0)
    whole = train("a", hook=lambda mixer: states.update({mixer.step: mixer.state_dict()}), **options)
    resumed = train("a", saved=states[6], **options)
    assert resumed["losses"].items() < whole["losses"].items()
    monkeypatch.setenv("TOPOKIT_SITE", "a")
    monkeypatch.setenv(REPLAY, str(tmp_path))
    torch.manual_seed(0)
    assert list(resumed["losses"]) == list(range(6, 12))
    assert resumed["losses"].items() < train("a", saved=states[6], **options)["losses"].items()


def test_the_order_of_calls_is_checked():
    mixer = ElasticMixer(torch.nn.Linear(1, 1), "ring", state=[], site="a")
    with pytest.raises(InputError, match="inside 'with"):
        mixer.mix()
    with pytest.raises(InputError, match="once after each batch"), mixer:
        list(mixer.batches(4, 2, steps=2))


@pytest.mark.parametrize("text", ["", "{}\n", "no JSON\n"])
def test_what_is_no_log_is_refused(tmp_path, capsys, text):
    (tmp_path / "a.jsonl").write_text(text)
    assert main(["sites", str(tmp_path)]) == main(["replay", str(tmp_path), "train.py"]) == 1
    assert capsys.readouterr().err.count("holds no log") == 2


@needs_torchft
@pytest.mark.dist
def test_both_ranks_of_a_site_wait_for_the_saved_model(lighthouse, tmp_path):
    for error, has_found_file in run_ranks(saving.two_ranks_of_a_site, 2, tmp_path, lighthouse(1)):
        assert error.startswith("rank 0: cannot write")
        assert has_found_file
