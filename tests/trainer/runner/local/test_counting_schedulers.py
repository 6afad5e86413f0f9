"""A scheduler that is told the step number, as timm's are, works with the lines of its error message."""

from functools import partial

import pytest

from topokit import InputError, design
from topokit_trainer import train

from support.cases.problems import blobs, linear, settings


class Harmonic:
    """Has the interface of timm's schedulers."""

    def __init__(self, optimizer, t_in_epochs=True):
        self.optimizer = optimizer
        self.t_in_epochs = t_in_epochs

    def step(self, epoch, metric=None):
        if self.t_in_epochs:
            self.optimizer.param_groups[0]["lr"] = 0.1 / (1 + epoch)

    def step_update(self, num_updates, metric=None):
        if not self.t_in_epochs:
            self.optimizer.param_groups[0]["lr"] = 0.1 / (1 + num_updates)

    def state_dict(self):
        return {name: value for name, value in vars(self).items() if name != "optimizer"}

    def load_state_dict(self, state):
        vars(self).update(state)


@pytest.mark.parametrize("t_in_epochs", [True, False])
def test_the_printed_subclass_trains_and_resumes(t_in_epochs, tmp_path):
    run = partial(train, design("ring", 3), settings(eval_every=1, checkpoint_every=2), model=linear, data=blobs())
    with pytest.raises(InputError, match=r"'epoch', but topokit calls step\(\) without arguments") as error:
        run(scheduler=Harmonic)
    script = {"Harmonic": Harmonic, "__name__": __name__}
    exec(str(error.value).partition("\n\n")[2], script)
    for steps in (2, 4):
        result = run(scheduler=partial(script["Stepped"], t_in_epochs=t_in_epochs), steps=steps, out=tmp_path)
    assert [row["lr"] for row in result.metrics] == pytest.approx([0.1 / k for k in range(1, 6)])
