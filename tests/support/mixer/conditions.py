"""Loops that break a condition of an exact split batch, and similar ones that keep it."""

import torch
from torch import nn

from support.mixer.own_loops import WIDTH, Training


class Classifying(Training):
    class_weights = (1.0, 9.0)
    reduction = "mean"

    def make_model(self):
        return nn.Linear(WIDTH, 2)

    def loss(self, numbers):
        weight = torch.tensor(self.class_weights, dtype=self.dtype)
        loss = nn.functional.cross_entropy(self.predict(numbers), numbers % 2, weight, reduction=self.reduction)
        return loss if self.reduction == "sum" else loss.mean() / self.accumulation


class LearnedLoss(Training):
    def make_optimizer(self, parameters):
        self.scale = nn.Parameter(torch.ones((), dtype=self.dtype))
        return super().make_optimizer([*parameters, self.scale])

    def predict(self, numbers):
        return self.scale * super().predict(numbers)


class SlightlyOtherRate(Training):
    def make_optimizer(self, parameters):
        return torch.optim.SGD(parameters, 0.01 + 0.0001 * self.rank)


class Squeezing(Training):
    def loss(self, numbers):
        labels = (numbers % 2).to(self.dtype)
        return nn.functional.binary_cross_entropy_with_logits(self.predict(numbers).squeeze(), labels)


class Prepared(Training):
    """A linear decay over `stretch` times the steps, with a scheduler that Accelerate has prepared."""

    stretch = 1

    def update(self):
        if not self.step:
            length = self.steps * (self.stretch if torch.distributed.is_initialized() else 1)
            self.scheduler = torch.optim.lr_scheduler.LambdaLR(self.optimizer, lambda step: max(1 - step / length, 0))
            if torch.distributed.is_initialized():
                from accelerate import Accelerator

                self.optimizer, self.scheduler = Accelerator(cpu=True).prepare(self.optimizer, self.scheduler)
        super().update()
        self.scheduler.step()
