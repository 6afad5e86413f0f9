"""The check of weights that diverge with momentum accepts any optimizer."""

import torch

from topokit import design
from topokit_trainer.common.momentum import local_momentum_warning


class WithoutMomentum(torch.optim.SGD):
    def __init__(self, parameters):
        torch.optim.Optimizer.__init__(self, parameters, {"lr": 0.1})


def test_a_subclass_of_sgd_need_not_have_the_option():
    star = design("star", 12, weights="laplacian")
    parameters = [torch.zeros(1)]
    assert local_momentum_warning(star, [WithoutMomentum(parameters)], 1) == ""
    assert "can diverge" in local_momentum_warning(star, [torch.optim.SGD(parameters, momentum=0.9)], 1)
