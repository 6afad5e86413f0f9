"""Files that the released commits wrote open whole, and their runs continue as those commits continued them.

`tests/support/released/runs.py` lists the cases, and says how the archives were written. `make test-all` runs this
file under two roundings.
"""

import json
import os
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch

from topokit import Schedule
from topokit.network import Network
from topokit.schedule.compat import is_hash_of
from topokit_cli.main import main
from topokit_trainer.common.outer.isotropy import SINGULAR_VALUE_FLOOR
from topokit_trainer.elastic.connections.invitation import Invitation
from topokit_trainer.elastic.quorum.lighthouse import coordination, host_and_port
from topokit_trainer.experiments.folder.moves import name_of_run

from support.elastic.sites import FOREVER
from support.processes.ranks import in_turn, run_ranks
from support.released import protocols, runs, sweeps, trainers
from support.released.commits import LAST_RELEASE
from support.released.reloaded import flatten_and_convert
from support.released.resumed import resume_mixer
from support.released.runs import ELASTIC, FOURTH, MIXERS, RELEASES, RUNS, SCHEDULES, THIRD, cases_of

pytestmark = pytest.mark.integration

# Leaves room for another order of sums. A lost momentum, error feedback or message changes results by 1e-3 or more.
CLOSE = {"rel": 1e-4, "abs": 1e-5}
NEAR = 0.25  # the relative distance that another compression may cause


def releases_from(first):
    return RELEASES[RELEASES.index(first) :]


def has_other_arithmetic(release, name):
    """Return whether a run continues with other compressed or isotropic steps than those of its release."""
    return release not in releases_from("53790fec") and any(word in name for word in ("int4", "auto", "sparse"))


def assert_same_weights(found, expected, release, name, tolerance=CLOSE):
    if has_other_arithmetic(release, name):  # the same cases of later releases show that all state is loaded
        assert np.linalg.norm(np.subtract(found, expected)) < NEAR * np.linalg.norm(expected), (release, name)
    else:
        assert found == pytest.approx(expected, **tolerance), (release, name)


def elastic_cases():
    """Return all cases. A case that an earlier release has too is slow, except for the simplest."""
    for release in RELEASES:
        for name in cases_of(release, ELASTIC):
            is_repeated = ELASTIC[name][0] != release and name != "exact"
            yield pytest.param(release, name, marks=[pytest.mark.slow] if is_repeated else [])


ELASTIC_CASES = list(elastic_cases())
PROTOCOL_CASES = [(protocols.archive_of(commit), name) for commit in protocols.PROTOCOLS for name in protocols.CASES]
REPLAYED = releases_from("53790fec")  # their logs have protocol 8 or a later one


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    archives = [*RELEASES, *map(protocols.archive_of, protocols.PROTOCOLS)]
    return {archive: runs.unpack(archive, tmp_path_factory.mktemp(archive)) for archive in archives}


def read(path):
    return json.loads(path.read_text())


def test_the_files_of_the_last_release_are_stored():
    assert RELEASES[-1] == LAST_RELEASE, "see the release steps in CONTRIBUTING.md"


@pytest.mark.parametrize("release", RELEASES)
def test_schedule_files(stored, release, tmp_path):
    folder = stored[release] / "files"
    expected = read(folder / "expected.json")
    for file in cases_of(release, SCHEDULES):
        Schedule.load(folder / file).save(tmp_path / file)
        for schedule in (Schedule.load(folder / file), Schedule.load(tmp_path / file)):
            assert is_hash_of(schedule, expected[file]["hash"]), file
            np.testing.assert_allclose(runs.first_rounds(schedule), expected[file]["rounds"], rtol=1e-14, err_msg=file)
            assert runs.trees_of(schedule) == expected[file].get("trees", []), file


@pytest.mark.parametrize("release", RELEASES)
def test_links_files(stored, release):
    folder = stored[release] / "files"
    assert runs.contents_of(Network.load(folder / "links.csv")) == read(folder / "expected.json")["links.csv"]


@pytest.mark.parametrize("release", releases_from(FOURTH))
def test_an_invitation(stored, release):
    file = stored[release] / "files" / "invitation"
    for given in (file, file.read_text()):
        invitation = Invitation.read(given)
        assert (invitation.address, invitation.secret) == runs.INVITATION


def run_cases():
    """Return all cases; a case that an earlier release has too is slow."""
    for release in RELEASES:
        for name in cases_of(release, RUNS):
            since, ranks, *_ = RUNS[name]
            marks = [pytest.mark.dist] if ranks > 1 else []
            if since != release and name != "dsgd":
                marks.append(pytest.mark.slow)
            yield pytest.param(release, name, marks=marks)


@pytest.mark.parametrize(("release", "name"), list(run_cases()))
def test_an_interrupted_run_resumes(stored, release, name, tmp_path):
    folder = stored[release] / "runs"
    out = shutil.copytree(folder / name, tmp_path / "run")
    saved_at = max(int(checkpoint.name.removeprefix("step-")) for checkpoint in out.glob("checkpoints/step-*"))
    ranks = RUNS[name][1]
    if ranks == 1:
        steps, metrics = runs.resume_trainer(name, out)
    else:
        steps, metrics = run_ranks(runs.resume_trainer, ranks, name, out)[0]
    assert steps == list(range(saved_at + 1, runs.STEPS + 1))
    assert [row["step"] for row in metrics] == list(range(0, runs.STEPS + 1, 6))
    expected = read(folder / f"{name}.json")
    if has_other_arithmetic(release, name):
        assert metrics[-1]["round"] == expected["round"]
        assert metrics[-1]["loss"] == pytest.approx(expected["loss"], rel=0.05)
        return
    for key in ("round", "loss", "train_loss", "consensus_distance", "bytes_sent_per_node"):
        # Equal nodes move apart by their amplified rounding errors; see `mixer_tolerance`.
        has_equal_nodes = key == "consensus_distance" and expected[key] == 0
        is_amplified = has_equal_nodes and runs.is_isotropic(name) and release in releases_from("53790fec")
        tolerance = CLOSE | {"abs": 1e-4} if is_amplified else CLOSE
        assert metrics[-1][key] == pytest.approx(expected[key], **tolerance), key


@pytest.mark.parametrize("release", RELEASES)
def test_a_finished_run_is_read(stored, release, tmp_path, capsys):
    out = shutil.copytree(stored[release] / "finished", tmp_path / "run")
    loss = read(out / "summary.json")["loss"]
    assert main(["compare-runs", str(out), "--json"]) == 0
    assert repr(loss) in capsys.readouterr().out
    steps, metrics = runs.resume_trainer("dsgd", out)
    assert steps == []
    assert metrics[-1]["loss"] == loss


@pytest.mark.parametrize(
    ("release", "name"), [(release, name) for release in RELEASES for name in cases_of(release, sweeps.SWEEPS)]
)
def test_a_sweep_is_read_and_trains_only_what_it_lacks(stored, release, name, tmp_path):
    folder = stored[release] / "sweeps"
    out = shutil.copytree(folder / name, tmp_path / "sweep")
    expected = read(folder / f"{name}.json")
    _, first, then = sweeps.SWEEPS[name]
    assert sweeps.read_sweep(out) == expected["stored"]
    before = metrics_of_runs(out)
    steps = sweeps.run_sweep(out, first)["steps"]
    repeated = metrics_of_runs(out)
    assert before.items() <= repeated.items()
    assert steps == sweeps.STEPS * (len(repeated) - len(before))
    # 0.18 tuned with the first seed alone, so its folders lack the other seeds at the neighbouring rates.
    assert steps == 0 or (release, name) == (runs.TWELFTH, "tuned")
    assert sweeps.run_sweep(out, first)["steps"] == 0

    continued = sweeps.run_sweep(out, then)
    after = metrics_of_runs(out)
    assert continued["steps"] == sweeps.STEPS * (len(after) - len(repeated)) > 0
    losses = {run: json.loads(text.splitlines()[-1])["loss"] for run, text in after.items()}
    assert losses.keys() >= expected["continued"]["losses"].keys()
    # A trial whose rate is too high ends worse than guessing one of four classes, and amplifies rounding errors.
    stable = {run: loss for run, loss in expected["continued"]["losses"].items() if loss < np.log(4)}
    assert {run: losses[run] for run in stable} == pytest.approx(stable, **CLOSE)


@pytest.mark.parametrize("release", releases_from(runs.THIRTEENTH))
def test_an_edited_sweep_keeps_its_runs_from_before_and_after_the_edit(stored, release, tmp_path):
    folder = stored[release] / "sweeps"
    out = shutil.copytree(folder / "edited", tmp_path / "sweep")
    expected = read(folder / "edited.json")
    assert expected["before"] != expected["after"]
    assert sweeps.read_sweep(out) == expected["stored"]
    assert sweeps.run_sweep(out, sweeps.AFTER_EDIT) == {"losses": expected["after"], "steps": 0}
    assert sweeps.run_sweep(out, sweeps.BEFORE_EDIT) == {"losses": expected["before"], "steps": 0}


def metrics_of_runs(out):
    """Return the metrics by the runs' names, also of the trials that have moved to the earlier runs."""
    return {name_of_run(file.parent): file.read_text() for file in out.rglob("metrics.jsonl")}


def mixer_tolerance(name, dtype, weights):
    """Return how far another processor's rounding can move a weight.

    The gradient of a softmax layer lacks a rank, so one of its singular values is only the rounding error of the
    weights: about eps times their norm. An isotropic step multiplies small singular values by up to 1 /
    SINGULAR_VALUE_FLOOR.
    """
    if not runs.is_isotropic(name):
        return CLOSE
    return {"abs": max(CLOSE["abs"], torch.finfo(dtype).eps * np.linalg.norm(weights) / SINGULAR_VALUE_FLOOR)}


def check_mixers(stored, ranks, *, repeated, releases=RELEASES):
    """Resume the cases that are new in each release, or those that it repeats. They share their processes."""
    cases = [
        (name, stored[release] / "mixers", runs.mixer_dtype(release, name))
        for release in releases
        for name in cases_of(release, MIXERS)
        if MIXERS[name][1] == ranks and (MIXERS[name][0] != release) == repeated
    ]
    assert cases
    release_of = {stored[release] / "mixers": release for release in RELEASES}
    for rank, results in enumerate(run_ranks(in_turn, ranks, [(resume_mixer, *case) for case in cases])):
        for (name, folder, dtype), result in zip(cases, results, strict=True):
            expected = read(folder / f"{name}.{rank}.json")
            tolerance = mixer_tolerance(name, dtype, expected["weights"])
            assert result["rounds"] == expected["rounds"], folder / name
            assert_same_weights(result["weights"], expected["weights"], release_of[folder], name, tolerance)


@pytest.mark.dist
@pytest.mark.parametrize("ranks", [3, 4])
def test_mixers_resume(stored, ranks):
    check_mixers(stored, ranks, repeated=False)


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.parametrize("ranks", [3, 4])
@pytest.mark.parametrize("release", releases_from(THIRD))  # together, they would outgrow the time-out of the ranks
def test_mixers_resume_from_later_releases(stored, release, ranks):
    check_mixers(stored, ranks, repeated=True, releases=[release])


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.parametrize("ranks", [3, 4])
def test_mixers_resume_from_converted_distributed_checkpoints(ranks, tmp_path):
    stored = {release: runs.unpack(release, tmp_path / release) for release in RELEASES}
    for name, (release, size, *_) in MIXERS.items():
        for rank in range(ranks) if size == ranks else ():
            flatten_and_convert(stored[release] / "mixers" / f"{name}.{rank}.pt", "mixer")
    check_mixers(stored, ranks, repeated=False)


def assert_same_end(result, expected, release):
    assert result["warnings"] == []
    assert result["batches"] == expected["batches"]
    assert_same_weights(result["weights"], expected["weights"], release, "auto,int4")


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.parametrize("library", trainers.MODULES)
@pytest.mark.parametrize("release", releases_from(FOURTH))
def test_a_trainers_checkpoint_resumes_on_fixed_ranks(stored, release, library, tmp_path):
    folder = stored[release] / "trainers" / library / "ranks"
    results = run_ranks(trainers.resume, 2, library, folder, tmp_path, loaded=[trainers.MODULES[library]])
    for rank, result in enumerate(results):
        assert_same_end(result, read(folder / f"{rank}.json"), release)


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.parametrize("library", trainers.MODULES)
@pytest.mark.parametrize("release", releases_from(FOURTH))
def test_a_trainers_checkpoint_resumes_an_elastic_run(stored, release, library, tmp_path):
    folder = stored[release] / "trainers" / library / "site"
    server = coordination().LighthouseServer("127.0.0.1:0", 1, **FOREVER)
    try:
        address = f"127.0.0.1:{host_and_port(server.address())[1]}"
        (result,) = run_ranks(trainers.resume_site, 1, library, folder, tmp_path, address)
    finally:
        server.shutdown()
    assert_same_end(result, read(folder / "a.json"), release)


@pytest.mark.parametrize(("site", "is_converted"), [("a", False), ("other", False), ("a", True)])
@pytest.mark.parametrize(("release", "name"), ELASTIC_CASES + PROTOCOL_CASES)
def test_an_elastic_checkpoint_resumes(stored, release, name, site, is_converted, tmp_path):
    """Site a saved it among others, in the middle of a round; now one site continues alone."""
    folder = stored[release] / "elastic"
    expected = read(folder / f"{name}.json")[site]
    file = shutil.copy(folder / f"{name}.pt", tmp_path / "site.pt")
    if is_converted:
        flatten_and_convert(file)
    result = runs.run_site(name, file, site=site)
    assert result["batches"] == expected["batches"]
    assert result["rounds"] == expected["rounds"]
    assert_same_weights(result["weights"], expected["weights"], release, name)


@pytest.mark.parametrize(("release", "name"), ELASTIC_CASES + PROTOCOL_CASES)
def test_an_elastic_log_is_read(stored, release, name, capsys):
    sites = ELASTIC[name][1]
    assert main(["sites", str(stored[release] / "elastic" / name)]) == 0
    shown = capsys.readouterr().out
    assert f"step {runs.STEPS}," in shown
    assert f"{sites[-1]} joined with the state of" in shown
    assert all(f"{site} finished" in shown for site in sites)


@pytest.mark.parametrize(
    ("release", "protocol"),
    [(THIRD, 1), (FOURTH, 3), ("beedcdc", 4), ("805568e", 5), ("elastic-d91614f", 6), ("elastic-63d21be", 7)],
)
def test_replay_refuses_an_earlier_protocol_and_names_its_version(stored, release, protocol, capsys):
    assert main(["replay", str(stored[release] / "elastic" / "exact"), "--", runs.__file__, "exact"]) == 1
    error = " ".join(capsys.readouterr().err.split())
    assert f"protocol {protocol}," in error
    assert "replay it with topokit 0.16.0" in error


def rounds_as_stored(folder, name):
    """Return whether this process computes the bits that the case's log holds."""
    if name.startswith("exact"):
        return True
    # MKL computes the eigenvalues of isotropic steps. Only its compatible mode rounds alike on different processors.
    if runs.is_isotropic(name) and os.environ.get("MKL_CBWR") != "COMPATIBLE":
        return False
    return read(folder / f"{name}.a.json")["processor"] == runs.processor()


@pytest.mark.dist
@pytest.mark.parametrize(("release", "name"), [case for case in ELASTIC_CASES if case.values[0] in REPLAYED])
def test_an_elastic_log_replays(stored, release, name, tmp_path):
    """Each site compares its parameters with the log at every round, bit for bit."""
    folder = stored[release] / "elastic"
    if not rounds_as_stored(folder, name):
        pytest.skip("a replay needs the rounding and the PyTorch that wrote the log")
    shutil.copy(folder / name / "a.jsonl", tmp_path / "log.jsonl")
    sites = ELASTIC[name][1]
    for site, result in zip(sites, run_ranks(runs.replay_site, len(sites), name, tmp_path), strict=True):
        assert result["weights"] == read(folder / f"{name}.{site}.json")["weights"]


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.parametrize("release", REPLAYED)
def test_the_command_replays_an_elastic_log(stored, release, capsys, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1]), prepend=os.pathsep)  # the script imports `support`
    log = stored[release] / "elastic" / "exact"
    assert main(["replay", str(log), "--", runs.__file__, "exact"]) == 0
    assert "the parameters of all sites match the log" in capsys.readouterr().out
