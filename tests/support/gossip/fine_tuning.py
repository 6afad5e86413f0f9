"""What ranks do in the tests of fine-tuning: loaded, frozen and unusual weights, and unusual optimizers."""

import copy
import io
import os
import pickle
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils._pytree import tree_map

from topokit_trainer.gossip import GossipMixer, OuterStep
from topokit_trainer.mixer.state_keys import unpacked

from support.gossip.workers import designed, mesh_of, rank, said
from support.mixer.invariants import settled_socket_bytes, vector

MEMORIES = {
    "diloco": {"every": 3, "outer": "diloco"},
    "isoloco": {"every": 3, "outer": "isoloco", "compressor": "int:8"},
    "overlap": {"every": 3, "outer": OuterStep(overlap=2)},
    "compressed": {"compressor": "qsgd:4", "consensus_step": 0.3},
}


def mixer_of(model, **options):
    return GossipMixer(model, designed("complete", int(os.environ["WORLD_SIZE"])), **options)


def network(seed):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 4))


def train(model, mixer, steps, lr=0.05):
    """Take steps of SGD without an optimizer object."""
    for step in steps:
        inputs = torch.randn(4, 8, generator=torch.Generator().manual_seed(100 * step + rank()))
        model.zero_grad()
        model(inputs).square().mean().backward()
        for parameter in model.parameters():
            parameter.data.sub_(parameter.grad, alpha=lr)
        mixer.mix()
    mixer.state_dict()  # waits for messages that are under way
    return vector(model.parameters())


# Loaded weights


def written_before_the_first_step(memory, seed_of_rank):
    """Return the results of writing weights before the mixer is made, and after it, to the model or its parameters."""
    seed = 1 + rank() if seed_of_rank else 1
    model = network(seed)
    found = [train(model, mixer_of(model, broadcast=False, **MEMORIES[memory]), range(7))]
    for bare in (False, True):
        model = network(0)
        mixer = mixer_of(list(model.parameters()) if bare else model, **MEMORIES[memory])
        for parameter, value in zip(model.parameters(), network(seed).parameters(), strict=True):
            parameter.data.copy_(value)
        found.append(train(model, mixer, range(7)))
    return found


def loaded_in_a_run(memory, resumes):
    """Load weights layer by layer after some steps, then take steps of size zero; return what came and was loaded."""
    model = network(0)
    mixer = mixer_of(model, **MEMORIES[memory])
    train(model, mixer, range(7))
    for layer, other in zip(model, network(1), strict=True):
        layer.load_state_dict(other.state_dict())
    if resumes:
        state = mixer.state_dict()
        model = network(1)
        mixer = mixer_of(model, **MEMORIES[memory])
        mixer.load_state_dict(state)
    return train(model, mixer, range(7), lr=0.0), vector(network(1).parameters())


def swapped_on_one_rank(memory):
    """Return the results of runs without and with a rank that evaluates other weights in between."""
    found = []
    for swaps in (False, True):
        model = network(0)
        mixer = mixer_of(model, **MEMORIES[memory])
        train(model, mixer, range(4))
        if swaps and rank() == 0:
            own = copy.deepcopy(model.state_dict())
            model.load_state_dict(network(1).state_dict())
            model.load_state_dict(own)
        if swaps and rank() == 1:  # what is swapped in can equal the rank's own weights
            model.load_state_dict(model.state_dict())
            model.load_state_dict(model.state_dict())
        found.append(train(model, mixer, range(4, 8)))
    return found


def loaded_on_rank_zero(steps_before):
    """Return what a rank is told if only rank 0 loads weights."""
    model = network(0)
    mixer = mixer_of(model, **MEMORIES["isoloco"])
    train(model, mixer, range(steps_before))
    if rank() == 0:
        model.load_state_dict(network(1).state_dict())

    def run():
        train(model, mixer, range(3))
        mixer.average_state_dict()

    return said(run)


def copies_of_the_model():
    """Return whether a pickled model names topokit, and whether loading into copies has disturbed the run."""
    found = []
    for copies in (False, True):
        model = network(0)
        mixer = mixer_of(model, **MEMORIES["diloco"])
        pickled = pickle.dumps(model)
        train(model, mixer, range(4))
        for twin in (copy.deepcopy(model), pickle.loads(pickled)) if copies else ():
            twin.load_state_dict(network(1).state_dict())
        found.append(train(model, mixer, range(4, 7)))
    return b"topokit" in pickled, not np.array_equal(*found)


def loaded_with(saved_options, options, old=False):
    """Return what a rank is told when it loads a state into a mixer with other options."""
    state = mixer_of(network(0), **saved_options).state_dict()
    if old:
        state = {name: unpacked(state)[name] for name in ("schedule", "name", "steps", "rounds", "compressed", "outer")}
        state["version"] = 1
    file = io.BytesIO()
    torch.save(state, file)
    model = network(0)
    options = dict(options)
    model[0].requires_grad_(not options.pop("freeze", False))
    mixer = mixer_of(model, **options)
    return said(lambda: mixer.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True)))


# FSDP2


def sharded(**options):
    """Return a model whose weights are 1 in one site and 3 in the other, its mixer, and what evaluates it."""
    mesh = mesh_of("cpu", (2, 2), mesh_dim_names=("gossip", "site"))
    model = nn.Linear(1, 2, bias=False)
    nn.init.constant_(model.weight, 1 + 2 * mesh["gossip"].get_local_rank())
    fully_shard(model, mesh=mesh["site"])

    @torch.no_grad()
    def evaluate():
        return model(torch.ones(1, 1))[0, 0].item()

    evaluate()  # leaves the parameters gathered
    return model, GossipMixer(model, designed("complete", 2), mesh=mesh["gossip"], broadcast=False, **options), evaluate


def evaluated_shards():
    """Return the weight as a forward pass sees it: own, averaged, own, and after a round."""
    _, mixer, evaluate = sharded()
    found = [evaluate()]
    with mixer.averaged():
        found.append(evaluate())
    found.append(evaluate())
    mixer.mix()
    return [*found, evaluate()]


def repaired_shards():
    """Return whether a NaN was replaced in the step that begins an overlapped exchange, and the weight then."""
    model, mixer, evaluate = sharded(every=3, outer=OuterStep(overlap=2))
    results = []
    for step in range(1, 4):
        if step == 3 and rank() < 2:
            model.weight.detach().to_local().fill_(float("nan"))
        said(lambda: results.append(mixer.mix()))
    weight = evaluate()
    mixer.state_dict()
    return results[-1].replaced, weight


# Optimizers


def with_master_copies(how, options):
    """Move each rank's float32 copies a little in each step, and write them to a bfloat16 model.

    Returns the warnings, and the copies after the last round.
    """
    model = network(0).bfloat16()
    parameters = list(model.parameters())
    copies = {parameter: parameter.detach().float() for parameter in parameters}
    passed = {"not at all": None, "list": list(copies.values()), "dict": copies, "function": copies.get}[how]
    mixer = mixer_of(model, master_weights=passed, **options)

    @torch.no_grad()
    def run():
        for _ in range(48):
            for parameter, master in copies.items():
                parameter.copy_(master.add_(2.0**-9 * rank()))
            mixer.mix()

    told = said(run)
    in_model = all(torch.equal(parameter, master.bfloat16()) for parameter, master in copies.items())
    return told, vector(copies.values()) - vector(network(0).bfloat16().parameters()), in_model


def with_optimizer(kind):
    """Return the warnings of a run whose first steps have a learning rate of zero."""
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = network(0)
    mixer = mixer_of(model, every=30, outer="diloco")
    if kind == "zero":
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, lr=0.0)
    else:
        optimizer = torch.optim.Adam(model.parameters(), lr=0.0)
    torch.manual_seed(rank())

    def run():
        for step in range(10):
            optimizer.param_groups[0]["lr"] = 0.0 if step < 3 else 0.01
            optimizer.zero_grad()
            model(torch.randn(4, 8)).square().mean().backward()
            for parameter in model.parameters() if kind == "reduces" else ():
                dist.all_reduce(parameter.grad)
            optimizer.step()
            mixer.mix()
            dist.barrier()  # the comparison waits for no rank

    return said(run)


# Bytes


class Adapted(nn.Module):
    """A frozen base of 1 MB in two layers, a constant table of 0.25 MB, and an adapter of 8 kB."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.base = nn.Sequential(nn.Linear(256, 512), nn.Linear(512, 256)).requires_grad_(False)
        self.register_buffer("table", torch.randn(256, 256), persistent=False)
        self.adapter = nn.Linear(256, 8)


def frozen_base(folder):
    """Return the bytes received at the start and for saving, and whether the base is that of rank 0."""
    model = Adapted()
    if rank() >= 2:  # two values change places, which leaves all sums as they are
        model.base[0].weight[0, [0, 2]] = model.base[0].weight[0, [2, 0]]
    before = settled_socket_bytes()
    mixer = mixer_of(model)
    started = settled_socket_bytes()
    mixer.save_average(Path(folder, "adapter.pt"), frozen=False)
    same = np.array_equal(vector(model.parameters()), vector(Adapted().parameters()))
    return started - before, settled_socket_bytes() - started, same


def distances():
    """Return the weights, their exact distance, an estimate and its bytes; rank 0 leaves its loop before that."""
    torch.manual_seed(rank())
    model = nn.ParameterList([torch.randn(300, 300), 3 * torch.randn(100, 100).double(), torch.randn(7)])
    mixer = mixer_of(model, every=100, broadcast=False)
    exact = mixer.consensus_distance()
    everything = mixer.consensus_distance(sample=10**9)
    before = mixer.bytes_sent
    estimate = None
    with mixer.join():
        if rank():
            estimate = mixer.consensus_distance(sample=2000)
    return vector(model.parameters()), exact, everything, estimate, mixer.bytes_sent - before


# Unusual models


def own_experts():
    """Return all values after the start, a round and inside the averaged model; each began as the rank's number."""
    inner = nn.ModuleDict({"trunk": nn.Linear(1, 1, bias=False), "expert": nn.Linear(1, 1, bias=False)})
    inner.register_buffer("load", torch.zeros(1))
    inner._ddp_params_and_buffers_to_ignore = ["expert.weight", "load"]
    model = nn.Sequential(inner)
    tensors = [*model.parameters(), *model.buffers()]
    for tensor in tensors:
        tensor.data.fill_(rank())
    mixer = mixer_of(model)
    found = [vector(tensors).tolist()]
    inner["trunk"].weight.data += rank()
    mixer.mix()
    found.append(vector(tensors).tolist())
    with mixer.averaged():
        return [*found, vector(tensors).tolist()]


def complex_weights(options):
    """Return a complex parameter after a round, and a complex buffer in the averaged model."""
    model = nn.Linear(4, 3, dtype=torch.complex64)
    model.weight.data.zero_()
    model.register_buffer("phase", torch.zeros(2, dtype=torch.complex64))
    mixer = mixer_of(model, **options)
    model.weight.data += rank() * (1 - 2j)
    model.phase += (rank() + 1.5) * 1j
    mixer.mix()
    return model.weight.detach().numpy(), mixer.average_state_dict()["phase"].numpy()


class Elsewhere(torch.Tensor):
    """Claims to lie on another device, and keeps its values on the CPU; like mps, it refuses float64."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, values, device):
        assert values.dtype != torch.float64
        tensor = torch.Tensor._make_wrapper_subclass(
            cls, values.shape, strides=values.stride(), dtype=values.dtype, device=device
        )
        tensor.held = values
        return tensor

    @classmethod
    def __torch_dispatch__(cls, function, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        result = function(*tree_map(lambda x: x.held if isinstance(x, cls) else x, args), **kwargs)
        if kwargs.get("device") is not None or not isinstance(args[0], cls):
            return result
        if function._schema.is_mutable:
            return args[0]
        return tree_map(lambda x: cls(x, args[0].device) if isinstance(x, torch.Tensor) else x, result)


def on_another_device():
    """Return a weight after an outer step, an averaged buffer and a copied one. The device stays in the process."""
    torch.utils.backend_registration._setup_privateuseone_for_python_backend()
    device = "privateuseone:0"
    model = nn.Module()
    model.weight = nn.Parameter(Elsewhere(torch.full((3,), 1.0 + rank()), device))
    model.track_running_stats = True
    for name in ("running_mean", "codes"):
        model.register_buffer(name, Elsewhere(torch.full((3,), 1.0 + rank()), device))
    mixer = mixer_of(model, every=1, outer=OuterStep(lr=1.0, momentum=0.0))
    model.weight.held += rank()
    model.running_mean.held += 2 * rank()
    model.codes.held += 1 + rank()
    mixer.mix()
    return model.weight.held.tolist(), mixer.average_state_dict()["running_mean"].tolist(), model.codes.held.tolist()


def averaged_after(steps):
    """Return this rank's weights after some steps with rounds of 3, the averaged weights, and the bytes for those."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 512), nn.Linear(512, 4))
    mixer = mixer_of(model, every=3, outer="auto", compressor="int:4")
    own = train(model, mixer, range(steps))
    before = mixer.bytes_sent
    with mixer.averaged(exact=True):
        return own, vector(model.parameters()), mixer.bytes_sent - before
