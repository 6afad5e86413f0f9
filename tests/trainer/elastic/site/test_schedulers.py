"""A slow site's learning rate follows the step of the run."""

import pytest
from torch.optim.lr_scheduler import LambdaLR

from support.elastic.threads import EVERY, LR, run_sites, sgd, two_layers

pytestmark = pytest.mark.integration


class Wrapper:
    """A scheduler of another library."""

    def __init__(self, scheduler):
        self.optimizer = scheduler.optimizer
        self.step = scheduler.step
        self.state_dict = scheduler.state_dict
        self.load_state_dict = scheduler.load_state_dict


def last_rates(wrap):
    """Train a fast site, and one that takes one step per round. Return their learning rates after 3 rounds."""

    def options():
        state = []

        def optimizer(model):
            made = sgd(model)
            state.extend([made, wrap(LambdaLR(made, lambda step: 1 - step / 100))])
            made.step()  # PyTorch warns if a scheduler steps first
            return made

        return {"optimizer": optimizer, "state": state, "hook": lambda _: state[1].step()}

    sites = run_sites("ab", {"a": options(), "b": options() | {"seconds": 1e-9}})
    return [site.optimizer.param_groups[0]["lr"] for site in sites.values()]


@pytest.mark.parametrize(("processes", "split_batches", "per_step"), [(1, False, 1), (2, False, 2), (2, True, 1)])
def test_a_scheduler_that_accelerate_has_wrapped_catches_up(monkeypatch, processes, split_batches, per_step):
    module = pytest.importorskip("accelerate.scheduler")
    monkeypatch.setattr(module, "AcceleratorState", type("State", (), {"num_processes": processes}))
    rates = last_rates(lambda scheduler: module.AcceleratedScheduler(scheduler, [], split_batches=split_batches))
    assert rates == pytest.approx([LR * (1 - per_step * 3 * EVERY / 100)] * 2)


def test_a_site_whose_prepared_scheduler_steps_more_often_is_refused(monkeypatch):
    module = pytest.importorskip("accelerate.scheduler")
    monkeypatch.setattr(module, "AcceleratorState", type("State", (), {"num_processes": 2}))

    def options(split_batches):
        scheduler = LambdaLR(sgd(two_layers()), lambda _: 1)
        return {"state": [module.AcceleratedScheduler(scheduler, [], split_batches=split_batches)]}

    sites = run_sites("abc", {"a": options(True), "b": options(True), "c": options(False)}, failing="c")
    assert "if Accelerate prepares the scheduler) is 2" in str(sites["c"])


def test_a_scheduler_that_cannot_be_advanced_is_named():
    with pytest.warns(RuntimeWarning, match="cannot advance its Wrapper, so its learning rate may fall behind"):
        last_rates(Wrapper)
