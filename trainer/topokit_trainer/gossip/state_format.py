"""The keys of `GossipMixer.state_dict`, the schedule in that state, and the one with which a loaded mixer continues.

The keys depend only on the mixer's arguments, and the stored files have them. Do not add or remove any, or
``torch.distributed.checkpoint`` cannot load those files. A new entry of a state needs no key, because it is packed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from topokit.errors import InputError
from topokit.kinds import Teleport
from topokit.matrix.trace import stored_matrices
from topokit.schedule import Schedule
from topokit.schedule.notes import UNKNOWN_DIFFERENCE, describe_difference
from topokit.schedule.recipe import recipe_of
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.same_design import match_by_rule
from topokit_trainer.compat import flattened, formats
from topokit_trainer.gossip.rank_share import name_of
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

SCHEDULE_FILE_KEY = "schedule file"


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


def file_to_save(schedule: Schedule | None) -> str | None:
    """Return the text of a schedule's file, or None if every machine computes the same fractions."""
    if schedule is None:
        return None
    rule = schedule.rule
    if isinstance(rule, Teleport):
        matrices = [W for team in rule.teams for W in team.rounds]
    else:
        matrices = list(stored_matrices(rule.connections() or ()))
    if recipe_of(schedule) is None and all(W.numerator is not None for W in matrices):
        return None
    return schedule.dumps()


def schedule_from_state(state: dict[str, Any]) -> Schedule:
    """Return the schedule that a mixer has saved in its state.

    Parameters
    ----------
    state : dict
        The result of `GossipMixer.state_dict`.

    Raises
    ------
    InputError
        If the state has only the schedule's name and hash. That is so if a formula gives all weights as fractions.

    Examples
    --------
    >>> mixer = GossipMixer(model, schedule_from_state(state))  # doctest: +SKIP
    >>> mixer.load_state_dict(state)  # doctest: +SKIP
    """
    saved = _saved_schedule(unpacked(state))
    if saved is None:
        raise InputError(f"the state holds only the name of its schedule, {state.get('name')}; design that again")
    return saved


def _saved_schedule(state: Mapping[str, Any]) -> Schedule | None:
    if not state.get(SCHEDULE_FILE_KEY):
        return None
    return Schedule.loads(state[SCHEDULE_FILE_KEY], "the schedule in the mixer's state")


def schedule_of_state(state: Mapping[str, Any], own: Schedule) -> Schedule | None:
    """Return the schedule with which a mixer on `own` continues a state, or None if the state has another design."""
    if state["schedule"] == own.content_hash:
        return own
    saved = _saved_schedule(state)
    kept = None if saved is None else match_by_rule(saved, own)
    if kept is None or _fixed_at_creation(kept) != _fixed_at_creation(own):
        return None
    return kept


def require_saved_schedule(state: Mapping[str, Any], own: Schedule | None) -> Schedule | None:
    """Return `schedule_of_state`, or raise `InputError` if there is none."""
    if own is None:
        if state["schedule"] is None:
            return None
        raise _other_schedule_error(state, "none")
    schedule = schedule_of_state(state, own)
    if schedule is None:
        saved = _saved_schedule(state)
        difference = UNKNOWN_DIFFERENCE if saved is None else describe_difference(saved, own)
        raise _other_schedule_error(state, f"{own.name}, and {difference}")
    return schedule


def _other_schedule_error(state: Mapping[str, Any], own_name: str) -> InputError:
    message = (
        f"the state was saved with the schedule {state['name']}, but this mixer has {own_name}; "
        "use the schedule that the run was started with, or begin with a new mixer"
    )
    if state[SCHEDULE_FILE_KEY]:
        message += ". To continue, create the mixer with topokit_trainer.gossip.schedule_from_state(state)"
    return InputError(message)


def _fixed_at_creation(schedule: Schedule) -> tuple[Any, ...]:
    """Return what decides a mixer's method and each rank's node."""
    return schedule.kind, schedule.mixing, schedule.copies, schedule.labels, schedule.placement
