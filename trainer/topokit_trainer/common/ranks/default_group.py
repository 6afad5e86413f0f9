"""Choose the backend, and create the default process group, even if some pairs of ranks cannot connect."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore  # type: ignore[attr-defined]

from topokit.errors import InputError
from topokit_trainer.common.logger import warn
from topokit_trainer.common.ranks.firewalls import Reachability, probe_connections
from topokit_trainer.common.ranks.interfaces import check_interface, choose_interface
from topokit_trainer.common.ranks.launchers import given_ranks
from topokit_trainer.common.ranks.loopback import (
    GLOO_INTERFACE_VARIABLE,
    LOOPBACK_INTERFACE,
    NCCL_INTERFACE_VARIABLE,
    groups_on_loopback,
    temporary_environment,
)
from topokit_trainer.common.ranks.routed_group import ROUTED_BACKEND, reachability_of, register_backend
from topokit_trainer.common.ranks.run_store import agree_on_run_name, gather, launcher_store
from topokit_trainer.common.ranks.world import World

GLOO_CLEANUP_SECONDS = 0.1  # seconds for gloo's threads to free the tensors of a finished collective
GLOO_FALLBACK_WARNING = (
    "the GPUs communicate with gloo, through host memory, because NCCL needs all ranks to accept connections from each "
    "other, and a firewall or NAT blocks some; if NCCL has another network, name its interface in "
    f"{NCCL_INTERFACE_VARIABLE}"
)


def count_ranks() -> int:
    """Return the number of ranks, from the program's process group or from the launcher's environment."""
    if dist.is_initialized():
        return dist.get_world_size()
    return given_ranks()


def destroy_default_group() -> None:
    """Destroy the default process group."""
    # PyTorch 2.6 joins gloo's threads while it holds the GIL, and deadlocks if one of them still needs the GIL to free
    # a tensor. No call waits for that.
    time.sleep(GLOO_CLEANUP_SECONDS)
    dist.destroy_process_group()


def make_group(device: torch.device, asked: str = "auto", timeout: float = 600.0, needs_all: str = "") -> World:
    """Create the default process group with the backend `asked`, and return its `World`.

    `needs_all` can name a feature that needs all pairs of ranks to be connected. If some pair cannot connect, an
    `InputError` that names this feature is raised.
    """
    base_store = launcher_store(timeout)
    rank = int(os.environ["RANK"])
    size = int(os.environ["WORLD_SIZE"])
    run = agree_on_run_name(base_store, timeout)
    store = PrefixStore(run, base_store)
    backend, why = choose_backend(asked, gather(store, "device", rank, size, _device_name(device)))
    reachability = None
    # The probe tries gloo's addresses, so it says nothing about an interface that the user has chosen for NCCL.
    has_nccl_interface = backend == "nccl" and any(
        gather(store, "interface", rank, size, NCCL_INTERFACE_VARIABLE in os.environ)
    )
    if asked != "nccl" and not has_nccl_interface:
        check_interface()
        choose_interface(store, rank, size)
        reachability = probe_connections(store, rank, size)
    if backend == "nccl" and reachability is not None:
        backend = "gloo"
        why = "through host memory, as some ranks cannot connect"
        if rank == 0:
            warn(GLOO_FALLBACK_WARNING)
    backend_name = backend
    if reachability is not None and not reachability.linked.all():
        _require_routing_support(reachability, needs_all)
        backend_name = register_backend(reachability, store)
    if backend == "nccl" and torch.__version__.startswith("2.7.0"):
        # In this version, `device_id=` turns on NCCL's non-blocking mode, which can hang (pytorch/pytorch#153960).
        # The variable stays set, because groups that are created later read it too.
        os.environ.setdefault("TORCH_NCCL_USE_COMM_NONBLOCKING", "0")
    variables = {}
    if reachability is not None and reachability.hidden[rank]:
        variables[GLOO_INTERFACE_VARIABLE] = LOOPBACK_INTERFACE
    with groups_on_loopback(), temporary_environment(variables):
        dist.init_process_group(
            backend_name,
            # Give the process group its own connection to the store: a blocking wait on a shared connection would lock
            # the group out of the store.
            store=PrefixStore(f"{run} group", launcher_store(timeout)),
            rank=rank,
            world_size=size,
            timeout=timedelta(seconds=timeout),
            device_id=device if backend == "nccl" else None,
        )
    return World(rank, size, device, backend, store, why=why, routes=reachability_of(None))


def _device_name(device: torch.device) -> str:
    """Return a name that is equal for the ranks that NCCL would refuse, because they share a GPU."""
    if device.type == "cpu":
        return "cpu"
    # Compare UUIDs, not indices: if a launcher shows each rank only its own GPU, all have index 0.
    name = f"GPU {torch.cuda.get_device_properties(device).uuid}"
    if host := os.environ.get("NCCL_HOSTID"):  # NCCL compares only the GPUs of one host
        return f"{name} of {host}"
    return name


def _require_routing_support(reachability: Reachability, needs_all: str) -> None:
    if needs_all or torch.__version__ < "2.8":  # before 2.8, gloo always connects all pairs at the start
        one, other = reachability.blocked_pair()
        raise InputError(
            f"ranks {one} and {other} cannot connect, but {needs_all or 'PyTorch before 2.8'} needs all pairs of "
            "ranks to be connected; open the firewall between the two ranks, or do not use "
            f"{needs_all or 'that version'}"
        )


def choose_backend(asked: str, devices: Sequence[str]) -> tuple[str, str]:
    """Choose a backend for the ranks' devices, and return it with the reason for the choice.

    The reason is empty if the user chose the backend, or if no rank has a GPU.

    Examples
    --------
    >>> choose_backend("auto", ["GPU 1", "GPU 2"])
    ('nccl', 'each rank has a GPU of its own')
    >>> choose_backend("auto", ["GPU 1", "GPU 1"])
    ('gloo', 'through host memory, as ranks 0 and 1 share a GPU')
    >>> choose_backend("nccl", ["GPU 1", "cpu"])
    Traceback (most recent call last):
    ...
    topokit.errors.InputError: --backend nccl needs a GPU of its own for each rank, and rank 1 has no GPU; use 'gloo'
    """
    obstacle = ""
    for rank, device in enumerate(devices):
        if device == "cpu":
            obstacle = obstacle or f"rank {rank} has no GPU"
        elif device in devices[:rank]:
            obstacle = obstacle or f"ranks {devices.index(device)} and {rank} share a GPU"
    if asked == "nccl" and obstacle:
        raise InputError(f"--backend nccl needs a GPU of its own for each rank, and {obstacle}; use 'gloo'")
    if asked != "auto":
        return asked, ""
    if not obstacle:
        return "nccl", "each rank has a GPU of its own"
    if set(devices) == {"cpu"}:
        return "gloo", ""
    return "gloo", f"through host memory, as {obstacle}"


def backends_of(group: dist.ProcessGroup | None) -> dict[str, str]:
    """Return the backend of a process group for each type of device."""
    config = dist.get_backend_config(group).replace(ROUTED_BACKEND, "gloo")
    return dict(carrier.split(":") for carrier in config.split(","))
