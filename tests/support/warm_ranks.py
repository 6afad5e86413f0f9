"""What many ranks of tests need, beyond what `topokit_trainer.launch.preloaded` loads before ranks are forked."""

import encodings.idna  # noqa: F401
import gc

import pytest  # noqa: F401
import sklearn.datasets  # noqa: F401
import torch.distributed.checkpoint.state_dict
import torch.distributed.fsdp  # noqa: F401

import topokit_trainer.gossip
import topokit_trainer.ranks.measure
import topokit_trainer.search  # noqa: F401
from topokit import design

assert design("ring", 4).content_hash  # with tables of its own

gc.freeze()  # ranks look for garbage, and for wrappers of models, among what is their own
