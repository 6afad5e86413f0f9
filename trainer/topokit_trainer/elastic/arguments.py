"""Validate the arguments of `ElasticMixer`, and collect the settings that must be equal on all sites."""

from __future__ import annotations

import os
import re
import socket
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from hashlib import sha256
from numbers import Integral
from typing import Any

import torch.distributed as dist
from torch import nn

from topokit.errors import InputError, count
from topokit.network import Network
from topokit_trainer.elastic.participant import short_digest
from topokit_trainer.elastic.quorum import NAME
from topokit_trainer.outer import OuterStep
from topokit_trainer.outer.saved_settings import settings_of
from topokit_trainer.transport import encoding


def check_arguments(
    model: Any, topology: Any, state: Sequence[Any], every: Any, seconds: float | None, timeout: float
) -> None:
    """Raise InputError if an argument cannot be used."""
    if not isinstance(model, nn.Module) or not isinstance(topology, str):
        raise InputError("ElasticMixer needs a model and the name of a topology, such as 'one-peer-exponential'")
    if not isinstance(every, Integral) or int(every) < 1:
        raise InputError(f"every is {every!r}; it must be a number of steps, at least 1")
    if not (timeout >= 0.5 and (seconds is None or seconds > 0)):
        raise InputError(
            f"timeout must be at least 0.5, and the argument 'seconds' must be above 0; got {timeout} and {seconds}"
        )
    if int(os.environ.get("WORLD_SIZE", "1")) > 1 and not dist.is_initialized():
        raise InputError(
            "the ranks that one launcher starts form one site and must train one model together: apply DDP or "
            "fully_shard before you create the mixer"
        )
    try:
        encoding.encode([one.state_dict() for one in state])
    except (AttributeError, TypeError) as error:
        raise InputError(
            "state must be a list such as [optimizer, scheduler], and each item's state_dict() may hold only "
            f"tensors, numbers, strings and containers ({error})"
        ) from error


def site_name(given: str | None) -> str:
    """Return the name of this site."""
    name = given or os.environ.get("TOPOKIT_SITE") or socket.gethostname()
    if not re.fullmatch(NAME, name):
        raise InputError(
            f"the site is called {name!r}; a name must start with a letter or digit, and may contain only letters, "
            "digits, '.', '_' and '-'"
        )
    return name


def only_joins(join_only: bool | None) -> bool:
    """Return whether this site must never begin a run."""
    return os.environ.get("TOPOKIT_JOIN_ONLY") == "1" if join_only is None else join_only


def require_none_awaited(min_sites: int, join_only: bool) -> None:
    """Raise `InputError` if a site without a lighthouse is configured to wait for other sites."""
    if min_sites > 1 or join_only:
        wish = "is set to only join an existing run" if join_only else f"is set to wait for {min_sites} sites"
        raise InputError(
            f"this site {wish}, but it has no lighthouse; set TOPOKIT_INVITE, or TORCHFT_LIGHTHOUSE=HOST:PORT"
        )


def common_settings(
    model: nn.Module,
    shards: int,
    topology: str,
    every: int,
    outer: OuterStep,
    compressor: str | None,
    state: Sequence[Any],
    network: Network | None,
) -> dict[str, str]:
    """Return the settings that must be identical on all sites of a run, and in its checkpoints."""
    size = sum(parameter.numel() for parameter in model.parameters())
    layout = short_digest([(x.shape, x.dtype, x.requires_grad) for x in (*model.parameters(), *model.buffers())])
    return {
        "model": f"{size} parameters in {count(shards, 'shard')} (layout {layout})",
        "topology": topology,
        "number of local steps": str(every),
        "outer step": str({name: value for name, value in asdict(outer).items() if name != "offload"}),
        "compressor": settings_of(every, outer, compressor)["compressor"] or "none",
        "state": str([type(one).__name__ for one in state]),
        "links file": _digest_of_links(network) if network else "none",
    }


def require_same_settings(saved: Mapping[str, str], own: Mapping[str, str]) -> None:
    """Raise `InputError` if the settings in a checkpoint differ from this mixer's settings."""
    is_from_0_1 = "compressor" not in saved  # topokit 0.1 had no compressors
    saved = {"compressor": "none", **saved}
    for name, value in own.items():
        if saved.get(name) == value:
            continue
        if is_from_0_1 and name == "links file" and "none" not in (saved.get(name), value):
            # The digest covers the parsed network, and 0.1 did not copy missing values from the reverse direction.
            warnings.warn(
                "topokit 0.1 saved this checkpoint with different links. Either the links file has changed, or it "
                "lists a pair in one direction only, and its values now apply to both directions. The run resumes "
                "with the current links",
                RuntimeWarning,
                stacklevel=3,
            )
            continue
        raise InputError(
            f"the checkpoint's {name} is {saved.get(name)}, and this mixer's is {value}; use the same model and "
            "settings"
        )


def _digest_of_links(network: Network) -> str:
    """Hash the fields of `network` that elastic runs use. Checkpoints store the hash, so it must not change."""
    parts = ", ".join(
        f"{name}={getattr(network, name)!r}" for name in ("hosts", "links", "fabric", "overhead", "sites")
    )
    return sha256(f"Network({parts})".encode()).hexdigest()[:16]
