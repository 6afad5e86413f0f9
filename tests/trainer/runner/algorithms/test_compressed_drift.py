"""The drift correction with local steps and compression: the bias that it removes, and the gain that a trial finds."""

import numpy as np
import pytest
import torch

from topokit import design
from topokit.convergence.drift import UncorrectableError
from topokit_trainer import train
from topokit_trainer.common.averaging.drift_gain import leak_for_gain, tuned_step_and_gain, with_rotated_signs
from topokit_trainer.common.compression import Codec, make_compressor
from topokit_trainer.common.compression.codec import one_piece_per_stack
from topokit_trainer.runner.ranks.process_group import open_world

from support.cases.algorithms import case_of
from support.cases.problems import settings
from support.processes.ranks import run_ranks
from support.runner.breaking import break_off
from support.runner.workers import final_parameters

pytestmark = pytest.mark.integration

SQUARM = {"algorithm": "sparq-sgd", "local_steps": 4}


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


def codec_of(compressor):
    return Codec(one_piece_per_stack([torch.zeros(1, 4096)]), make_compressor(compressor), 0)


@pytest.mark.parametrize(
    ("topology", "method"),
    [
        ("ring", {"local_steps": 4}),
        ("ring", SQUARM | {"compressor": "rotated-sign"}),
        slow("one-peer-exponential", {"local_steps": 4}),
        slow("ring", {"algorithm": "choco-sgd", "compressor": "rand-k:0.25"}),
        slow("ring", SQUARM | {"compressor": "top-k:0.1+sign"}),
        slow("ring", SQUARM | {"compressor": "sign"}),
        slow("ring", SQUARM | {"compressor": "rotated-sign", "trigger": "constant:10"}),
        slow("base-2", SQUARM | {"compressor": "rotated-sign"}),
        slow("random-matching", SQUARM | {"compressor": "rotated-sign"}),
        slow("matcha", SQUARM | {"compressor": "top-k:0.2"}),
    ],
)
def test_the_correction_removes_most_of_the_bias_on_a_quadratic(topology, method):
    task = {"nodes": 8, "problem": "quadratic:sigma=0,zeta=3", "lr": 0.002, "steps": 2400, "eval_every": 2400}
    plain, corrected = (train(topology, correct_drift=corrects, **task, **method).final for corrects in (False, True))
    assert corrected["consensus_distance"] < plain["consensus_distance"] / 4


@pytest.mark.parametrize("step", [1.0, 0.4])
def test_without_compression_the_gain_is_half_of_the_limit_of_the_linear_system(step):
    ring = design("ring", 6)
    found_step, gain = tuned_step_and_gain(ring, codec_of("identity"), 0, step)
    change = step * (np.linalg.eigvalsh(np.asarray(ring))[0] - 1)

    def radius(gain):
        system = [[1 + change, 1 + change], [gain * change, 1 - leak_for_gain(gain) + gain * change]]
        return abs(np.linalg.eigvals(system)).max()

    assert found_step == step
    assert radius(2 * gain) < 1
    assert gain == 0.5 or radius(3 * gain) > 1


@pytest.mark.slow
@pytest.mark.parametrize("compressor", ["rotated-sign", "top-k:0.01", "top-k:0.1+sign", "rand-k:0.2+sign", "sign"])
def test_uneven_drift_starts_no_slow_oscillation_without_curvature(compressor):
    ring, codec = design("ring", 8), codec_of(with_rotated_signs(compressor))
    step, gain = tuned_step_and_gain(ring, codec, 0, None)
    generator = np.random.default_rng(5)
    drift = generator.standard_normal((8, 4096)) * generator.lognormal(size=4096)
    change_of = step * (np.asarray(ring) - np.eye(8))
    x, estimates, correction = np.zeros((3, 8, 4096))
    distances = []
    for number in range(2400):
        x += drift + correction
        keys = [(node, 0, number) for node in range(8)]
        difference = [torch.from_numpy(x - estimates).float()]
        estimates += codec.decode(codec.encode(difference, keys), keys, difference)[0].numpy()
        x += change_of @ estimates
        correction = (1 - leak_for_gain(gain)) * correction + gain * change_of @ estimates
        distances.append(np.linalg.norm(x - x.mean(0)))
    assert max(distances[-600:]) < max(distances[:600])


def test_the_correction_rotates_the_signs_of_the_default_compressor(capsys):
    task = {"nodes": 4, "problem": "quadratic", "steps": 8, "algorithm": "choco-sgd", "correct_drift": True}
    rotated = train("ring", compressor="top-k:0.1+rotated-sign", **task)
    assert "rotates signs" not in capsys.readouterr().err
    default = train("ring", **task)
    assert "rotates signs, so the compressor is top-k:0.1+rotated-sign" in capsys.readouterr().err
    assert default.final["consensus_distance"] == rotated.final["consensus_distance"]


def test_rotated_signs_allow_a_higher_gain_than_signs():
    plain, rotated = (
        tuned_step_and_gain(design("ring", 8), codec_of(name), 0, 0.68)[1] for name in ("sign", "rotated-sign")
    )
    assert rotated > 3 * plain > 0


def test_a_step_that_allows_no_gain_is_refused_and_the_advice_works():
    with pytest.raises(UncorrectableError, match=r"consensus step 1, .* pass a smaller consensus step or none"):
        tuned_step_and_gain(design("ring", 4), codec_of("rand-k:0.1"), 0, 1.0)
    assert min(tuned_step_and_gain(design("ring", 4), codec_of("rand-k:0.1"), 0, None)) > 0


def resumed_rows(name, folder):
    with open_world(settings()) as world:
        trainer = case_of(name, world, out=folder, checkpoint_every=8)
        assert trainer.progress.step == 8
        trainer.run()
        return final_parameters(trainer)


@pytest.mark.dist
@pytest.mark.parametrize("name", ["squarm-sgd, drift correction", "dsgd, drift correction with local steps"])
def test_a_run_resumes_between_two_rounds_on_another_number_of_processes(name, tmp_path):
    whole = case_of(name)
    whole.run()
    break_off(case_of(name, out=tmp_path, checkpoint_every=8), 11)
    found = np.concatenate(run_ranks(resumed_rows, 2, name, tmp_path))
    assert found.tobytes() == final_parameters(whole).tobytes()
