"""An instance or a partial of the user's algorithm trains as its class does."""

from functools import partial

import numpy as np
import pytest

from topokit.errors import InputError
from topokit_trainer import TrainConfig, sweep, train
from topokit_trainer.runner.algorithms import Algorithm

TASK = {"nodes": 4, "problem": "quadratic", "lr": 0.001}


class Echo(Algorithm):
    options = ("local_steps",)

    def __init__(self, beta=0.5, local_steps=1, mask=None):
        self.beta, self.local_steps, self.mask = beta, local_steps, mask
        self.history = []

    def step(self, nodes, step):
        self.history.append(step)
        nodes.descend(step)
        if (step + 1) % self.local_steps == 0:
            nodes.mix(step)
        nodes.parameters[0].mul_(self.beta)


class Hidden(Echo):
    def __init__(self, gamma):
        super().__init__(gamma)


class Halved(Echo):
    def __init__(self, beta):
        super().__init__(beta / 2)


def distance(algorithm, **options):
    return train("ring", algorithm=algorithm, **({"steps": 4} | TASK | options)).final["distance_to_optimum"]


def test_all_forms_give_one_result_and_resume_each_other(tmp_path):
    expected = distance(f"{__name__}:Echo,beta=0.3", local_steps=2)
    instance = Echo(beta=0.3, local_steps=2)
    assert distance(instance) == distance(partial(Echo, np.float64(0.3)), local_steps=2) == expected != distance(Echo)
    assert instance.history == []
    distance(instance, steps=2, out=tmp_path)
    assert distance(partial(Echo, beta=0.3, local_steps=2), out=tmp_path) == expected
    with pytest.raises(InputError, match=r"beta=0\.4"):
        distance(Echo(beta=0.4, local_steps=2), out=tmp_path)


def test_instances_compete_and_resume_in_a_folder(tmp_path):
    options = {"algorithm": [Echo(0.4, 2), Echo(0.4, 3)], "choose": "algorithm", "steps": 3, "out": tmp_path}
    first = sweep("ring", **options, **TASK)
    assert "beta=0.4,local_steps=" in str(first)
    assert sweep("ring", **options, **TASK).methods.keys() == first.methods.keys()


def test_a_sweep_has_a_row_for_each_setting():
    runs = sweep("ring", algorithm=[partial(Echo, beta=0.3), Echo(0.4, 2), Echo(0.4, 3)], steps=3, **TASK)
    names = [name.partition("Echo,")[2] for name in runs.methods]
    assert names == ["beta=0.3", "beta=0.4,local_steps=2", "beta=0.4,local_steps=3"]
    assert [run.config.local_steps for run in runs.records] == [1, 2, 3]
    with pytest.raises(InputError, match="the algorithm has local_steps=2, but the run has local_steps=1"):
        sweep("ring", algorithm=Echo(0.4, 2), local_steps=[1, 2], steps=3, **TASK)


@pytest.mark.parametrize(
    ("algorithm", "message"),
    [
        (Hidden(0.3), "has no attribute gamma; pass functools.partial"),
        (Halved(0.3), "give another beta; pass functools.partial"),
        (Echo(mask=[1], local_steps=3), r"mask=\[1\] is not; set it in a subclass"),
        (partial(Echo, beta="1"), "beta='1' is not"),
        (partial(Echo, 1, 2, 3, 4), "cannot take these arguments"),
        (Echo(local_steps=2), "the algorithm has local_steps=2, but the run has local_steps=3"),
    ],
)
def test_what_a_run_could_not_build_again_is_refused(algorithm, message):
    with pytest.raises(InputError, match=message):
        TrainConfig(algorithm=algorithm, local_steps=3)
