"""Connect the ranks of a run of `topokit train`: choose each rank's device, and open its `World`.

A run that stops at the first failure names the lost rank. To find it, the remaining ranks look at their connections to
each other, and check in at the key-value store (a roll call).
"""

from __future__ import annotations

import os
import socket
import time
import uuid
from collections.abc import Collection, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from stat import S_ISSOCK

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore, Store, TCPStore  # type: ignore[attr-defined]

from topokit.errors import InputError
from topokit_trainer.common import torch_private
from topokit_trainer.common.default_device import replacing_default_device
from topokit_trainer.common.logger import logger
from topokit_trainer.common.notes import Note
from topokit_trainer.common.precision import tf32
from topokit_trainer.common.ranks.default_group import backends_of, count_ranks, destroy_default_group, make_group
from topokit_trainer.common.ranks.error_file import install_error_hook
from topokit_trainer.common.ranks.exported import has_own_rank
from topokit_trainer.common.ranks.interfaces import check_interface
from topokit_trainer.common.ranks.launchers import JOIN_TIMEOUT_SECONDS
from topokit_trainer.common.ranks.liveness import Liveness
from topokit_trainer.common.ranks.peers import POLL_SECONDS
from topokit_trainer.common.ranks.rendezvous import join_tasks
from topokit_trainer.common.ranks.routed_group import reachability_of
from topokit_trainer.common.ranks.run_store import FAILURE_KEY, gather, open_store
from topokit_trainer.common.ranks.waits import format_ranks
from topokit_trainer.common.ranks.world import (
    CollectiveFailedError,
    PeerLostError,
    World,
    backend_error_reason,
    collective,
    using_store,
)
from topokit_trainer.runner.config.option_values import WORKER_VARIABLE
from topokit_trainer.runner.config.train_config import TrainConfig
from topokit_trainer.runner.folder.rank_lock import locking_folder_for_ranks
from topokit_trainer.runner.ranks.threads import using_threads

ROLL_CALL_SECONDS = 3.0  # seconds to wait for a lost rank's process to exit, and for the other ranks to check in
NO_ANSWER = "not answer"


def configured_device(config: TrainConfig) -> torch.device:
    """Return the configured device. The device has an index only if the configuration specifies one, as in cuda:1."""
    available = torch.cuda.is_available()
    # NumPy computes the gradients of a problem, so a GPU would only add copies.
    name = config.device
    if name == "auto":
        name = "cuda" if available and not config.problem else "cpu"
    try:
        device = torch.device(name)
    except RuntimeError as error:
        raise InputError(f"--device {name!r} is not a device; use 'cpu', 'cuda' or 'cuda:N'") from error
    if device.type == "cuda" and not available:
        raise InputError("--device cuda: this machine or this PyTorch has no CUDA; use 'cpu'")
    if device.type == "cuda" and (device.index or 0) >= torch.cuda.device_count():
        raise InputError(f"--device {name}: there are {torch.cuda.device_count()} CUDA devices, numbered from 0")
    if device.type not in ("cpu", "cuda"):
        raise InputError(f"--device {name} is not supported; use 'cpu' or 'cuda'")
    return device


def _device_of_rank(config: TrainConfig) -> torch.device:
    device = configured_device(config)
    if device.type == "cuda" and device.index is None:
        local = os.environ.get("LOCAL_RANK")
        if local is None:
            index = torch.cuda.current_device()
        else:
            index = int(local) % torch.cuda.device_count()
        device = torch.device("cuda", index)
    return device


def describe_device(config: TrainConfig, world: World, nodes: int) -> list[str]:
    """Say which device this rank uses, and how to use the machine's idle GPUs, unless the user has picked one."""
    if world.device.type != "cuda":
        return [f"device: {world.device}"]
    if world.size > 1:
        whose = f" on rank {world.rank} of {world.size}"
    else:
        whose = ""
    lines = [f"device: {world.device} ({torch.cuda.get_device_name(world.device)}){whose}"]
    gpus = torch.cuda.device_count()
    usable = min(gpus, nodes)
    if world.size < usable and ":" not in config.device and WORKER_VARIABLE not in os.environ:
        lines.append(
            Note(
                f"this run uses {world.size} of {gpus} GPUs; pass --processes {usable}, or start a script with "
                f"torchrun --nproc-per-node {usable}"
            )
        )
    return lines


@contextmanager
def open_world(config: TrainConfig, grouped: bool = True) -> Iterator[World]:
    """Connect this process to the other ranks, and yield its `World`.

    The program's existing process group is used if there is one. Otherwise a group is created from the launcher's
    environment variables. With neither, the world has one rank and no process group. A single launched rank also gets
    no process group, unless a backend is requested.

    With ``grouped=False``, the ranks share only the store, so that each can leave and rejoin independently.

    The run's folder is locked until the block ends.
    """
    with _connect_ranks(config, grouped) as world, locking_folder_for_ranks(config.out, world):
        yield world


@contextmanager
def _connect_ranks(config: TrainConfig, grouped: bool) -> Iterator[World]:
    install_error_hook()
    device = _device_of_rank(config)
    has_group = dist.is_initialized()
    size = count_ranks()
    if size > 1:  # a batch script may export WORLD_SIZE, and leave the ranks to srun
        join_tasks(config.timeout or JOIN_TIMEOUT_SECONDS, logger.info)
    is_launched = has_group or (has_own_rank() and "MASTER_ADDR" in os.environ)
    with ExitStack() as restore:
        if device.type == "cuda":
            restore.enter_context(torch.cuda.device(device))
        restore.enter_context(replacing_default_device(device))
        restore.enter_context(using_threads(config))
        if config.tf32:  # PyTorch's convolutions use it by default
            restore.enter_context(tf32(torch.backends.cuda.matmul, is_allowed=True))
        if size == 1 and not (is_launched and config.backend != "auto"):
            yield World(device=device)
        elif not grouped:
            check_interface()
            open_run_store = _open_existing_store if has_group else open_store
            store = open_run_store(config.timeout_on(device.type))
            rank = dist.get_rank() if has_group else int(os.environ["RANK"])
            yield World(rank, size, device, store=store)
        else:
            group = _use_existing_group if has_group else _create_group_from_env
            with group(config, device) as world:
                timeout = None
                if has_group:
                    timeout = torch_private.timeout_of(dist.group.WORLD, device)
                with watch_ranks(world, timeout or config.timeout_on(device.type)) as watched:
                    yield watched


@contextmanager
def _create_group_from_env(config: TrainConfig, device: torch.device) -> Iterator[World]:
    before = tcp_connections()
    if config.on_failure == "reweight":
        needs_all = "--on-failure reweight"
    else:
        needs_all = ""
    world = make_group(device, config.backend, config.timeout_on(device.type), needs_all)
    failed = True
    try:
        yield replace(world, connections=tcp_connections([int(os.environ["MASTER_PORT"])]) - before)
        failed = False
    finally:
        # There is no process group if ranks were lost and the survivors could not create a new one. After an error,
        # destroying an NCCL group may block on ranks that are gone, which would hide the error.
        if dist.is_initialized() and not (failed and world.backend == "nccl"):
            destroy_default_group()


@contextmanager
def _use_existing_group(config: TrainConfig, device: torch.device) -> Iterator[World]:
    """Yield the `World` of the process group that the user's program has created, without changing the group."""
    backends = backends_of(None)
    backend = backends.get(device.type)
    if backend is None:
        raise InputError(
            f"the process group of this program does not support tensors on --device {device.type}; use --device "
            f"{' or '.join(backends)}, or another backend in init_process_group"
        )
    if config.backend not in ("auto", backend):
        raise InputError(
            f"--backend {config.backend} cannot be set in a program whose process group has {backend}; omit it, or "
            "pass it to init_process_group"
        )
    default = TrainConfig().timeout_on("cpu")  # the settings of a stored run may spell it out
    if config.timeout not in (None, default, torch_private.timeout_of(dist.group.WORLD, device)):
        raise InputError(
            f"--timeout {config.timeout:g} cannot be set in a program whose process group has its own time-out; omit "
            "it, or pass it to init_process_group"
        )
    if config.on_failure == "reweight":
        raise InputError(
            "--on-failure reweight creates new process groups when ranks are lost, but this program has created its "
            "own process group; omit either init_process_group or --on-failure"
        )
    store = _open_existing_store(config.timeout_on(device.type))
    yield World(dist.get_rank(), dist.get_world_size(), device, backend, store, routes=reachability_of(None))


def _open_existing_store(timeout: float) -> Store:
    """Open the store of the program's process group, with a new key prefix for this run. All ranks must call this."""
    run = [uuid.uuid4().hex]
    with collective("a barrier"):
        dist.broadcast_object_list(run)
    store = torch_private.default_store()
    while isinstance(store, PrefixStore):
        store = store.underlying_store
    if isinstance(store, TCPStore):  # open a second connection, separate from the process group's
        store = TCPStore(store.host, store.port, wait_for_workers=False, timeout=timedelta(seconds=timeout))
    return PrefixStore(f"topokit {run[0]}", store)


def duplicate_socket(descriptor: int) -> socket.socket:
    """Return a second handle of a socket that other code owns, without changing that socket. Linux only."""
    # Without this flag, Python applies `socket.setdefaulttimeout`, which makes the owner's socket non-blocking too.
    return socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=os.dup(descriptor))


def tcp_connections(besides: Collection[int] = ()) -> frozenset[int]:
    """Return the file descriptors of this process's TCP connections, skipping the ports in `besides`. Linux only."""
    descriptors = set()
    for descriptor in (int(path.name) for path in Path("/proc/self/fd").glob("*")):
        with suppress(OSError):
            if not S_ISSOCK(os.fstat(descriptor).st_mode):
                continue
            with duplicate_socket(descriptor) as connection:
                is_stream = connection.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE) == socket.SOCK_STREAM
                tcp = is_stream and connection.family in (socket.AF_INET, socket.AF_INET6)
                if tcp and connection.getpeername()[1] not in besides and connection.getsockname()[1] not in besides:
                    descriptors.add(descriptor)
    return frozenset(descriptors)


@contextmanager
def watch_ranks(world: World, timeout: float) -> Iterator[World]:
    """Yield the world with its `Liveness`, inside `explain_failures`. `timeout` is that of the process group."""
    store = world.store
    assert store is not None
    with closing(Liveness(world.rank, timeout)) as liveness:
        world = replace(world, liveness=liveness)
        with explain_failures(world):
            # NCCL needs all ranks in its first collective, before any point-to-point message. Reading the result waits
            # for late ranks here, because the store may have a shorter time-out.
            world.sum(torch.zeros(1, device=world.device)).cpu()
            with using_store("exchanging addresses"):
                addresses = gather(store, "listens", world.rank, world.size, liveness.address)
            liveness.connect(addresses, store)
            yield world


@contextmanager
def explain_failures(world: World) -> Iterator[None]:
    """Wrap a run so that its errors name their cause.

    If a rank is lost, the raised error says which one. If this rank fails, its reason is put in the store for the other
    ranks. Only the first cause is stored, so that a rank that exits because of another's failure is not blamed.
    """
    store = world.store
    assert store is not None
    try:
        yield
    except PeerLostError as error:
        try:
            cause = store.compare_set(FAILURE_KEY, "", _find_failure_cause(world, store, error.late)).decode()
        except RuntimeError:
            cause = "the launcher, or the rank that hosted the rendezvous store, is lost"
            if world.liveness is not None and (lost := world.liveness.lost_after_error()):
                cause = _describe_lost_ranks(lost)
        message = error.sentence(cause)
        if error.late and cause.endswith(NO_ANSWER):
            message += "; if a rank is only slow, raise --timeout"
        raise CollectiveFailedError(message) from error
    except BaseException as error:
        with suppress(RuntimeError):  # the store may be gone, if rank 0 hosted it and has exited
            store.compare_set(FAILURE_KEY, "", f"rank {world.rank}: {backend_error_reason(error)}")
        raise


def _find_failure_cause(world: World, store: Store, timed_out: bool) -> str:
    """Describe the cause of a failure: the ranks whose processes have exited, or else the ranks that do not answer."""
    store.set(f"here {world.rank}", "")
    until = time.monotonic() + ROLL_CALL_SECONDS
    silent = [rank for rank in range(world.size) if rank != world.rank]
    while silent and time.monotonic() < until and not store.check([FAILURE_KEY]):
        if world.liveness is not None:
            ended = world.liveness.lost() or world.liveness.left()  # a rank may have left because another was lost
            if dead := [rank for rank in silent if rank in ended]:
                return _describe_lost_ranks(dead)
        silent = [rank for rank in silent if not store.check([f"here {rank}"])]
        time.sleep(POLL_SECONDS)
    if silent:
        verb = "do" if len(silent) > 1 else "does"
        return f"{format_ranks(silent)} {verb} {NO_ANSWER}"
    if timed_out:
        return "a rank took longer than --timeout"
    return "a connection between ranks broke"


def _describe_lost_ranks(ranks: list[int]) -> str:
    verb = "are" if len(ranks) > 1 else "is"
    return f"{format_ranks(ranks)} {verb} lost"
