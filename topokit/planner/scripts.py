"""The Python lines that run a plan in the user's own training script."""

from __future__ import annotations

import json
from math import ceil, floor, log10

from topokit.planner.methods import AUTO, FP16_HOOK, POWER_SGD, TREE_HOOK, PlanMethod

OUTER_NAMES = {AUTO: "auto", "local-sgd": "average"}  # where `outer=` differs from `topokit train --algorithm`
OWN_ARGUMENT = {"teleportation": "optimizer=optimizer", "async-gossip": "acid=True"}
MESH_IMPORT = "from torch.distributed.device_mesh import init_device_mesh"
DDP_IMPORT = "from torch.nn.parallel import DistributedDataParallel"
GROUP_IMPORT = "from topokit_trainer.gossip import init_process_group"
ROUTED_GROUP = 'init_process_group("gloo")  # at the start of the script, because some hosts cannot connect'
FSDP_IMPORT = "from torch.distributed.fsdp import fully_shard"
HOOKS_MODULE = "torch.distributed.algorithms.ddp_comm_hooks"
LOOP = ("for batch in mixer.loader(loader, steps=steps):", "    ...  # your training step", "    mixer.mix()")


def mixer_arguments(method: PlanMethod, schedule: str, team: int, *, is_chosen_by_run: bool) -> str | None:
    """Return the arguments of `GossipMixer` after the model, as source code; None if the method uses no mixer."""
    if method.algorithm == "allreduce" or method.has_buckets:
        return None
    if is_chosen_by_run:
        return _string(schedule)
    arguments = [_string(schedule)]
    if team > 1:
        arguments.append('mesh=mesh["gossip"]')
    if method.local_steps > 1:
        arguments.append(f"every={method.local_steps}")
    if method.algorithm == "choco-sgd":
        arguments.append('compressor="top-k:0.1+sign"')
    elif method.algorithm in OWN_ARGUMENT:
        arguments.append(OWN_ARGUMENT[method.algorithm])
    elif method.algorithm != "dsgd":
        arguments.append(f"outer={_outer(method)}")
    if "outer_compressor" in method.options:
        arguments.append(f"compressor={_string(method.options['outer_compressor'])}")
    if "message_dtype" in method.options:
        arguments.append(f"message_dtype={_string(method.options['message_dtype'])}")
    return ", ".join(arguments)


def _string(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


def _outer(method: PlanMethod) -> str:
    name = _string(OUTER_NAMES.get(method.algorithm, method.algorithm))
    settings = []
    if "outer_step" in method.options:
        lr, momentum = method.options["outer_step"].split(",")
        settings += [f"lr={lr}", f"momentum={momentum}"]
    if method.fragments > 1:
        settings.append(f"fragments={method.fragments}")
    if method.overlap:
        settings.append(f"overlap={method.overlap}")
    return f"OuterStep({name}, {', '.join(settings)})" if settings else name


def mesh_line(replicas: int, team: int, device: str) -> str:
    """Return the line of code that creates the (gossip, site) device mesh.

    `device` is the source code of an expression for a `torch.device`.
    """
    return f'mesh = init_device_mesh({device}.type, {(replicas, team)}, mesh_dim_names=("gossip", "site"))'


def site_lines(replicas: int, team: int, sharded: bool) -> list[str]:
    """Return the lines of code that create the device mesh and wrap the model in FSDP or DDP within each site."""
    mesh = mesh_line(replicas, team, "device")
    if sharded:
        return [
            mesh,
            '# Call fully_shard(block, mesh=mesh["site"]) on each block here. Otherwise ranks gather the whole model.',
            'fully_shard(model, mesh=mesh["site"])  # before you create the optimizer',
        ]
    wrapper = 'DistributedDataParallel(model, process_group=mesh["site"].get_group())'
    return [mesh, f"forward = {wrapper}  # call it instead of model"]


def all_reduce_lines(*, has_group: bool, bucket_bytes: float | None = None) -> list[str]:
    """Return the lines for DDP. They create the process group, unless earlier lines have done so."""
    group = [] if has_group else [GROUP_IMPORT, "init_process_group()"]
    cap = "" if bucket_bytes is None else f", {_bucket_cap(bucket_bytes)}"
    is_small = bucket_bytes is not None and bucket_bytes < 2**20
    limit = ["# With torch.compile, bucket_cap_mb must be at least 1."] if is_small else []
    return [DDP_IMPORT, *group, *limit, f"model = DistributedDataParallel(model{cap})"]


def _bucket_cap(size: float) -> str:
    """Return DDP's argument for buckets of `size` bytes, rounded up to two digits."""
    mebibytes = size / 2**20
    unit = 10.0 ** (floor(log10(mebibytes)) - 1)
    return f"bucket_cap_mb={ceil(mebibytes / unit) * unit:g}"


def hook_lines(method: PlanMethod, schedule: str, model: str = "model") -> list[str]:
    """Return the import of a method's hook, and the lines that register it on the DDP module `model`."""
    if method.algorithm == TREE_HOOK:
        compressor = _string(method.options["compressor"]) if method.is_compressed else None
        return [
            "from topokit_trainer.ddp import register_hook",
            f"register_hook({model}, {_string(schedule)}, compressor={compressor})",
        ]
    if method.algorithm == FP16_HOOK:
        return [
            f"from {HOOKS_MODULE} import default_hooks",
            f"{model}.register_comm_hook(None, default_hooks.fp16_compress_hook)",
        ]
    if method.algorithm == POWER_SGD:
        return [
            f"from {HOOKS_MODULE} import powerSGD_hook",
            f"state = powerSGD_hook.PowerSGDState(None, {method.options['rank']}, start_powerSGD_iter=2)",
            f"{model}.register_comm_hook(state, powerSGD_hook.powerSGD_hook)",
        ]
    return []


def hook_callback_lines(method: PlanMethod, schedule: str, bucket_bytes: float) -> list[str]:
    """Return the lines that give the DDP module of the Hugging Face Trainer its bucket size and its hook."""
    cap = f"# Pass ddp_{_bucket_cap(bucket_bytes)} to TrainingArguments."
    lines = hook_lines(method, schedule, "trainer.model_wrapped")
    if not lines:
        return [cap]
    hook_import, *calls = lines
    return [
        "from transformers import TrainerCallback",
        hook_import,
        cap,
        "class Hook(TrainerCallback):",
        "    def on_train_begin(self, *args, **kwargs):",
        *(f"        {call}" for call in calls),
        "trainer.add_callback(Hook())",
    ]


def mixer_lines(method: PlanMethod, arguments: str, *, split: bool) -> list[str]:
    """Return the lines that create the mixer, and the calls that belong in the training loop."""
    names = "GossipMixer, OuterStep" if "outer_step" in method.options or method.fragments > 1 else "GossipMixer"
    lines = [f"from topokit_trainer.gossip import {names}", f"mixer = GossipMixer(model, {arguments})"]
    if split:
        lines += LOOP
    elif method.exchange == "hidden":
        lines.append("mixer.start()  # in the loop, before the forward pass")
        lines.append("mixer.finish()  # in the loop, between the backward pass and optimizer.step()")
    elif method.exchange == "tokens":
        lines.append("mixer.mix()  # in the loop, on all ranks; take the step before it only if mixer.active")
    else:
        lines.append("mixer.mix()  # in the loop, after optimizer.step()")
    return lines


def elastic_lines(method: PlanMethod, arguments: str, *, with_ddp: bool) -> list[str]:
    """Return the lines that make a training loop one site of an elastic run."""
    lines = ["from topokit_trainer.elastic import ElasticMixer"]
    if method.fragments > 1:
        lines.append("from topokit_trainer.gossip import OuterStep")
    if with_ddp:
        lines += all_reduce_lines(has_group=False)
    return [
        *lines,
        f"with ElasticMixer(model, {arguments}, state=[optimizer]) as mixer:  # add your scheduler to state",
        *(f"    {line}" for line in LOOP),
    ]


def callback_lines(method: PlanMethod, arguments: str, replicas: int, team: int) -> list[str]:
    """Return the lines for the Trainer of Hugging Face transformers."""
    lines = ["from topokit_trainer.callbacks.hugging_face import GossipCallback"]
    if "outer_step" in method.options or method.fragments > 1:
        lines.insert(0, "from topokit_trainer.gossip import OuterStep")
    if team > 1:
        lines = [MESH_IMPORT, *lines, mesh_line(replicas, team, "trainer.args.device")]
    return [*lines, f"trainer.add_callback(GossipCallback(trainer, {arguments}))"]
