"""Ranks that make different calls. Rank 1 stays away until rank 0 has reported its wait."""

import logging
import os

import torch
from torch import nn
from torch.utils.data import DataLoader

from topokit_trainer.common.ranks import waits
from topokit_trainer.common.ranks.run_store import open_store
from topokit_trainer.gossip import GossipMixer, gossip
from topokit_trainer.mixer.checks import long_waits


def reports(folder):
    """Return on rank 0 the report of each case."""
    long_waits.PATIENCE = 0.3
    store = open_store(60)
    found = {}

    def late(case, call):
        def hear(record):
            if " for rank 1. Unless" in record.getMessage():
                found[case] = record.getMessage()
                store.set(case, "")
            else:  # on a busy machine, rank 1 may not have published its state yet
                waits.note_progress()

        if os.environ["RANK"] == "1":
            store.wait([case])
            return call()
        logging.getLogger("topokit").filters = [hear]
        long_waits._reporter._patience.clear()
        return call()

    def leave_loop():
        with mixer.join():
            pass

    mixer = late("no process group", lambda: GossipMixer(nn.Linear(2, 1), "ring"))
    mixer.mix()
    late("round", mixer.mix)
    late("save", lambda: mixer.save_average(folder / "model.pt"))
    late("join", leave_loop)
    pairs = late("second mixer", lambda: GossipMixer(nn.Linear(2, 1), "pairwise"))
    late("asynchronous", pairs.average_state_dict)
    split = GossipMixer(nn.Linear(2, 1), "tree-packing", split_batch=True)
    for x in split.loader(DataLoader(torch.ones(8, 2), batch_size=8), steps=1):
        late("split batch", split.model(x).mean().backward)
        split.mix()
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with gossip(model, optimizer, "ring"):
        model(torch.ones(2)).backward()
        late("hook", optimizer.step)
    return found
