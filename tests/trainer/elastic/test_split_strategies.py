"""Sites that stop averaging exact gradients: they compress them, or take local steps."""

import numpy as np
import pytest
import torch
from numpy.testing import assert_allclose

from topokit_trainer.elastic.quorum.log import read_log
from topokit_trainer.elastic.quorum.roles import Quorum

from support.elastic import split
from support.elastic.split import (
    STEPS,
    assert_one_machine,
    one_machine,
    run_and_replay,
    saving,
    simulated,
    slow_link,
    starts,
)
from support.elastic.threads import cut_stream, run_sites
from support.mixer.split import Centre, targets

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.fixture(autouse=True)
def _simulated():
    with simulated():
        yield


def test_compressed_gradients_stay_close_to_one_machine_through_a_cut_a_join_and_a_resumption(tmp_path):
    own = {"a": {"faults": {4: lambda site: cut_stream(site, "b", 2), 8: starts("c")}}}
    common = {"cost": 1, "script": {"method": "momentum"}, "compressor": "int:8", "min_sites": 2}
    checkpoints = {}
    with slow_link(transfer=8):
        run_sites("ab", own, hook=saving(checkpoints, dict.fromkeys("abc", 20)), log=tmp_path, **common)
        own = {name: {"saved": checkpoint} for name, checkpoint in checkpoints.items()}
        found = run_and_replay(tmp_path, "abc", own, **common)
    assert {(site.mixer.way, site.last.tobytes()) for site in found.values()} == {
        ("compressed", found["a"].last.tobytes())
    }
    exact = one_machine(method="momentum")
    error = np.linalg.norm(found["a"].last - exact) / np.linalg.norm(exact - one_machine(0))
    assert 1e-6 < error < 0.01


LONG = {"method": "sgd", "model": Centre, "steps": 60}
LOCAL = {"cost": 1, "script": LONG, "compressor": "identity", "by_step": False}


def by_equations(found, first, every, floor=0.0):
    """Return the weights after `first` steps of one machine, and then outer steps on the sites' recorded samples."""
    slow_weights = one_machine(first, **LONG)
    velocity = np.zeros_like(slow_weights)
    local = [[taken for step, taken in site.taken.items() if step >= first] for site in found]
    for number in sorted({number for steps in local for number, _ in steps}):
        rounds = [batches for steps in local if (batches := [samples for n, samples in steps if n == number])]
        changes = []
        for batches in rounds:
            fast = slow_weights
            for samples in batches:
                passes = np.array_split(samples[::-1], split.ACCUMULATION)
                fast = fast - 0.02 * (fast - np.mean([targets(each).mean(0) for each in passes], 0))
            changes.append(slow_weights - fast)
        w = np.array([sum(map(len, batches)) for batches in rounds], dtype=float)
        w /= w.sum()
        full = 1 - np.sqrt(w @ w)
        momentum = np.clip(floor, full * every / 15, full) * number / (number + 2)
        velocity = momentum * velocity + w @ changes
        slow_weights = slow_weights - w @ changes - momentum * velocity
    return slow_weights


def first_local_step(log):
    return max(entry.step for entry in read_log(log) if Quorum(entry.reports).leader.lockstep)


@pytest.mark.parametrize("then", ["nothing", "a join", "a resumption"])
def test_a_run_changes_to_local_steps(then, tmp_path, capsys):
    own = {"a": {"faults": {30: starts("c")}}} if then == "a join" else {}
    with slow_link(latency=6):
        found = run_and_replay(tmp_path / "whole", "ab", own, **LOCAL)
        if then == "a resumption":
            checkpoints = {}
            run_sites("ab", hook=saving(checkpoints, {"a": 31, "b": 31}), log=tmp_path / "resumed", **LOCAL)
            own = {name: {"saved": checkpoint} for name, checkpoint in checkpoints.items()}
            resumed = run_and_replay(tmp_path / "resumed", "ab", own, **LOCAL)
            assert_allclose(resumed["a"].last, found["a"].last, rtol=0, atol=1e-12)
    assert "average after every 3 local steps" in capsys.readouterr().err
    first = first_local_step(tmp_path / "whole")
    assert 0 < first < 30
    for site in found.values():
        assert (site.mixer.way, site.mixer.every, site.step) == ("local", 3, 60)
        assert_allclose(site.last, by_equations(found.values(), first, 3, floor=0.43), rtol=0, atol=1e-12)


def test_a_script_that_resumes_with_every_takes_local_steps(tmp_path):
    checkpoints = {}
    run_sites("ab", hook=saving(checkpoints, {"a": 9, "b": 9}), log=tmp_path, **LOCAL)
    own = {name: {"saved": checkpoint} for name, checkpoint in checkpoints.items()}
    with pytest.warns(RuntimeWarning, match="number of local steps was 15 and is 5"):
        found = run_sites("ab", own, every=5, log=tmp_path, **LOCAL)
    assert (found["a"].mixer.way, found["a"].mixer.every, first_local_step(tmp_path)) == ("local", 5, 9)
    assert_allclose(found["a"].last, by_equations(found.values(), 9, 5), rtol=0, atol=1e-12)


def test_a_site_that_joins_with_every_is_refused_or_changes_the_run_to_local_steps(tmp_path, capsys):
    own = {"a": {"faults": {4: starts("c")}}}
    found = run_sites("ab", own | {"c": {"every": 5}}, failing="c", script={"steps": 10})
    assert "number of local steps" in str(found["c"])
    assert_one_machine([found["a"], found["b"]], steps=10)
    found = run_and_replay(tmp_path, "ab", own | {"c": {"every": 15}}, **LOCAL)
    assert "the script's settings ask for them" in capsys.readouterr().err
    assert_allclose(found["c"].last, by_equations(found.values(), first_local_step(tmp_path), 15), rtol=0, atol=1e-12)


@pytest.mark.parametrize(("period", "is_callback", "warns"), [(7, False, True), (5, False, False), (7, True, False)])
def test_a_plateau_scheduler_that_steps_between_rounds_of_local_steps_gives_a_warning(
    period, is_callback, warns, recwarn
):
    def before(site):
        if is_callback:
            site.mixer.declare(STEPS, {"number of steps": STEPS}, None)

    def hook(site):
        if site.step % period == 0:
            site.script.plateau.step(site.model(torch.arange(9)).item())

    run_sites("ab", script={"method": "plateau"}, every=5, before=before, hook=hook)
    assert any("ReduceLROnPlateau has stepped" in str(each.message) for each in recwarn) == warns
