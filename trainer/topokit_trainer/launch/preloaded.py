"""Modules that the fork server preloads, so that each rank does not have to.

PyTorch's optimizers load part of its compiler at their first step, and the mixing kernel is read from its cache at its
first call. Do not start threads or query a GPU here: neither survives a fork.
"""
# ruff: noqa: E402, F401

import gc
import os

os.environ["OMP_NUM_THREADS"] = "1"  # here; each rank sets its own
os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")  # else PyTorch warns of every wait in the store without an answer
gc.disable()  # imports leave little garbage, and to look for it takes a fifth of their time

import torch._dynamo

import topokit.designer
import topokit.schedule.files
import topokit_trainer.loop
from topokit_trainer.mixing.operators import load_kernel

for kind in (torch.float32, torch.float64):
    load_kernel(kind)

gc.collect()  # once here, or each rank would go through all that is loaded
gc.enable()
