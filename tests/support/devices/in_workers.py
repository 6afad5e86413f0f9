"""Emulated GPUs for the workers of a sweep, which are new processes."""

import os

import torch

from support.devices import emulated_cuda


class DeviceReporter:
    """An ``evaluate`` that returns the numbers of its worker and its GPU. A process that unpickles it gets GPUs."""

    def __init__(self, gpus):
        self.gpus = gpus

    def __setstate__(self, state):
        vars(self).update(state)
        if not torch.cuda.is_available():
            emulated_cuda.start(self.gpus)

    def __call__(self, model):
        return {"worker": int(os.environ["TOPOKIT_WORKER"]), "device": next(model.parameters()).device.index}
