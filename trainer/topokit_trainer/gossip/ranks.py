"""Set up the process group of a training script, and check that the schedule and the model fit its ranks."""

from __future__ import annotations

import os
import sys
import weakref
from collections.abc import Sequence
from contextlib import suppress
from threading import Event, Thread
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh

from topokit.errors import InputError
from topokit.kinds.trees import Trees
from topokit.schedule import Schedule
from topokit.topologies.tree_packing import TREE_PACKING
from topokit_trainer.common import torch_private
from topokit_trainer.common.assignment import NODE_ENV_VARIABLE
from topokit_trainer.common.averaging.tree_routes import shallowest_trees
from topokit_trainer.common.logger import logger, warn
from topokit_trainer.common.parameters.rows import mixing_device
from topokit_trainer.common.ranks import exported
from topokit_trainer.common.ranks.default_group import backends_of, count_ranks, destroy_default_group, make_group
from topokit_trainer.common.ranks.error_file import install_error_hook
from topokit_trainer.common.ranks.launchers import refuse_separate_tasks
from topokit_trainer.common.ranks.rendezvous import join_tasks
from topokit_trainer.common.ranks.routed_group import reachability_of
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.transport.broadcast_trees import communicating_pairs
from topokit_trainer.mixer.checks.long_waits import reporting_long_waits
from topokit_trainer.mixer.checks.shared_gpus import report_shared_gpus

DEFAULT_TIMEOUTS = {"cpu": 1800.0, "cuda": 600.0}  # PyTorch's default time-outs for gloo and NCCL, in seconds
EXIT_TIMEOUT_SECONDS = 10.0  # the seconds for which the exit waits for the process group to be destroyed


def init_process_group(backend: str = "auto", *, timeout: float | None = None) -> None:
    """Create the default process group under torchrun, srun or mpirun, and choose this rank's GPU.

    Call it before you move the model to the GPU, and before anything else creates the group: ``TrainingArguments``,
    Lightning's ``Trainer``, or a device mesh. The group is destroyed at exit. Without a launcher, or if a group exists
    already, as under Ray Train, the call does nothing.

    Under srun and mpirun, it sets torchrun's variables, such as ``RANK`` and ``LOCAL_RANK``, unless ``WORLD_SIZE`` is
    set already. A ``WORLD_SIZE`` without ``RANK`` may equal the number of tasks. The GPU's index is ``LOCAL_RANK``
    modulo the number of GPUs that the process can see. Unlike torchrun, these launchers do not set
    ``OMP_NUM_THREADS``; set it if tasks share their CPUs.

    The variables stay set, and ``TOPOKIT_EXPORTED`` records them. In a task's children, and in a job that it submits,
    topokit ignores those that still have the recorded values. If such a job sets ``RANK`` itself, and starts as many
    ranks without torchrun, unset ``TOPOKIT_EXPORTED`` in its script.

    If firewalls or NAT prevent some pairs of ranks from connecting, ``all_reduce``, ``all_gather``, ``broadcast`` and
    ``barrier`` of ``torch.distributed`` are routed over the working links. These calls then block. Other collectives
    need a group whose ranks can all connect, created without a ``backend`` argument.

    Parameters
    ----------
    backend : {"auto", "gloo", "nccl"}
        The default is NCCL if each rank has a GPU of its own and all pairs of ranks can connect, and gloo otherwise.
    timeout : float, optional
        Seconds to wait for other ranks. Default: 1800, or 600 on GPUs. Within this time, ranks that wait for a killed
        rank or a dead host raise an error that names it. With NCCL, the error may be NCCL's own.

    Raises
    ------
    InputError
        If some rank cannot be reached even through other ranks.

    Notes
    -----
    A task's ``multiprocessing`` children need ``WORLD_SIZE=1`` or a group of their own. In a shell of ``srun --pty``
    with several tasks, start a script with ``srun --overlap`` or ``WORLD_SIZE=1``. Under other launchers, such as
    Cray's or Flux, the mixer stops and names the variables to set.

    Examples
    --------
    >>> init_process_group("gloo")
    """
    if backend not in ("auto", "gloo", "nccl"):
        raise InputError(f"the backend must be 'auto', 'gloo' or 'nccl'; got {backend!r}")
    if timeout is not None and not (isinstance(timeout, int | float) and 0 < timeout < float("inf")):
        raise InputError(f"timeout must be a number of seconds above 0; got {timeout!r}")
    if dist.is_initialized():
        _warn_of_other_backend(backend)
        return
    join_launcher(torch.device("cuda" if torch.cuda.is_available() else "cpu"), timeout)
    if count_ranks() == 1:
        exported.remove_inherited()
        return
    if "RANK" not in os.environ:  # this happens in the processes that Lightning launches itself
        raise InputError(
            "WORLD_SIZE is set, and RANK is not; start the script with torchrun. Under srun or mpirun, unset "
            "WORLD_SIZE, or make it the number of tasks"
        )
    device = torch.device("cpu")
    if torch.cuda.is_available():
        device = torch.device("cuda", int(os.environ.get("LOCAL_RANK", "0")) % torch.cuda.device_count())
        torch.cuda.set_device(device)
    with reporting_long_waits():
        _create_process_group(device, backend, timeout)


def _warn_of_other_backend(asked: str) -> None:
    backends = sorted(set(backends_of(None).values()))
    if asked != "auto" and asked not in backends:
        warn(f"the backend {asked!r} is not used, because a process group with {' and '.join(backends)} exists already")


def join_launcher(place: torch.device, timeout: float | None = None) -> None:
    """Under srun or mpirun, make the tasks the ranks of one run. `place` is the model's device."""
    join_tasks(timeout or DEFAULT_TIMEOUTS[mixing_device(place).type], lambda line: logger.info(f"topokit: {line}"))
    if not dist.is_initialized() and count_ranks() == 1:
        refuse_separate_tasks()


def _create_process_group(device: torch.device, backend: str = "auto", timeout: float | None = None) -> None:
    install_error_hook()
    make_group(device, backend, timeout or DEFAULT_TIMEOUTS[device.type])
    _destroy_at_exit(device)


def _destroy_at_exit(device: torch.device) -> None:
    """Destroy the default group at exit, unless the script has done so. NCCL warns of a group that is left."""
    group = weakref.ref(dist.group.WORLD)
    ends = Event()

    def destroy() -> None:
        ends.wait()
        # After an uncaught exception, the peers may be in any operation, and the launcher should hear of it at once.
        if dist.is_initialized() and dist.group.WORLD is group() and not hasattr(sys, "last_value"):
            if device.type == "cuda":
                torch.cuda.set_device(device)  # each thread has a current device of its own
            destroy_default_group()

    def end() -> None:
        ends.set()
        if group() is not None:
            thread.join(EXIT_TIMEOUT_SECONDS)

    # NCCL may wait for a peer forever, so a thread makes the call. Python 3.12 cannot start one during the exit.
    thread = Thread(target=destroy, name="topokit: exit", daemon=True)
    thread.start()
    weakref.finalize(dist.group.WORLD, end)  # unlike with atexit, this follows the finalizers of the mixers


def gossip_world(mesh: DeviceMesh | None, place: torch.device) -> World:
    """Return the `World` of the ranks that gossip: those of the one-dimensional `mesh`, or by default all ranks.

    `place` is the model's device. The default process group is created if necessary. Without a launcher, the world has
    a single rank.
    """
    device = mixing_device(place)
    if mesh is None and not dist.is_initialized():
        if count_ranks() == 1:
            return World(device=device)
        _create_process_group(device)  # picks NCCL on GPUs, unless ranks share a GPU
    if mesh is not None and mesh.ndim != 1:
        names = ", ".join(mesh.mesh_dim_names or ())
        raise InputError(f"mesh has {mesh.ndim} axes ({names}); pass the one along which ranks gossip: mesh[NAME]")
    group = mesh.get_group() if mesh is not None else dist.group.WORLD
    assert group is not None
    if device.type == "cpu" and dist.get_world_size(group) > 1 and "cpu" not in backends_of(group):
        backends = ",".join(f"{kind}:{backend}" for kind, backend in backends_of(group).items())
        raise InputError(
            f"a model whose first parameter is on {place.type} is mixed on the CPU, and the process group has no "
            f'backend for the CPU; add one, as in torch.distributed.init_process_group("cpu:gloo,{backends}"), or let '
            "the mixer create the process group"
        )
    world = world_of(group, device)
    if world.size > 1:
        report_shared_gpus(device)
    if world.backend == "nccl":  # NCCL needs all ranks in its first operation, and a round may involve only some
        world.sum(torch.zeros(1, device=device))
    return world


def world_of(group: dist.ProcessGroup, device: torch.device) -> World:
    """Return the `World` of a process group."""
    size = dist.get_world_size(group)
    if size == 1:
        return World(device=device)
    if device.type == "cuda":
        current = torch.cuda.current_device()
        if device.index != current:
            raise InputError(
                f"the model is on {device}, and this process works on cuda:{current}; call "
                f"torch.cuda.set_device({device.index}) before the model is moved there"
            )
    backend = "nccl" if backends_of(group).get(device.type) == "nccl" else "gloo"
    return World(dist.get_rank(group), size, device, backend, group=group, routes=reachability_of(group))


def world_of_all_ranks(gossiping: World) -> World:
    """Return the `World` of the default process group. With a mesh, it has more ranks than those that gossip."""
    if not dist.is_initialized() or gossiping.size == dist.get_world_size():
        return gossiping
    assert dist.group.WORLD is not None
    device = torch.device("cpu")
    if "cpu" not in backends_of(None):
        device = torch.device("cuda", torch.cuda.current_device())
    return world_of(dist.group.WORLD, device)


def timeout_of(world: World) -> float:
    """Return the time-out of a world's process group in seconds, or PyTorch's default if the group does not tell."""
    device = world.device if world.backend == "nccl" else torch.device("cpu")
    seconds = None
    with suppress(RuntimeError):  # a group that is written in Python may have no backend
        seconds = torch_private.timeout_of(world.group or dist.group.WORLD, device)
    return seconds or DEFAULT_TIMEOUTS[device.type]


def require_whole(world: World, parameters: Sequence[nn.Parameter]) -> None:
    """Raise `InputError` if a parameter is sharded across the ranks that gossip with each other."""
    ranks = {world.global_rank(rank) for rank in range(world.size)}
    for parameter in parameters:
        for group in shard_groups(parameter):
            if len(ranks & set(dist.get_process_group_ranks(group))) > 1:
                raise InputError(
                    "the model is sharded over the ranks that gossip; shard the model along one axis of a DeviceMesh, "
                    "and pass another axis to the mixer: mesh=mesh[NAME]"
                )


def require_same_node_order(orders: Sequence[tuple[int, ...]]) -> None:
    """Raise `InputError` unless the ranks that share a model all have the same `World.order`."""
    if len(set(orders)) > 1:
        raise InputError(
            f"ranks that share a model play different nodes; give them the same node= or {NODE_ENV_VARIABLE}"
        )


def sum_over_shards(parameters: Sequence[nn.Parameter], device: torch.device, number: float) -> float:
    """Return the sum of `number` over the ranks that hold the shards of a model. All of them call this together."""
    for group in shard_groups(*parameters):
        total = torch.tensor(number, dtype=torch.float64, device=device)
        dist.all_reduce(total, group=group)
        number = float(total)
    return number


def shard_groups(*parameters: Any) -> list[dist.ProcessGroup]:
    """Return the process group of each mesh axis along which the first DTensor among `parameters` is sharded."""
    parameter: Any = next((each for each in parameters if hasattr(each, "placements")), None)
    placements = enumerate(getattr(parameter, "placements", ()))
    return [parameter.device_mesh.get_group(axis) for axis, placement in placements if not placement.is_replicate()]


def reroute_trees_around_firewalls(world: World, schedule: Schedule) -> Schedule:
    """Return `schedule`, or if it has trees and some ranks cannot connect, trees that use only the working links."""
    if schedule.trees is None or world.routes is None:
        return schedule
    return Schedule.of(Trees(shallowest_trees(world.size, world.linked)), provenance={"topology": TREE_PACKING})


def require_links(world: World, schedule: Schedule) -> None:
    """Raise `InputError` if the schedule sends messages between two ranks that cannot connect."""
    if world.routes is None:
        return
    pairs = communicating_pairs(schedule)
    if pairs is None:
        pairs = [world.routes.blocked_pair()]
    for one, other in pairs:
        if not world.linked(one, other):
            low, high = sorted(map(world.process_of, (one, other)))
            raise InputError(
                f"{schedule.name} needs a connection between ranks {low} and {high}, which a "
                f"firewall or NAT blocks; use \"{TREE_PACKING}\", the outer step 'diloco' or 'isoloco', or a schedule "
                "from `topokit design --links` with the links file that `topokit measure` writes"
            )
