"""Small runs that the released commits have stored, and that every later version has to resume.

The released commits ran this file, so it uses the public interface only. To store the files of a release, on a quiet
machine, because a late site has only seconds to join:

    git archive COMMIT | tar -x -C OLD
    export MKL_CBWR=COMPATIBLE ATEN_CPU_CAPABILITY=default  # a rounding that every x86 processor can reproduce
    PYTHONPATH=OLD:OLD/trainer:OLD/cli:tests python -m support.released.store COMMIT

Each case holds what was stored in the middle of a run, and the result that the same commit got from resuming it.
"""

import json
import os
import platform
import re
import shutil
import signal
import socket
import sys
import tarfile
import time
import warnings
from contextlib import suppress
from functools import partial
from pathlib import Path

import networkx as nx
import numpy as np
import torch
from torch import nn

from topokit import design
from topokit.network import Network
from topokit_trainer import TrainConfig, train

from support.released.compressors import random_entries, signs

RELEASED = Path(__file__).resolve().parents[2] / "data" / "released"
RELEASES = [
    "6c6a918",
    "a561b70",
    "7966dce",
    "9af4ced",
    "beedcdc",
    "805568e",
    "53790fec",
    "0ff35776",
    "24bf7727",
    "368d2d37",
    "1281826d",
    "3d2b8e54",
    "dc1b5662",
]
FIRST, SECOND, THIRD, FOURTH, FIFTH, SIXTH, SEVENTH, EIGHTH, NINTH, TENTH, ELEVENTH, TWELFTH, THIRTEENTH = RELEASES
STEPS = 24


def cases_of(release, cases):
    """Return the names of the cases that a release could run."""
    return [name for name, (since, *_) in cases.items() if RELEASES.index(since) <= RELEASES.index(release)]


def unpack(release, folder):
    with tarfile.open(RELEASED / f"{release}.tar.xz") as archive:
        archive.extractall(folder, filter="data")
    return folder


def drawn_pairs(nodes, t, seed):
    order = np.random.RandomState([seed, t]).permutation(nodes)  # unlike Generator, it draws alike in all versions
    return nx.Graph(order.reshape(-1, 2).tolist())


def designed(topology, nodes):
    if topology == "function":
        return design(drawn_pairs, nodes)
    if topology == "added-links":
        from topokit import add_edges

        return add_edges("path", 1, nodes=nodes).schedule
    if topology == "tree-packing":
        return design(topology, nodes, network=Network.loads(LINKS), message_bytes=1e8)
    return design(topology, nodes, **{"active": 4} if topology == "teleportation" else {})


def samples():
    x = torch.randn((60, 6), generator=torch.Generator().manual_seed(0), dtype=torch.float64).float()
    return x, (x[:, 0] > 0).long() + 2 * (x[:, 1] > 0).long()


def small_model():
    return nn.Sequential(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 4))


def with_dropout():
    return nn.Sequential(nn.Linear(6, 5), nn.BatchNorm1d(5), nn.Tanh(), nn.Dropout(0.3), nn.Linear(5, 4))


def layers():
    """Return a model in which several tensors have the same shape."""
    return nn.Sequential(nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 4))


def weights_of(model):
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


# Schedule files, links files and invitations

# file: first release, topology, nodes. Every kind of schedule, and every format.
SCHEDULES = {
    "ring.json": (FIRST, "ring", 12),
    "torus.npz": (FIRST, "torus", 9),
    "base.json.gz": (FIRST, "base", 7),
    "ceca.json": (FIRST, "ceca-2p", 5),
    "random-matching.json": (FIRST, "random-matching", 6),
    "matcha.json": (FIRST, "matcha", 6),
    "pairwise.json": (FIRST, "pairwise", 5),
    "teleportation.json": (FIRST, "teleportation", 8),
    "trees.json": (FOURTH, "tree-packing", 4),
    "trees.npz": (FOURTH, "tree-packing", 4),
    "added-links.json": (NINTH, "added-links", 6),
    "added-links.npz": (NINTH, "added-links", 6),
}
INVITATION = ("oslo.example.org", 29510), bytes(range(20))  # an address, and a secret that belongs to no run
LINKS = """host,nodes,send,receive,inside
a,0-1,1Gbit/s,2Gbit/s,40Gbit/s
b,2-3,500Mbit/s,800Mbit/s,20Gbit/s

from,to,bandwidth,latency
*,*,1Gbit/s,1ms
0,3,100Mbit/s,25ms
"""


def first_rounds(schedule):
    return [schedule.round(t).to_dense().tolist() for t in range(4)]


def trees_of(schedule):
    return [[str(tree.share), list(tree.parents)] for tree in getattr(schedule, "trees", None) or ()]


def contents_of(network):
    links = [[float(x) for x in network.link(i, j)] for i in range(4) for j in range(4) if i != j]
    hosts = [[host.name, list(host.nodes), host.send, host.receive, host.inside] for host in network.hosts]
    return {"links": links, "hosts": hosts}


def store_files(release, folder, scratch):
    expected = {}
    for file in cases_of(release, SCHEDULES):
        schedule = designed(*SCHEDULES[file][1:])
        schedule.save(folder / file)
        expected[file] = {"hash": schedule.content_hash, "rounds": first_rounds(schedule), "trees": trees_of(schedule)}
    (scratch / "links.csv").write_text(LINKS)
    network = Network.load(scratch / "links.csv")
    network.save(folder / "links.csv")
    expected["links.csv"] = contents_of(network)
    (folder / "expected.json").write_text(json.dumps(expected))


# Run folders of `topokit train`

OUTER = {"local_steps": 4}
INT4 = {"local_steps": 4, "outer_compressor": "int:4"}
UNEQUAL_PARTS = [list(range(*ends)) for ends in [(0, 5), (5, 15), (15, 35), (35, 60)]]
SPARSE = "sparse:0.25"
TIMED = {"clock": "timed", "step_time": "100ms"}
STREAMED = {"local_steps": 6, "fragments": 2, "outer_overlap": 2}  # an exchange is under way when a checkpoint is due

# name: first release, processes, topology, nodes, settings. The name begins with that of the algorithm.
RUNS = {
    "dsgd": (FIRST, 1, "ring", 4, {"optimizer": "adamw", "lr_schedule": "cosine"}),
    "dsgd,slowmo": (FIRST, 1, "ring", 4, {"outer_every": 4}),
    "dsgd,quasi-global": (FIRST, 1, "ring", 4, {"momentum": 0.9, "momentum_mixing": "quasi-global"}),
    "dsgd,ranks": (FIRST, 3, "ring", 6, {"momentum": 0.9}),
    "allreduce": (FIRST, 1, "ring", 4, {"momentum": 0.9}),
    "local-sgd": (FIRST, 1, "ring", 4, {"local_steps": 4}),
    "gradient-tracking": (FIRST, 1, "ring", 4, {}),
    "exact-diffusion": (FIRST, 1, "ring", 4, {}),
    "push-sum": (FIRST, 1, "one-peer-exponential", 4, {}),
    "ceca": (FIRST, 1, "ceca-2p", 5, {}),
    "relay-sgd": (FIRST, 1, "path", 4, {}),
    "teleportation": (FIRST, 1, "teleportation", 8, {"momentum": 0.9}),
    "choco-sgd": (FIRST, 1, "ring", 4, {"compressor": "top-k:0.3"}),
    "squarm-sgd": (FIRST, 1, "ring", 4, {"momentum": 0.9}),
    "power-gossip": (FIRST, 1, "ring", 4, {}),
    "async-gossip": (FIRST, 1, "pairwise", 4, {"acid": True}),
    "ad-psgd": (FIRST, 1, "pairwise", 4, {}),
    "gossip-diloco": (SECOND, 1, "one-peer-exponential", 4, OUTER),
    "gossip-diloco,streamed": (SECOND, 1, "one-peer-exponential", 4, STREAMED),
    "gossip-diloco,top-k": (SECOND, 1, "ring", 4, OUTER | {"outer_compressor": "top-k:0.3"}),
    "diloco": (SECOND, 1, "ring", 4, OUTER),
    "noloco": (SECOND, 1, "one-peer-exponential", 4, OUTER),
    "gasloc": (SECOND, 1, "ring", 4, OUTER),
    "isotropic": (THIRD, 1, "ring", 4, OUTER | {"optimizer": "muon", "lr": 0.01}),
    "isoloco,int4": (THIRD, 1, "ring", 3, INT4),
    "diloco,int4,ranks": (THIRD, 3, "ring", 3, INT4),
    "diloco,int4,streamed": (THIRD, 1, "ring", 3, INT4 | STREAMED),
    "gossip-isoloco,int4": (THIRD, 1, "one-peer-exponential", 4, INT4),
    "outer-auto": (FOURTH, 1, "ring", 4, OUTER),
    "sparseloco": (FOURTH, 1, "ring", 3, OUTER | {"outer_compressor": SPARSE}),
    "sparseloco,streamed,trees": (FOURTH, 1, "tree-packing", 4, STREAMED | {"outer_compressor": SPARSE}),
    "local-sgd,trees": (FOURTH, 1, "tree-packing", 4, OUTER),
    "diloco,int4,streamed,trees": (FOURTH, 1, "tree-packing", 4, INT4 | STREAMED),
    "choco-sgd,int4": (FIFTH, 1, "ring", 4, {"compressor": "int:4"}),
    "choco-sgd,model": (SEVENTH, 1, "ring", 4, {"compressor": "top-k:0.3", "compress_by": "model"}),
    "sparq-sgd": (SEVENTH, 1, "ring", 4, {"trigger": "constant:4"}),
    "push-pull": (SEVENTH, 1, "tree-push-pull", 4, {}),
    "async-diloco": (SEVENTH, 1, "pairwise", 4, OUTER),
    "async-gossip,speeds": (SEVENTH, 1, "pairwise", 4, {"acid": True, "momentum": 0.9, "speeds": "1,2:2,3:0.5"}),
    "dsgd,drift": (SEVENTH, 1, "one-peer-exponential", 6, {"correct_drift": True, "rounds_per_step": 2}),
    "dsgd,int8": (SEVENTH, 1, "ring", 4, {"message_dtype": "int8", "dtype": "float64"}),
    "dsgd,samples": (SEVENTH, 1, "ring", 4, {"partition": UNEQUAL_PARTS, "node_weights": "samples"}),
    "async-gossip,timed": (EIGHTH, 1, "pairwise", 4, TIMED | {"speeds": "1,2:2,3:0.5"}),
    "async-gossip,timed,acid": (EIGHTH, 1, "pairwise", 4, TIMED | {"acid": True, "momentum": 0.9}),
    "ad-psgd,timed": (EIGHTH, 1, "pairwise", 4, TIMED),
    "choco-sgd,function": (EIGHTH, 1, "ring", 4, {"compressor": signs}),
    "choco-sgd,partial": (EIGHTH, 1, "ring", 4, {"compressor": partial(random_entries, share=0.3)}),
    "squarm-sgd,function": (EIGHTH, 1, "ring", 4, {"compressor": signs, "momentum": 0.9}),
    "choco-sgd,function,ranks": (NINTH, 2, "ring", 6, {"compressor": partial(random_entries, share=0.1)}),
    "dsgd,added-links": (NINTH, 1, "added-links", 6, {}),
    "dsgd,stopped": (NINTH, 1, "ring", 4, {"momentum": 0.9}),
    "dsgd,stopped,ranks": (NINTH, 3, "ring", 6, {"momentum": 0.9}),
    "dsgd,function": (TWELFTH, 1, "function", 6, {}),
    "dsgd,dropout": (THIRTEENTH, 1, "ring", 4, {"gradients": "vmap"}),
    "choco-sgd,random": (THIRTEENTH, 1, "random-matching", 4, {"compressor": "top-k:0.3"}),
}


def run_trainer(name, out, **callbacks):
    """Train, or resume what `out` holds."""
    _, _, topology, nodes, settings = RUNS[name]
    common = {"steps": STEPS, "eval_every": 6, "checkpoint_every": 10, "batch_size": 5, "lr": 0.05, "gradients": "loop"}
    config = TrainConfig(**common | settings, algorithm=name.split(",")[0], out=out)
    data = torch.utils.data.TensorDataset(*samples())
    model = with_dropout if "dropout" in name else small_model
    return train(designed(topology, nodes), config, data=(data, data), model=model, **callbacks)


def resume_trainer(name, out):
    """Return the steps that were run now, and all evaluations."""
    steps = []
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "cannot check whether model changed")  # releases up to 0.7 have no hash of it
        result = run_trainer(name, out, on_step=steps.append)
    return steps, result.metrics


def store_run(name, folder, scratch):
    def copy_folder():
        shutil.copytree(scratch / name, folder / name)
        shutil.copytree(scratch / name, scratch / f"{name},resumed")

    def copy_as_if_killed(line):
        if re.match(r"\s*step\s+18\b", line):
            copy_folder()

    def press_ctrl_c(step):
        if step == 14:
            signal.raise_signal(signal.SIGINT)

    if "stopped" not in name:
        run_trainer(name, scratch / name, report=copy_as_if_killed)
        return
    with suppress(KeyboardInterrupt):
        run_trainer(name, scratch / name, on_step=press_ctrl_c)
    if os.environ.get("RANK", "0") == "0":
        copy_folder()


def store_resumed_run(name, folder, scratch):
    result = run_trainer(name, scratch / f"{name},resumed")
    if os.environ.get("RANK", "0") == "0":
        (folder / f"{name}.json").write_text(json.dumps(result.final))


# States of `GossipMixer`

SAVED_AT = 10
OVERLAPPED = {"fragments": 2, "overlap": 2}  # with every=6, an exchange lasts from step 9 to step 11

# name: first release, ranks, topology, arguments of the mixer, arguments of its outer step
MIXERS = {
    "plain": (SECOND, 4, "one-peer-exponential", {"every": 3}, None),
    "top-k": (SECOND, 4, "ring", {"compressor": "top-k:0.3"}, None),
    "gossip-diloco": (SECOND, 4, "one-peer-exponential", {"every": 4}, {}),
    "gossip-diloco,bf16": (SECOND, 4, "one-peer-exponential", {"every": 4, "compressor": "bf16"}, {}),
    "gossip-diloco,top-k": (SECOND, 4, "ring", {"every": 4, "compressor": "top-k:0.3"}, {}),
    "gossip-diloco,under-way": (SECOND, 4, "one-peer-exponential", {"every": 6}, OVERLAPPED),
    "gossip-diloco,momentum,under-way": (SECOND, 4, "ring", {"every": 6}, OVERLAPPED | {"mix_momentum": True}),
    "diloco,under-way": (SECOND, 3, "ring", {"every": 6}, OVERLAPPED),
    "noloco,under-way": (SECOND, 4, "one-peer-exponential", {"every": 6}, OVERLAPPED),
    "gasloc,under-way": (SECOND, 4, "ring", {"every": 6}, OVERLAPPED),
    "isotropic,under-way": (THIRD, 4, "ring", {"every": 6}, OVERLAPPED),
    "isoloco": (THIRD, 3, "ring", {"every": 4}, {}),
    "isoloco,int4": (THIRD, 3, "ring", {"every": 4, "compressor": "int:4"}, {}),
    "diloco,int4": (THIRD, 3, "ring", {"every": 4, "compressor": "int:4"}, {}),
    "diloco,int4,under-way": (THIRD, 3, "ring", {"every": 6, "compressor": "int:4"}, OVERLAPPED),
    "gossip-isoloco,int4": (THIRD, 4, "one-peer-exponential", {"every": 4, "compressor": "int:4"}, {}),
    "gossip-isoloco,int4,under-way": (
        THIRD,
        4,
        "one-peer-exponential",
        {"every": 6, "compressor": "int:4"},
        OVERLAPPED,
    ),
    "average": (FOURTH, 3, "ring", {"every": 4}, {}),
    "auto": (FOURTH, 3, "ring", {"every": 4}, {}),
    "auto,int4,under-way,trees": (FOURTH, 4, "tree-packing", {"every": 6, "compressor": "int:4"}, OVERLAPPED),
    "sparseloco": (FOURTH, 3, "ring", {"every": 4, "compressor": SPARSE}, {}),
    "sparse-isoloco,under-way": (FOURTH, 3, "tree-packing", {"every": 6, "compressor": SPARSE}, OVERLAPPED),
    "int4,layers": (FIFTH, 3, "ring", {"compressor": "int:4"}, None),
    "qsgd,layers": (FIFTH, 3, "ring", {"compressor": "qsgd:16"}, None),
    "sign,layers": (FIFTH, 3, "ring", {"compressor": "sign"}, None),
    "rand-k,layers": (FIFTH, 3, "ring", {"compressor": "rand-k:0.3"}, None),
    "low-rank,layers": (FIFTH, 3, "ring", {"compressor": "low-rank:1"}, None),
    "auto,int4,layers": (FIFTH, 3, "tree-packing", {"every": 4, "compressor": "int:4"}, {}),
    "sparse-isoloco,layers": (FIFTH, 3, "ring", {"every": 4, "compressor": SPARSE}, {}),
    "auto,split": (FIFTH, 3, "tree-packing", {"every": 8, "split_batch": True}, {}),
    "lockstep,split": (SIXTH, 3, "tree-packing", {"split_batch": True}, None),
    "teleportation": (SIXTH, 4, "teleportation:active=2", {}, None),
    "squarm": (SIXTH, 3, "ring", {"every": 2, "compressor": "top-k:0.3", "trigger": "constant:4"}, None),
    "acid": (SIXTH, 3, "pairwise:graph=ring", {"acid": True}, None),
    "drift": (SEVENTH, 4, "ring", {"correct_drift": True, "rounds_per_step": 2}, None),
    "int8,layers": (SEVENTH, 3, "ring", {"message_dtype": "int8"}, None),
    "quasi-global": (SEVENTH, 4, "ring", {"momentum_mixing": "quasi-global"}, None),
    "function": (TWELFTH, 4, drawn_pairs, {}, None),
    "top-k,random": (THIRTEENTH, 4, "random-matching", {"compressor": "top-k:0.3"}, None),
    "function,layers": (EIGHTH, 3, "ring", {"compressor": signs}, None),
    "partial,layers": (EIGHTH, 3, "ring", {"compressor": partial(random_entries, share=0.3)}, None),
    "rare-entries,layers": (NINTH, 4, "ring", {"compressor": partial(random_entries, share=0.1)}, None),
}


def is_isotropic(name):
    return "iso" in name or "auto" in name


def mixer_dtype(release, name):
    """Return float64 where rounding errors are amplified. The files of 7966dce are all in float32."""
    amplifies = is_isotropic(name) or "layers" in name
    return torch.float64 if amplifies and release != THIRD else torch.float32


def batches_of(mixer, name, resume):
    """Yield the samples of each step before `SAVED_AT`, or after it."""
    if "split" not in name:
        for step in range(SAVED_AT, STEPS + 2) if resume else range(SAVED_AT):
            yield slice(15 * mixer.rank + step % 3, 15 * mixer.rank + 15, 3)
        return
    # The stored speeds decide the shares until step 16. Later shares would depend on the clock.
    loader = torch.utils.data.DataLoader(range(60), 12, shuffle=True)
    for batch in mixer.loader(loader, steps=16 if resume else SAVED_AT):
        if not resume or "lockstep" in name:  # with faster steps, the run would choose another mode
            time.sleep(0.02 * (1 + mixer.rank) * len(batch))
        yield batch


def loss_of(name, model, batch, dtype):
    x, y = samples()
    if name == "acid":  # with a linear loss, the mean of the models does not depend on when the ranks average
        return model[0](x[batch]).mean()
    return nn.functional.cross_entropy(model(x[batch].to(dtype)), y[batch])


def run_mixer(name, folder, dtype, resume):
    """Train until step `SAVED_AT` and save, or resume from there; return the weights and the rounds at the end."""
    from topokit_trainer.gossip import GossipMixer, OuterStep

    _, _, topology, arguments, outer = MIXERS[name]
    torch.manual_seed(0)
    model = (layers() if "layers" in name else small_model()).to(dtype)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    outer_step = None if outer is None else OuterStep(name.split(",")[0], **outer)
    if name in ("teleportation", "squarm", "drift", "quasi-global"):
        arguments = arguments | {"optimizer": optimizer}
    mixer = GossipMixer(model, topology, outer=outer_step, **arguments)
    parts = {"model": model, "optimizer": optimizer, "mixer": mixer}
    file = folder / f"{name}.{mixer.rank}.pt"
    if resume:
        for key, state in torch.load(file, weights_only=True).items():
            parts[key].load_state_dict(state)
    for batch in batches_of(mixer, name, resume):
        if name != "teleportation" or mixer.active:
            optimizer.zero_grad()
            loss_of(name, model, batch, dtype).backward()
            optimizer.step()
        mixer.mix()
        if name == "acid":
            mixer.consensus_distance()  # no rank trains alone, and no averaging is under way while the ranks save
    if name == "acid" and resume:
        model.load_state_dict(mixer.average_state_dict())
    if not resume:
        torch.save({key: part.state_dict() for key, part in parts.items()}, file)
    return {"weights": weights_of(model), "rounds": mixer.rounds}


def store_mixer(name, folder, dtype):
    run_mixer(name, folder, dtype, resume=False)
    result = run_mixer(name, folder, dtype, resume=True)
    (folder / f"{name}.{os.environ['RANK']}.json").write_text(json.dumps(result))


# Checkpoints and logs of `ElasticMixer`

EXACT = {"lr": 1.0, "momentum": 0.5}
TREES = {"topology": "tree-packing"}

# name: first release, sites (the last one joins late), arguments of the mixer, arguments of its outer step.
# The "exact" cases multiply by powers of two only, so that their logs replay on every processor.
ELASTIC = {
    "exact": (THIRD, "ab", {"every": 4}, EXACT),
    "gossip-diloco": (THIRD, "abc", {"every": 4}, {}),
    "under-way": (THIRD, "abc", {"every": 6}, OVERLAPPED),
    "diloco": (THIRD, "abc", {"every": 4}, {"method": "diloco"}),
    "gasloc": (THIRD, "abc", {"every": 4}, {"method": "gasloc"}),
    "isotropic": (THIRD, "abc", {"every": 4}, {"method": "isotropic"}),
    "exact,int4,under-way,trees": (FOURTH, "ab", TREES | {"every": 6, "compressor": "int:4"}, EXACT | OVERLAPPED),
    "exact,sparse": (FOURTH, "ab", TREES | {"every": 4, "compressor": SPARSE}, {"method": "sparseloco"}),
    "auto,int4,trees": (FOURTH, "abc", TREES | {"every": 4, "compressor": "int:4"}, {"method": "auto"}),
    "exact,buffer": (FIFTH, "ab", {"every": 4}, EXACT),
    "auto,int4,layers": (FIFTH, "ab", TREES | {"every": 4, "compressor": "int:4"}, {"method": "auto"}),
    "sparse-isoloco,layers": (FIFTH, "ab", TREES | {"every": 4, "compressor": SPARSE}, {"method": "sparse-isoloco"}),
    "average,split": (FIFTH, "abc", TREES | {"every": 4, "split_batch": True}, {"method": "average"}),
    "lockstep,split": (SIXTH, "abc", TREES | {"split_batch": True}, None),
}


def processor():
    """Return what decides how sums and products are rounded."""
    return [platform.machine(), torch.backends.cpu.get_cpu_capability(), torch.__version__]


def site_model(name):
    model = nn.Linear(4, 3, dtype=torch.float64)
    if "layers" in name:
        model.others = nn.ParameterList(torch.empty(shape).double() for shape in [(3, 4), (4, 3), (5,), (5,)])
    if "buffer" in name:
        model.register_buffer("last_target", torch.zeros(3, 4).double())
    for parameter in model.parameters():
        nn.init.zeros_(parameter)
    model.bias.requires_grad = False
    return model


def set_gradients(model, trained, targets):
    for number, parameter in enumerate(trained):
        target = targets.mean(0).flatten().roll(5 * number)[: parameter.numel()]
        parameter.grad = parameter.detach() - target.view_as(parameter)
    if hasattr(model, "last_target"):  # the buffer differs between sites, and affects their steps
        model.weight.grad -= model.last_target
        model.last_target.copy_(targets[0])


def run_site(name, checkpoint=None, after_step=lambda mixer: None, seconds_per_sample=0, **options):
    """Pull the parameters towards the targets of each batch; return the weights, the rounds and the batches."""
    from topokit_trainer.elastic import ElasticMixer
    from topokit_trainer.gossip import OuterStep

    _, _, arguments, outer = ELASTIC[name]
    model = site_model(name)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    targets = (torch.arange(40 * 12).square() % 17).double().view(40, 3, 4)
    exact = name.startswith("exact")
    optimizer = torch.optim.SGD(trained, lr=0.5 if exact else 0.1, momentum=0 if exact else 0.6)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 1.0 if exact else 0.95)
    options = {"topology": "one-peer-exponential"} | arguments | options
    outer_step = None if outer is None else OuterStep(**outer)
    mixer = ElasticMixer(model, state=[optimizer, scheduler], outer=outer_step, **options)
    if checkpoint:
        mixer.load_state_dict(torch.load(checkpoint, weights_only=True))
    batches = []
    with mixer:
        for batch in mixer.batches(len(targets), 6 if "split" in name else 1, steps=STEPS):
            time.sleep(seconds_per_sample * len(batch))
            if "lockstep" in name:
                optimizer.zero_grad()
                (model.weight - targets[batch]).square().mean().backward()
            else:
                set_gradients(model, trained, targets[batch])
            optimizer.step()
            scheduler.step()
            mixer.mix()
            batches.append(batch)
            after_step(mixer)
    return {"weights": weights_of(model), "rounds": mixer.rounds, "batches": batches}


def become_site(name):
    """Turn this rank into a site of its own; return its name."""
    del os.environ["WORLD_SIZE"]
    return ELASTIC[name][1][int(os.environ.pop("RANK"))]


def replay_site(name, folder):
    """Run as `topokit replay` starts a site, but without a new interpreter."""
    os.environ.update(TOPOKIT_SITE=become_site(name), TOPOKIT_REPLAY=str(folder))
    return run_site(name)


def store_site(name, folder, scratch, address):
    sites = ELASTIC[name][1]
    site = become_site(name)
    invitation = scratch / f"{name}.invitation"

    def after_step(mixer):
        if site == "a" and mixer.step == 5:
            invitation.touch()
            time.sleep(15)  # for the last site to compile its kernels, and to reach the lighthouse
        if site == "a" and mixer.step == 13:
            torch.save(mixer.state_dict(), folder / f"{name}.pt")

    while site == sites[-1] and not invitation.exists():
        time.sleep(0.05)
    options = {"site": site, "lighthouse": address, "min_sites": len(sites) - 1, "log": folder / name}
    if "split" in name:  # so slow that a resumed round is never cut short for being late
        options["seconds_per_sample"] = 0.2 * (1 + sites.index(site))
    result = run_site(name, after_step=after_step, **options)
    (folder / f"{name}.{site}.json").write_text(json.dumps(result | {"processor": processor()}))
    if site == "a":
        resumed = {one: run_site(name, folder / f"{name}.pt", site=one) for one in ("a", "other")}
        (folder / f"{name}.json").write_text(json.dumps(resumed))


def free_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


if __name__ == "__main__":  # the script for `topokit replay`
    run_site(sys.argv[1])
