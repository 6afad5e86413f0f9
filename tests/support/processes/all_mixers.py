"""Run each kind of mixer on two ranks of this machine: `python all_mixers.py LAUNCHER`.

The launcher is `srun`, whose variables are imitated, `spawn`, which sets only the variables that PyTorch needs, or
`site`, for a site of two ranks with its lighthouse. `measure` runs that command, and `topokit replay` passes `replay`.
"""

import multiprocessing
import os
import sys
import time

import torch
from torch import nn

from topokit_cli.main import main
from topokit_trainer.ddp import register_hook
from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.gossip import GossipMixer, init_process_group

from support.processes import tasks

SETTINGS = {"ring": {}, "tree-packing": {}, "pairwise": {"acid": True}, "complete": {"split_batch": True}}
LINGER_SECONDS = 0.3  # so that the test sees the sockets


def gossip():
    init_process_group()
    mixers = []  # they keep their sockets open
    for schedule, settings in SETTINGS.items():
        mixers.append(GossipMixer(nn.Linear(2, 2), schedule, **settings))
        time.sleep(LINGER_SECONDS)
    model = nn.parallel.DistributedDataParallel(nn.Linear(2, 2))
    register_hook(model, "tree-packing")
    model(torch.ones(2)).sum().backward()
    time.sleep(LINGER_SECONDS)


def site():
    init_process_group()
    torch.manual_seed(0)
    with ElasticMixer(nn.Linear(2, 2), "tree-packing", state=[], every=1, log="log") as mixer:
        for _ in mixer.batches(8, 2, steps=2):
            time.sleep(LINGER_SECONDS)
            mixer.mix()


def rank(number, launcher):
    if launcher == "srun":
        # Batch scripts often set the address, although all tasks are on one machine.
        tasks.use_variables(tasks.srun(number, 2) | {"MASTER_ADDR": os.uname().nodename})
        multiprocessing.parent_process = lambda: None
    else:
        os.environ.update(RANK=str(number), WORLD_SIZE="2", MASTER_ADDR="localhost", MASTER_PORT="29500")
    if launcher == "site":
        os.environ.update(TORCHFT_LIGHTHOUSE="127.0.0.1:29510", TOPOKIT_SITE="a")
        site()
    elif launcher == "measure":
        sys.exit(main(["measure", "--size", "10kB", "--repeats", "1"]))
    else:
        gossip()


if __name__ == "__main__":
    if sys.argv[1] == "replay":
        site()
        sys.exit()
    context = multiprocessing.get_context("fork")
    if sys.argv[1] == "site":
        context.Process(target=main, args=(["lighthouse"],), daemon=True).start()
    ranks = [context.Process(target=rank, args=(number, sys.argv[1]), daemon=True) for number in range(2)]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join()
    sys.exit(any(process.exitcode for process in ranks))
