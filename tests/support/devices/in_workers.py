"""Emulated GPUs for the workers of a sweep, which are new processes."""

import os
from importlib import import_module

import torch


class DeviceReporter:
    """An ``evaluate`` that returns the numbers of its worker and its GPU. A process that unpickles it gets GPUs."""

    def __init__(self, gpus):
        self.gpus = gpus

    def __setstate__(self, state):
        vars(self).update(state)
        if not torch.cuda.is_available():
            # An import statement would send the state of the caller's emulator along.
            import_module("support.devices.emulated_cuda").start(self.gpus)

    def __call__(self, model):
        return {"worker": int(os.environ["TOPOKIT_WORKER"]), "device": next(model.parameters()).device.index}
