"""Ranks whose results need the trainer's waits for streams."""

import torch
import torch.distributed as dist
from torch import nn

from topokit_trainer.common.transport.background import make_background_exchanges
from topokit_trainer.common.transport.distributed import RankTransport
from topokit_trainer.gossip import GossipMixer, OuterStep
from topokit_trainer.gossip.ranks import world_of
from topokit_trainer.runner.ranks.probes import NetworkProbes

from support.devices.emulated_cuda import counted


def join(backend):
    dist.init_process_group(backend)
    torch.cuda.set_device(dist.get_rank())
    world = world_of(dist.group.WORLD, torch.device("cuda", dist.get_rank()))
    world.sum(torch.zeros(1, device="cuda"))
    return world


def in_the_background(backend):
    """Double a one in the background, and read it after its future, or after `wait`."""
    background = make_background_exchanges(join(backend), int)

    def doubled(wait):
        x = torch.ones(1, device="cuda")
        background.submit(lambda _: x.mul_(2))
        wait(x)
        return x.item()

    return [doubled(lambda x: background.future(x).wait()), doubled(lambda _: background.wait())]


def through_the_host():
    """Send the rank's number over gloo, which reads a copy on the host."""
    world = join("gloo")
    peer = 1 - world.rank
    message = torch.full((1,), world.rank, dtype=torch.uint8, device="cuda")
    (received,) = RankTransport(world, int).start([(peer, message)], [(peer, 1)])()
    return received.item()


def offloaded_state():
    """Return the slow weight that the host reads right after an outer step, and the parameter."""
    join("nccl")
    weight = nn.Parameter(torch.ones(1, device="cuda"))
    mixer = GossipMixer([weight], "ring", outer=OuterStep(offload=True), every=1)
    weight.detach().add_(1 + dist.get_rank())
    mixer.mix()
    outer = mixer._replica.outer
    stacks = mixer._replica.stacks()
    outer.after(2, stacks)  # without the mixer's checks, which also wait
    return outer.state_dict()["slow"][0][0, 0].item(), stacks[0][0, 0].item()


def waits_of_a_timed_message():
    world = join("nccl")
    probes = NetworkProbes(world, 1, 1)
    with counted() as counts:
        (probes._send if world.rank else probes._receive)(torch.ones(1, device="cuda"), 1 - world.rank)
    return counts.synchronizations.total()
