"""Write the averaged model to a file, so that no rank continues before the file is whole."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from topokit_trainer.common.parameters.state_dicts import write_state_dict
from topokit_trainer.common.ranks.world import World
from topokit_trainer.mixer.replica import Replica


class SaveRequest(NamedTuple):
    """The arguments of `Mixer.save_average` that determine the file."""

    path: str | Path
    frozen: bool


def save_model(replica: Replica, request: SaveRequest, all_ranks: World) -> None:
    """Let rank 0 write the model. All ranks call this, and return once the file is whole, or all raise an error."""
    with all_ranks.raising_on_all_ranks():
        state = replica.model_state_dict(frozen=request.frozen)  # on all ranks, because it gathers the shards
        if all_ranks.process == 0:
            write_state_dict(request.path, state)
