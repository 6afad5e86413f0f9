"""What four ranks on a ring do with state that changes without being trained. Rank r adds r + 1 to it in each step."""

import copy
import warnings
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

from topokit_trainer.callbacks.fixed_ranks import FixedRanks
from topokit_trainer.common.parameters.rows import local_part
from topokit_trainer.common.transport import distributed
from topokit_trainer.gossip import GossipMixer, OuterStep, init_process_group
from topokit_trainer.mixer import untrained_state

from support.devices.emulated_cuda import counted
from support.gossip.workers import designed, mesh_of, rank
from support.processes.blocked_pairs import connection_ends, pretended_firewall

FOLLOWED = ("in_place", "through_data", "rebound", "counter", "frozen")
OPTIONS = {
    "every step": {},
    "compressed": {"every": 2, "compressor": "top-k:0.5", "consensus_step": 0.5},
    "streamed": {"every": 4, "outer": OuterStep("diloco", fragments=2, overlap=1)},
}


class Stateful(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Linear(4, 4)
        self.average = copy.deepcopy(self.net).requires_grad_(False)
        self.norm = nn.InstanceNorm1d(2, track_running_stats=True)
        self.frozen = nn.Parameter(torch.zeros(2), requires_grad=False)
        self.base = nn.Parameter(torch.ones(50_000), requires_grad=False)
        for name in ("in_place", "through_data", "rebound", "ignored"):
            self.register_buffer(name, torch.zeros(2))
        self.register_buffer("counter", torch.tensor(0))
        self.register_buffer("mask", torch.ones(50_000, dtype=torch.bool))
        self.register_buffer("cache", torch.zeros(1), persistent=False)
        self._ddp_params_and_buffers_to_ignore = ["ignored"]

    @torch.no_grad()
    def step(self, amount, trains=True):
        for tensor in (self.in_place, self.through_data.data, self.counter, self.ignored, self.norm.running_mean):
            tensor += amount
        for parameter in (self.frozen, self.average.bias):
            local_part(parameter).data.add_(amount)
        local_part(self.net.bias).add_(amount * trains)
        self.rebound = self.rebound + amount
        self.cache = torch.zeros(len(self.cache) + amount)

    def followed(self):
        """Return the set of all values of the state that has no mean."""
        return {value for name in FOLLOWED for value in local_part(getattr(self, name)).flatten().tolist()}


def mixer_of(model, **options):
    return GossipMixer(model, designed("ring", 4), **options)


def noting_warnings(function, *arguments):
    # These models stay close, so any difference between them counts as far.
    distance = mock.patch("topokit_trainer.common.parameters.untrained.MAX_FITTING_DISTANCE", 1e-6)
    with distance, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        warnings.simplefilter("ignore", ResourceWarning)
        return function(*arguments), [str(each.message) for each in caught]


def plain_run(name):
    """Return the state after each of 8 steps, the averaged model without constants, and this rank's own at the end."""
    model = Stateful()
    mixer = mixer_of(model, **OPTIONS.get(name, {}))
    history = []
    for _ in range(8):
        if name == "start and finish":
            mixer.start()
        model.step(rank() + 1)
        mixer.finish() if name == "start and finish" else mixer.mix()
        history.append(model.followed())
    model.step(rank() + 1)
    saved = mixer.average_state_dict(frozen=False)
    return history, {name: x.tolist() for name, x in saved.items() if name != "mask"}, model.followed()


def costs():
    """Return the peers and bytes of 64 rounds, and how often the constant base was hashed in them."""
    model = Stateful()
    mixer = mixer_of(model)
    with (
        mock.patch.object(
            untrained_state, "ordered_fingerprints", wraps=untrained_state.ordered_fingerprints
        ) as hashed,
        mock.patch.object(distributed, "_post_one_by_one", wraps=distributed._post_one_by_one) as posted,
    ):
        for _ in range(64):
            model.step(rank() + 1)
            mixer.mix()
        with mock.patch.multiple(dist, all_reduce=None, all_gather_object=None, broadcast=None, barrier=None):
            model.step(rank() + 1)
            mixer.mix()
    peers = {transfer.peer for call in posted.call_args_list for transfer in call.args[1]}
    hashes = sum(any(x.data_ptr() == model.base.data_ptr() for x in call.args[0]) for call in hashed.call_args_list)
    return peers, mixer.bytes_sent, hashes


def with_batch_norm():
    """Return how often a model with only BatchNorm's state is hashed in its rounds, and the bytes of each round."""
    model = nn.BatchNorm1d(4)
    mixer = mixer_of(model)
    mixer.mix()  # the first round also sets up shared memory
    sent = set()
    with mock.patch.object(
        untrained_state, "ordered_fingerprints", wraps=untrained_state.ordered_fingerprints
    ) as hashed:
        for _ in range(4):
            model(torch.randn(3, 4))
            model.bias.data += rank()
            before = mixer.bytes_sent
            mixer.mix()
            sent.add(mixer.bytes_sent - before)
    return sum(len(call.args[0]) for call in hashed.call_args_list), sent


def changing_late():
    """Return the state after each of 20 steps, of which the first ten leave it alone."""
    model = Stateful()
    mixer = mixer_of(model)
    history = []
    for step in range(20):
        model.step((rank() + 1) * (step >= 10))
        mixer.mix()
        history.append(model.followed())
    return history


def with_bad_leader(name):
    """Return the last state and the saved moving average, if rank 0 gets NaN in step 5 of 12."""
    model = Stateful()
    mixer = mixer_of(model, **OPTIONS[name])
    for step in range(1, 13):
        model.step(rank() + 1)
        if (rank(), step) == (0, 5):
            for tensor in (model.net.weight, model.in_place, model.average.bias):
                tensor.data.fill_(torch.nan)
        mixer.mix()
    return model.followed(), model.average.bias.tolist(), mixer.average_state_dict()["average.bias"].tolist()


def with_short_loops(topology):
    """Return the last state, if ranks 0 and 1 run out of data after 2 of 8 steps."""
    model = Stateful()
    mixer = GossipMixer(model, designed(topology, 4))
    with mixer.join():
        for _ in range(2 if rank() < 2 else 8):
            mixer.start()
            model.step(rank() + 1)
            mixer.finish()
    return model.followed()


def resumed():
    """Return the states of steps 6 to 16, without and with a restart. The state changes in every third step."""

    def run(model, mixer, steps):
        for step in steps:
            model.step((rank() + 1) * (step % 3 == 0))
            mixer.mix()
            yield model.followed()

    model = Stateful()
    mixer = mixer_of(model)
    list(run(model, mixer, range(5)))
    saved = copy.deepcopy((model.state_dict(), mixer.state_dict()))
    whole = list(run(model, mixer, range(5, 16)))
    model = Stateful()
    mixer = mixer_of(model)
    model.load_state_dict(saved[0])
    mixer.load_state_dict(saved[1])
    return whole, list(run(model, mixer, range(5, 16)))


def under_a_callback():
    """Return the last models of a callback's driver, without and with a restart after 3 of 6 steps."""

    def start():
        return FixedRanks(Stateful(), designed("ring", 4), {"every": 2}, dict)

    def run(driver):
        for _ in range(3):
            driver.show_own()
            driver.model.step(rank() + 1)
            driver.end_step()
        driver.show_average()
        return copy.deepcopy(driver.model.state_dict())

    whole = start()
    average = run(whole)
    own = copy.deepcopy(whole.checkpoint())
    resumed = start()
    resumed.model.load_state_dict(average)
    resumed.resume(3, own)
    return [{name: x.tolist() for name, x in run(driver).items() if x.numel() < 100} for driver in (whole, resumed)]


def with_changing_base():
    """Return the state and the bytes sent, if the frozen base changes a little in every step."""
    model = Stateful()
    mixer = mixer_of(model)
    with mock.patch.object(untrained_state, "LARGE", 1000):
        for _ in range(4):
            model.in_place += rank() + 1
            model.base.data += 1e-6 * (rank() + 1)
            mixer.mix()
    return model.in_place.tolist(), mixer.bytes_sent


def with_growing_buffer():
    """Return the state and the length of a saved buffer that grows differently on each rank."""
    model = Stateful()
    model.register_buffer("table", torch.zeros(1))
    mixer = mixer_of(model)
    for _ in range(3):
        model.step(rank() + 1)
        model.table = torch.zeros(len(model.table) + rank() % 3 + 1)
        mixer.mix()
    return model.followed(), len(mixer.average_state_dict()["table"])


def with_late_buffer(is_declared):
    """Return the last value of the only buffer, which the first step creates."""
    model = nn.Linear(2, 2)
    if is_declared:
        model.register_buffer("codes", None)
    mixer = GossipMixer(model, designed("complete", 4))
    model.register_buffer("codes", torch.zeros(1))
    for _ in range(3):
        model.codes += rank() + 1
        model.bias.data += rank()
        mixer.mix()
    mixer.average_state_dict()
    return model.codes.item()


def with_redrawn_layer():
    """Save a model with a frozen layer that has the shape of a trained one, and that each rank draws anew."""
    model = Stateful()
    mixer = mixer_of(model)
    torch.manual_seed(rank())
    for _ in range(3):
        model.average.reset_parameters()
        model.net.bias.data += rank()
        mixer.mix()
    mixer.average_state_dict()


def resumed_without_one_state():
    """Return the last state, if rank 0 has lost its mixer's state after 10 steps that changed nothing."""
    model = Stateful()
    mixer = mixer_of(model)
    for _ in range(10):
        mixer.mix()
    saved = mixer.state_dict()
    mixer = mixer_of(model)
    mixer.load_state_dict(saved) if rank() else mixer.skip_to(10)
    for _ in range(4):
        model.step(rank() + 1)
        mixer.mix()
    return model.followed()


def behind_firewalls(blocked):
    """Return the last and the saved state with each kind of round, and this rank's connections."""
    found = []
    with pretended_firewall(blocked):
        for topology, options in (("tree-packing", {}), ("ring", {"every": 2, "outer": "diloco"})):
            model = Stateful()
            mixer = GossipMixer(model, topology, **options)
            for _ in range(4):
                model.step(rank() + 1)
                mixer.mix()
            state = model.followed()
            model.step(rank() + 1)
            found.append((state, mixer.average_state_dict()["counter"].item()))
        return found, connection_ends()


def on_gpus():
    """Return the state after 6 steps, and the synchronizations of a round of a model whose state is constant."""
    init_process_group()
    found = []
    for amount in (rank() + 1, 0):
        model = Stateful().cuda()
        mixer = mixer_of(model)
        for _ in range(6):
            model.step(amount)
            with counted() as counts:
                mixer.mix()
        found += [model.followed()] if amount else [counts.synchronizations.total()]
        with warnings.catch_warnings(action="ignore"):
            found.append(mixer.average_state_dict()["norm.running_mean"].tolist())
    return found


def sharded():
    """Return the state after 4 steps on two hosts with two shards each, and the saved moving average's change."""
    mesh = mesh_of("cpu", (2, 2), mesh_dim_names=("gossip", "shard"))
    model = Stateful()
    start = model.average.bias.clone()
    fully_shard(model, mesh=mesh["shard"])
    mixer = GossipMixer(model, "ring", mesh=mesh["gossip"])
    for _ in range(4):
        model.step(mixer.rank + 1)
        mixer.mix()
    return model.followed(), (mixer.average_state_dict()["average.bias"] - start).tolist()
