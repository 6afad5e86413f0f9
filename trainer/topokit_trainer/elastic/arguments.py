"""Validate the arguments of `ElasticMixer`."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Sequence
from numbers import Real
from typing import Any

import torch.distributed as dist
from torch import nn

from topokit.errors import InputError
from topokit_trainer.common.ranks.launchers import given_ranks
from topokit_trainer.elastic.quorum.reports import NAME
from topokit_trainer.elastic.transfers import encoding

LIGHTEST = 1e-15


def check_arguments(model: Any, state: Sequence[Any], seconds: float | None, timeout: float) -> None:
    """Raise InputError if an argument cannot be used."""
    if not isinstance(model, nn.Module):
        raise InputError(f"the first argument of ElasticMixer must be the model; got a {type(model).__name__}")
    if not (timeout >= 0.5 and (seconds is None or seconds > 0)):
        raise InputError(
            f"timeout must be at least 0.5, and the argument 'seconds' must be above 0; got {timeout} and {seconds}"
        )
    if given_ranks() > 1 and not dist.is_initialized():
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


def checked_weight(weight: float | None) -> float | None:
    """Return a site's weight as a float, or raise `InputError`."""
    if weight is not None and not (isinstance(weight, Real) and LIGHTEST <= weight <= 1 / LIGHTEST):
        raise InputError(
            f"weight is {weight!r}; it must be a number from {LIGHTEST:g} to {1 / LIGHTEST:g}, such as the size of the "
            "site's dataset"
        )
    return None if weight is None else float(weight)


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
