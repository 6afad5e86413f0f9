"""The keys of `GossipMixer.state_dict`.

They depend only on the mixer's arguments, and the stored files have them. Do not add or remove any, or
``torch.distributed.checkpoint`` cannot load those files. A new entry of a state needs no key, because it is packed.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from topokit.errors import InputError
from topokit.schedule import Schedule
from topokit_trainer.common.ranks.world import World
from topokit_trainer.compat import flattened, formats
from topokit_trainer.gossip.split import name_of
from topokit_trainer.mixer.replica import Replica
from topokit_trainer.mixer.state_keys import KEPT, MOVED, Keys, is_excerpt, packed, unpacked

COMMON_KEYS = ("schedule", "name", "steps", "rounds", "unfrozen", "compressed", "outer", "speeds", "rank")
SETTING_KEYS = ("number of local steps", "outer step", "compressor", "split_batch", "trigger", "message_dtype")
OUTER_SETTING_KEYS = ("outer lr", "outer momentum", "outer fragments", "outer overlap", "outer mix_momentum")
PLAN_KEYS = ("phase", "way", "first", "steps", "compressor", "every", "is_exact", "is_settled")
BROADCAST_KEYS = ("source", "receivers", "behind", "drifted")
MEASUREMENT_KEYS = ("linked", "since", "latency", "transfer", "codec", "failures")
# A state without these fits all shards.
SHARD_SPECIFIC_KEYS = ("outer", "compressed", "messages", "quasi-global", "offsets", "drift")
OTHER_RANK_ERROR = (
    "rank {rank} has loaded the mixer's state of rank {other}, so its own steps would be lost. Each rank must save and "
    "load its own model, optimizer and mixer; Accelerator.save_state writes only those of the main process. To go on "
    "from one rank's checkpoint anyway, load only the model and the optimizer"
)


class StateFormat:
    """Packs and unpacks the states of a mixer. Create it before the first step."""

    def __init__(self, replica: Replica, ranks: int) -> None:
        self._replica = replica
        self._ranks = ranks
        # These change if layers are unfrozen, or if a split batch chooses a compressor.
        self._settings = replica.settings
        self._stacks = len(replica.rows.stacks) if ranks > 1 else 0
        self._errors = 0 if replica.outer is None else len(replica.outer.errors)
        self._step_without_messages: int | None = None

    def pack(self, state: dict[str, Any]) -> dict[str, Any]:
        """Return a group's state with the fixed keys."""
        keys = _keys_of_kind(COMMON_KEYS, KEPT)
        keys |= _keys_of_kind([name for name in ("weights", "acid", "offsets") if name in state], KEPT)
        keys["settings"] = _keys_of_kind(SETTING_KEYS, KEPT)
        if self._settings.outer is not None:
            keys["settings"] = _keys_of_kind(SETTING_KEYS + OUTER_SETTING_KEYS, KEPT)
        if "followed" in state:
            keys["followed"] = {"leader": KEPT}
            keys["updates"] = {"recent": KEPT, "longest": KEPT}
        if "split" in state:
            state = state | {"split": state["split"] | {"is old": False}}  # nothing reads it, but its key must stay
            keys["split"] = _keys_of_kind(("paces", "order", "is old"), KEPT) | {"plan": self._keys_of_plan()}
        if any(map(state.get, SHARD_SPECIFIC_KEYS)):
            state = state | {"shard": self._replica.tensors.shard()}
        return packed(state, keys | self._keys_of_tensors(state), "version")

    def _keys_of_tensors(self, state: dict[str, Any]) -> dict[str, Keys]:
        keys: dict[str, Keys] = {}
        if "loaded" in state:
            keys = _keys_of_kind(("parameters", "loaded"), MOVED)
        if compressed := state["compressed"]:
            keys["compressed"] = {"gamma": KEPT, "replicas": self._keys_of_rows(compressed["replicas"], self._stacks)}
        if outer := state["outer"]:
            rows = self._keys_of_rows(outer["slow"], self._stacks)
            errors = self._keys_of_rows(outer["errors"], self._errors)
            keys["outer"] = {"slow": rows, "kept": rows, "errors": errors, "rounds": KEPT, "under way": MOVED}
        if momentum := state.get("quasi-global"):
            keys["parameters"] = MOVED
            keys["quasi-global"] = {"stacks": self._keys_of_rows(momentum["stacks"], 2 * self._stacks), "rates": KEPT}
        return keys

    def _keys_of_rows(self, tensors: list[Any], at_start: int) -> Keys:
        """Keep a list of rows in its place, unless a new mixer has another number of them, or shorter ones."""
        if len(tensors) == at_start and not self._replica.unfrozen:
            return KEPT
        return _keys_of_kind(map(str, range(at_start)), MOVED) or MOVED

    def _keys_of_plan(self) -> Keys:
        if not self._settings.adapts:
            return MOVED
        ranks = _keys_of_kind(map(name_of, range(self._ranks)), MOVED)
        keys = _keys_of_kind(PLAN_KEYS, MOVED) | {"counts": ranks, "last_work": ranks if self._ranks > 1 else {}}
        return keys | {
            "broadcast": _keys_of_kind(BROADCAST_KEYS, MOVED),
            "measured": _keys_of_kind(MEASUREMENT_KEYS, MOVED),
        }

    def unpack(self, state: dict[str, Any], schedule: Schedule | None, world: World) -> dict[str, Any]:
        """Return the state that the group with this schedule and world loads."""
        self._step_without_messages = None
        whole = unpacked(state, "version")
        if not {"schedule", "steps", "rounds", "compressed"} <= whole.keys():
            raise InputError("the state does not come from GossipMixer.state_dict()")
        self._replica.tensors.require_shard(whole.get("shard"))
        if is_excerpt(state, "version"):
            if flattened.may_lack_messages(whole):
                self._step_without_messages = whole["steps"]
            whole = flattened.complete_partial_state(whole, self._replica)
        else:
            whole = flattened.restore_empty_dicts(whole)
        return formats.upgrade_gossip_state(whole, schedule, self._replica, world)

    def require_saved_messages(self, steps: int) -> None:
        """Refuse to continue an overlapped round whose messages were left in the file."""
        if steps == self._step_without_messages:
            raise InputError(flattened.partial_load_advice("the messages of the round in progress"))


def _keys_of_kind(names: Iterable[str], kind: str) -> dict[str, Keys]:
    return dict.fromkeys(names, kind)
