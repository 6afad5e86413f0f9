"""The resident memory of a rank that takes outer steps."""

import ctypes
from pathlib import Path

import torch
from torch import nn

from topokit_trainer.gossip import GossipMixer

from support.gossip.asynchronous import M_MMAP_THRESHOLD

M_TRIM_THRESHOLD = -1


def resident_bytes():
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(1024 * int(line.split()[1]) for line in lines if line.startswith("RssAnon"))


def freed_bytes_after_exchanges(outer):
    """Return the resident bytes that are free after two exchanges of a model of 64 MB."""
    libc = ctypes.CDLL(None)
    # As in any process that has freed a large tensor, blocks of up to 32 MB then come from the heap, and stay there.
    libc.mallopt(M_MMAP_THRESHOLD, 32 << 20)
    libc.mallopt(M_TRIM_THRESHOLD, 64 << 20)
    mixer = GossipMixer([nn.Parameter(torch.ones(1 << 24))], "ring", outer=outer, every=2, compressor="int:8")
    while mixer.rounds < 2:
        mixer.mix()
    before = resident_bytes()
    libc.malloc_trim(0)
    return before - resident_bytes()
