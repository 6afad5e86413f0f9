"""Convert what released versions have stored to today's form, once, when it is read.

======  ================================================================================================================
0.1.0   `GossipMixer` states of version 1; elastic checkpoints without a rank; logs of protocol 1
0.2.0   `GossipMixer` states of version 1; elastic checkpoints with settings as text; logs of protocols 2 and 3
0.3.0   elastic checkpoints with hashes of quantized weights, or with a topology that is now refused; logs of protocol 4
0.3.0   split batches without the state of their sampler
0.4.0   plans of a split batch without a phase
0.9.0   `GossipMixer` states without the number of their process
0.10.0  drift corrections without their scale and gain
0.12.0  `GossipMixer` states with only the hash and the name of their schedule
0.16.0  `GossipMixer` states of version 2; elastic checkpoints without a version; no attributes with unsaved buffers
0.17.0  elastic checkpoints of version 1 and logs of protocol 9, in which a topology has the rounds that it had in 0.4
======  ================================================================================================================

Each row names the last release that wrote such files. Their runs continue with today's arithmetic and trees. A field
that an old log lacks has a default in `SiteReport`.
"""

from __future__ import annotations

import re
from ast import literal_eval
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from topokit.convergence.drift import drift_rule
from topokit.errors import InputError, count
from topokit.network.strategies import LOCAL
from topokit.schedule import Schedule
from topokit.schedule.compat import is_hash_of
from topokit.schedule.recipe import recipe_of, with_recipe
from topokit_trainer.common.averaging.interface import Averaging
from topokit_trainer.common.logger import warn
from topokit_trainer.common.outer import OuterSteps
from topokit_trainer.common.parameters.rows import real_values, writable_view
from topokit_trainer.common.ranks.raw_bytes import as_bytes
from topokit_trainer.common.ranks.world import World
from topokit_trainer.compat.released_schedules import as_designed_by_old_release, old_schedules_of_sites
from topokit_trainer.mixer.agreement import Description, short_hash
from topokit_trainer.mixer.combinations import combine, way_on_sites
from topokit_trainer.mixer.description import quantized_parameters
from topokit_trainer.mixer.fingerprints import digest, plain_tensors
from topokit_trainer.mixer.replica import Replica
from topokit_trainer.mixer.sampling import RandomStates
from topokit_trainer.mixer.settings import EVERY, Settings, check_resumed, outer_values
from topokit_trainer.mixer.state_keys import unpacked

GOSSIP_STATE_VERSION = 3
ELASTIC_CHECKPOINT_VERSION = 2
OLDEST_REPLAYED_PROTOCOL = 8
LAST_PROTOCOL_WITH_OTHER_AUTO = 8
LAST_PROTOCOL_WITH_OLD_SCHEDULES = 9
MOST_EXPECTED_SITES = 16  # an old run that grows beyond this number, and beyond its size, gets today's schedules
LINKS_FILE_KEY = "links file"
MAX_DIFFERING_CODE_FRACTION = 1e-3  # the fraction of a quantized tensor that another kernel may round differently
RENAMED_VERSION_1_SETTINGS = {
    "every": EVERY,
    "outer": "outer step",
    "fragments": "outer fragments",
    "overlap": "outer overlap",
    "mix_momentum": "outer mix_momentum",
}


def upgrade_gossip_state(
    state: dict[str, Any], schedule: Schedule | None, replica: Replica, world: World
) -> dict[str, Any]:
    """Convert the state for a `GossipMixer` with these arguments. Its entry ``"outer"`` needs `upgrade_outer_state`."""
    version = state.get("version", 1)
    if version > GOSSIP_STATE_VERSION:
        raise InputError(f"the mixer's state has version {version}; load it with the newer topokit that saved it")
    if version == GOSSIP_STATE_VERSION:
        return state
    if version == 1:
        state = _upgrade_version_1(state)
    state = {"schedule file": None, "shrinks hubs": False} | with_node_and_process(state, world)
    state["unsaved buffers"] = replica.unsaved.state_dict()  # they stay as the script has set them
    if state["compressed"]:
        state["compressed"] = {"errors of function": {}} | state["compressed"]
    settings = replica.settings
    state["settings"] = {"correct_drift": False, "rounds_per_step": 1} | state["settings"]
    if settings.split_batch:
        state["split"] = _upgrade_split(state, world.size)
    if schedule is not None:
        state |= _schedule_entries(state, schedule)
        if settings.correct_drift and state.get("drift") and "rule" not in state["drift"]:
            rule = drift_rule(schedule.rule, schedule.name, scale_weights=settings.scale_weights)
            state["drift"] = state["drift"] | {"rule": rule.to_dict() | {"scale_weights": settings.scale_weights}}
    return state


def with_node_and_process(state: dict[str, Any], world: World) -> dict[str, Any]:
    """Return a `GossipMixer`'s state with both numbers. Where one is missing, the ranks played the nodes in order."""
    rank = state.get("rank", world.process)
    return {"rank": rank, "process": rank} | state


def _schedule_entries(state: dict[str, Any], own: Schedule) -> dict[str, Any]:
    """Return the entries with which a mixer on `own` continues a state that has only a hash and a name."""
    if is_hash_of(own, state["schedule"]):
        return {"schedule": own.content_hash}
    if state["schedule file"] or not state.get("began before 0.14", True) or state["name"] != own.name:
        return {}
    recipe = recipe_of(own)
    if recipe is None and own.round(0).numerator is not None:  # every version has computed the same fractions
        return {}
    released = as_designed_by_old_release(own)
    if recipe is not None and is_hash_of(released, state["schedule"]):
        return {"schedule file": with_recipe(released, *recipe.inputs).dumps()}
    warn(
        f"an older release saved the state with other weights or links, {state['name']}, and it holds only their "
        f"hash. Solvers and searches differ between processors and versions, so the run continues with this "
        f"mixer's {own.name}; check that its graph and its options are those of the saved run"
    )
    return {"schedule": own.content_hash}


def _upgrade_split(state: dict[str, Any], ranks: int) -> dict[str, Any]:
    """Return the entry ``"split"``. A run of 0.3 has only speeds. It goes on with local steps, and a new sampler."""
    if state.get("split"):
        return upgrade_split_plan(state["split"])
    speeds = state.get("speeds") or [1.0] * ranks
    return {"paces": [[speed, 0] for speed in speeds], "plan": None, "order": None}


def _upgrade_version_1(state: dict[str, Any]) -> dict[str, Any]:
    settings = {RENAMED_VERSION_1_SETTINGS.get(name, name): value for name, value in state.get("settings", {}).items()}
    missing: dict[str, Any] = {
        "name": None,
        "outer": None,
        "loaded": None,
        "weights": None,
        "updates": {},
        "unfrozen": [],
    }
    return missing | state | {"parameters": settings.pop("parameters", None), "settings": settings}


def upgrade_split_plan(state: dict[str, Any]) -> dict[str, Any]:
    """Convert the entry ``"plan"``. Phases that 0.4 stored alike, such as "train" and "calibrate", continue alike."""
    old = state.get("plan")
    if old is None or "phase" in old:
        return state

    def copy_entries(*keys: str) -> dict[str, Any]:
        return {key: old[key] for key in keys}

    plan = copy_entries("way", "first", "steps", "counts", "compressor", "every", "is_exact", "last_work")
    if old["way"] == LOCAL:
        plan["phase"] = "local"
    elif old["probes"]:
        plan["phase"] = "probe"
    elif not old["steps"]:
        plan["phase"] = "wait"
    elif old["doubts"]:
        plan["phase"] = "confirm"
    else:
        plan["phase"] = "train"
    plan["is_settled"] = bool(old["told"])
    plan["broadcast"] = {"source": old["donor"], "receivers": old["takers"], **copy_entries("behind", "drifted")}
    plan["measured"] = {"since": old["measured_since"]}
    plan["measured"] |= copy_entries("linked", "latency", "transfer", "codec", "failures")
    return state | {"plan": plan}


def upgrade_outer_state(state: dict[str, Any], outer: OuterSteps) -> dict[str, Any]:
    """Convert a state of `outer`, whose exchange in progress may lack some entries."""
    state = {"errors": []} | state
    exchange = state["under way"]
    if exchange is None:
        return state
    if isinstance(exchange, tuple | list):
        exchange = _upgrade_exchange_of_0_1(state, outer)
    nodes = exchange.get("nodes", outer.nodes)
    return state | {"under way": {"still": [], "nodes": nodes, "effective nodes": nodes} | exchange}


def _upgrade_exchange_of_0_1(state: dict[str, Any], outer: OuterSteps) -> dict[str, Any]:
    """Convert an exchange that consists of what was sent, and of what averaging changes in it."""
    steps, fragment, sent, before, changes = state["under way"]
    momentum = outer.fragments[fragment].views_of(state["kept"])
    momentum_changes = changes[len(sent) :]
    return {
        "steps": steps,
        "fragment": fragment,
        "values": [x + change for x, change in zip(sent, changes, strict=False)],
        "momentum": [x.to(change.device) + change for x, change in zip(momentum, momentum_changes, strict=False)],
        "sent": sent,
        "before": before,
    }


def require_replayable(protocol: int, current_protocol: int) -> None:
    """Raise `InputError` if a run of that elastic protocol has computed other bits than this version would."""
    if protocol < OLDEST_REPLAYED_PROTOCOL:
        raise InputError(
            f"the log has rounds of protocol {protocol}, whose arithmetic this version no longer has; replay it with "
            "topokit 0.16.0. 'topokit sites' still shows the log, and the run's checkpoints still resume"
        )
    if protocol > current_protocol:
        raise InputError(f"the log has rounds of protocol {protocol}; replay it with the newer topokit that wrote it")


def advice_on_failed_replay(protocol: int) -> str:
    """Return what to add to the error of a replay whose parameters differ from a log of that protocol."""
    if protocol > LAST_PROTOCOL_WITH_OTHER_AUTO:
        return ""
    return ". An earlier version wrote this log, and its outer='auto' took other steps; try topokit 0.16.0"


def schedules_of_log(protocol: int, topology: str, settings: Settings, sites: int) -> list[str]:
    """Return the files of the schedules that a run of this protocol and so many sites used instead of today's."""
    if protocol > LAST_PROTOCOL_WITH_OLD_SCHEDULES or way_on_sites(topology, settings) != "round":
        return []
    return old_schedules_of_sites(topology, sites)


def upgrade_elastic_checkpoint(checkpoint: dict[str, Any], replica: Replica, own: Description) -> dict[str, Any]:
    """Convert a checkpoint for the site that has `replica` and the description `own`.

    Raise `InputError` if the checkpoint does not fit, because its tensors cannot be converted then.
    """
    version = checkpoint.get("version", 0)
    if version > ELASTIC_CHECKPOINT_VERSION:
        raise InputError(f"the checkpoint has version {version}; load it with the newer topokit that saved it")
    if version == ELASTIC_CHECKPOINT_VERSION:
        return checkpoint
    if version == 0:
        checkpoint = _upgrade_checkpoint_without_version(checkpoint, replica, own)
    topology = str(own.settings["topology"])
    sites = max(len(checkpoint["shares"]["dealt"]), MOST_EXPECTED_SITES)
    schedules = schedules_of_log(LAST_PROTOCOL_WITH_OLD_SCHEDULES, topology, replica.settings, sites)
    return checkpoint | {"schedules": schedules}


def _upgrade_checkpoint_without_version(
    checkpoint: dict[str, Any], replica: Replica, own: Description
) -> dict[str, Any]:
    checkpoint = {"plan": None, "order": None, "shard": None} | checkpoint
    if replica.settings.split_batch and checkpoint["order"] is None:
        checkpoint["order"] = RandomStates.seeded().dumps()  # each site converts its own file, and all must agree
    if "description" in checkpoint:
        if checkpoint["outer"] and replica.outer is not None:
            checkpoint["outer"] = upgrade_outer_state(checkpoint["outer"], replica.outer)
        description = checkpoint["description"]
        settings = _replace_refused_topology(description["settings"], replica.settings, own)
        checkpoint = checkpoint | {"description": description | {"settings": settings}}
        checkpoint["extra"] = _upgrade_unsaved_buffers(checkpoint["extra"], replica)
        return _drop_old_quantized_hashes(upgrade_split_plan(checkpoint), replica, own)
    assert replica.tensors.model is not None
    assert replica.outer is not None
    settings = _replace_refused_topology(_parse_text_settings(checkpoint["settings"], own), replica.settings, own)
    check_resumed(settings, own.settings | {"model": _describe_model_layout(replica.tensors.model, own)})
    missing: dict[str, Any] = {"rank": None, "unfrozen": [], "extra": {}, "lost at": {}, "updates": {}}
    current: dict[str, Any] = missing | checkpoint | {"description": own.model_dump()}
    current["outer"] = upgrade_outer_state(checkpoint["outer"], replica.outer)
    current["frozen"] = [x for x in checkpoint["frozen"] if isinstance(x, str) or x.numel()]  # 0.1 saved empty ones too
    _, _, local_steps, _, _, *used_batches = checkpoint["position"]
    if not used_batches:  # each step had one batch
        current["position"] = [*checkpoint["position"], local_steps]
    _require_same_quantized_weights(current["frozen"], replica)
    _move_unsaved_buffers(current, replica)
    if "rank" not in checkpoint and current["outer"]["under way"] is not None:
        _finish_exchange_of_weights(current, replica.outer)
    return current


def _replace_refused_topology(saved: dict[str, Any], settings: Settings, own: Description) -> dict[str, Any]:
    """Replace a topology that sites no longer accept by this site's, if sites average in the same way on both."""
    before = saved["topology"]
    current = str(own.settings["topology"])
    if before == current or way_on_sites(before, settings) != way_on_sites(current, settings):
        return saved
    try:
        combine(before, settings, "sites")
    except InputError:
        warn(f"the checkpoint's topology {before!r} is refused with these settings; the run resumes on {current!r}")
        return saved | {"topology": current}
    return saved


def outer_method_of(checkpoint: dict[str, Any]) -> str | None:
    """Return the outer method of an elastic checkpoint of any version, or None if it records none."""
    whole = unpacked(checkpoint, "history")
    if "description" in whole:
        method: str | None = whole["description"]["settings"].get("outer step")
        return method
    found = re.search(r"'method': '([\w-]+)'", str(whole.get("settings", {}).get("outer step")))  # a dict as text
    return found[1] if found else None


def _parse_text_settings(texts: Mapping[str, str], own: Description) -> dict[str, Any]:
    settings: dict[str, Any] = {name: texts[name] for name in ("model", "topology", LINKS_FILE_KEY)}
    settings[EVERY] = int(texts["number of local steps"])
    compressor = texts.get("compressor", "none")
    settings["compressor"] = None if compressor == "none" else compressor
    settings["state"] = literal_eval(texts["state"])
    # NumPy 2 writes its numbers as np.float64(0.7).
    outer_step = re.sub(r"np\.\w+\((.*?)\)", r"\1", texts["outer step"])
    settings |= outer_values(literal_eval(outer_step))
    links = {settings[LINKS_FILE_KEY], own.settings[LINKS_FILE_KEY]}
    is_from_0_1 = "compressor" not in texts
    if is_from_0_1 and len(links) > 1 and "none" not in links:
        # The digest covers the parsed network, and 0.1 did not copy missing values from the reverse direction.
        warn(
            "topokit 0.1 saved this checkpoint with different links. Either the links file has changed, or it "
            "lists a pair in one direction only, and its values now apply to both directions. The run resumes "
            "with the current links"
        )
        del settings[LINKS_FILE_KEY]
    return settings


def _describe_model_layout(model: nn.Module, own: Description) -> str:
    size = sum(parameter.numel() for parameter in model.parameters())
    forms = [(x.shape, x.dtype, x.requires_grad) for x in (*model.parameters(), *model.buffers())]
    shards = own.settings["number of shards"]
    assert isinstance(shards, int)
    return f"{size} parameters in {count(shards, 'shard')} (layout {short_hash(repr(forms))})"


def _drop_old_quantized_hashes(checkpoint: dict[str, Any], replica: Replica, own: Description) -> dict[str, Any]:
    """Check the codes instead of the hashes of 0.3, which depend on how the hardware has rounded the scales."""
    description = checkpoint["description"]
    if all(" " in fingerprint for fingerprint in description["quantized"].values()):  # sketches have several numbers
        return checkpoint
    if list(description["tensors"].items()) == list(own.tensors.items()):  # otherwise it is refused for its tensors
        _require_same_quantized_weights(checkpoint["frozen"], replica)
    return checkpoint | {"description": description | {"quantized": {}}}


def _require_same_quantized_weights(frozen: list[Any], replica: Replica) -> None:
    """Refuse the quantized weights of another base model. `frozen` has the codes or their hashes, but no scales."""
    quantized = quantized_parameters(replica.tensors)
    tensors = [(parameter, tensor) for parameter in replica.frozen.values() for tensor in plain_tensors([parameter])]
    for (parameter, tensor), saved in zip(tensors, frozen, strict=True):
        if parameter in quantized and not _quantized_codes_match(saved, tensor):
            raise InputError(
                "the checkpoint has other quantized weights than this model, and not their scales; first load the "
                "pretrained weights that the run began with"
            )


def _quantized_codes_match(saved: Tensor | str, codes: Tensor) -> bool:
    if isinstance(saved, str):
        return saved == digest(codes).hex()
    differs = as_bytes(saved.cpu().contiguous()) != as_bytes(codes.cpu().contiguous())
    return int(differs.count_nonzero()) <= MAX_DIFFERING_CODE_FRACTION * len(differs)


def _move_unsaved_buffers(checkpoint: dict[str, Any], replica: Replica) -> None:
    """Move the buffers that the model's state dict lacks from the entry ``"model"`` to ``"extra"``."""
    stacks = len(checkpoint["outer"]["slow"])
    values = dict(zip(replica.tensors.buffers(), checkpoint["model"][stacks:], strict=True))
    saved = [values[buffer] for buffer in replica.tensors.named_buffers(saved=True).values()]
    unsaved = {name: values[buffer] for name, buffer in replica.tensors.named_buffers(saved=False).items()}
    checkpoint["model"] = [*checkpoint["model"][:stacks], *saved]
    checkpoint["extra"] = _upgrade_unsaved_buffers(checkpoint["extra"] | unsaved, replica)


def _upgrade_unsaved_buffers(extra: dict[str, Any], replica: Replica) -> dict[str, Any]:
    """Convert the entry ``"extra"``, which had each unsaved buffer under its name, without its module's attributes."""
    extra = dict(extra)
    changes: dict[str, Any] = {}
    for name, buffer in replica.tensors.named_buffers(saved=False).items():
        values = extra.pop(name, None)
        if isinstance(values, Tensor) and values.shape == writable_view(real_values(buffer)).shape:
            path, _, attribute = name.rpartition(".")
            change = changes.setdefault(path, {"written": {}, "replaced": {}, "attributes": {}})
            change["written"][attribute] = torch.view_as_complex(values) if buffer.is_complex() else values
    return extra | {"unsaved buffers": changes}


class _FinishedWeightAveraging(Averaging):
    """A placeholder for a finished averaging of weights, as opposed to one of outer gradients."""

    def run(self, *_: Any) -> Iterator[None]:
        yield


@torch.no_grad()
def _finish_exchange_of_weights(checkpoint: dict[str, Any], like: OuterSteps) -> None:
    """Apply the checkpoint's exchange in progress, because 0.1 exchanged weights with every method."""
    stacks = [x.clone() for x in checkpoint["model"][: len(like.slow)]]
    every = like.pace * like.step.fragments
    outer = OuterSteps(like.step, every, stacks, _FinishedWeightAveraging(like.averaging.members), like.layout)
    outer.load_state_dict(checkpoint["outer"])
    outer.finish(stacks)
    checkpoint["outer"] = outer.state_dict()
    checkpoint["model"][: len(stacks)] = stacks
