"""A communication hook for DistributedDataParallel: the mean of the gradients along a schedule, with compression."""

# DDP compares the annotations of a hook with classes, so this module must not postpone their evaluation.

import weakref
from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from topokit.building.find_topology import is_name
from topokit.building.source import ScheduleLike, as_schedule
from topokit.errors import InputError
from topokit.kinds.trees import Trees, even_trees
from topokit.schedule import Schedule
from topokit.schedule.recipe import hash_of_inputs, with_recipe
from topokit.topologies.tree_packing import TREE_PACKING
from topokit_trainer.common.assignment import (
    BY_RANK,
    NODE_ENV_VARIABLE,
    Claim,
    agree_on_schedule,
    assign_nodes_to_ranks,
)
from topokit_trainer.common.averaging.buckets import BucketMean, FourBitBuckets, TreeBuckets
from topokit_trainer.common.averaging.engine import RoundEngine
from topokit_trainer.common.averaging.tree_routes import trees_of_rounds
from topokit_trainer.common.averaging.trees import SAMPLE_VECTOR_LENGTH
from topokit_trainer.common.compression import make_compressor
from topokit_trainer.common.compression.four_bits import kernels_for
from topokit_trainer.common.logger import logger, warn
from topokit_trainer.common.parameters.rows import real_values
from topokit_trainer.common.ranks.world import CollectiveFailedError, PeerLostError, World
from topokit_trainer.common.specs import is_four_bits
from topokit_trainer.common.torch_private import exclude_comm_hook_from_copies
from topokit_trainer.common.transport.background import make_background_exchanges
from topokit_trainer.common.transport.broadcast_trees import communicating_pairs
from topokit_trainer.common.transport.distributed import ring_all_reduce_bytes
from topokit_trainer.common.transport.exchange import Exchange
from topokit_trainer.gossip.ranks import reroute_trees_around_firewalls, world_of
from topokit_trainer.mixer.checks.shared_gpus import report_shared_gpus

__all__ = ["HookState", "register_hook"]

STATE_VERSION = 1
# The state of each model's hook, and the arguments with which it was registered.
_registered: "weakref.WeakKeyDictionary[nn.Module, tuple[HookState, list[str]]]" = weakref.WeakKeyDictionary()


class HookState:
    """The state of the hook on one rank. `register_hook` creates it."""

    def __init__(self, ddp: DistributedDataParallel, world: World, schedule: Schedule, compressor: str | None) -> None:
        self._world = world
        self._exchange = Exchange(world)
        self._ddp = weakref.ref(ddp)
        trees = schedule.trees
        assert trees is not None
        # NCCL sends the same bytes as these trees, with one kernel.
        self._uses_all_reduce = world.backend == "nccl" and compressor is None and trees == even_trees(world.size)
        background = make_background_exchanges(world, self._exchange.count)
        if is_four_bits(compressor):
            self._mean: BucketMean = FourBitBuckets(background, world, trees)
        else:
            engine = RoundEngine(schedule, self._exchange)
            has_unused = ddp.find_unused_parameters
            self._mean = TreeBuckets(background, engine, trees, compressor, ddp.module, has_unused=has_unused)
        trained = {name: parameter for name, parameter in ddp.module.named_parameters() if parameter.requires_grad}
        self._compressed = trained if compressor else {}

    def __reduce__(self) -> tuple[type, tuple[()]]:
        # A model may keep this state in an attribute, but its copies have no hook. Threads cannot be pickled.
        return dict, ()

    @property
    def bytes_sent(self) -> int:
        """The bytes of dense gradients that this rank has sent."""
        return self._exchange.bytes_sent

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of this rank's compression errors, on the CPU. This call does not communicate."""
        self._mean.end_step()
        errors = {name: self._mean.error_of(x).to("cpu", copy=True) for name, x in self._compressed.items()}
        place = {"rank": self._world.rank, "ranks": self._world.size}
        return {"version": STATE_VERSION, **place, "turn": self._mean.turn, "errors": errors}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the result of `state_dict`. All ranks call this together, each with its own state.

        With the state of another rank, this rank warns, and its errors start from zero.

        Raises
        ------
        InputError
            If the state is not one of this hook, or belongs to other parameters.
        """
        world = self._world
        self._mean.end_step()
        errors = {name: self._mean.error_of(parameter) for name, parameter in self._compressed.items()}
        with world.raising_on_all_ranks():
            _require_fitting(state, errors, world.size)
            if errors and state["ranks"] == world.size and state["rank"] == world.process != world.rank:
                raise InputError(
                    f"the state is another node's; if the ranks were in order, set {NODE_ENV_VARIABLE}={BY_RANK}"
                )
        self._mean.turn = world.value_of_rank_0(state["turn"])  # random compressors need the same seeds on all ranks
        is_own = (state["rank"], state["ranks"]) == (world.rank, world.size)
        if errors and not is_own:
            warn(
                f"rank {world.rank} of {world.size} got the hook's state of rank {state['rank']} of {state['ranks']}, "
                "so its compression errors start from zero; to keep them, save and load one state per rank"
            )
        saved = state["errors"] if is_own else {}
        self._mean.replace_errors({self._compressed[name]: error for name, error in saved.items()})

    def _average(self, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:  # type: ignore[name-defined]
        if isinstance(bucket, tuple):
            raise InputError('the hook needs the buckets of DDP; remove the setting optimize_ddp="python_reducer"')
        self._refuse_other_divisor()
        gradients = bucket.buffer()
        if gradients.is_sparse:  # such a bucket has one embedding, and is small already
            future = self._all_reduce(gradients)
        elif self._uses_all_reduce:
            self._exchange.count(round(ring_all_reduce_bytes(self._world.size, gradients.nbytes)))
            future = self._all_reduce(gradients)
        else:
            future = self._mean.start(gradients, bucket.parameters())
        if bucket.is_last():  # DDP would wait next, but for each bucket in turn, and would then be late to see an error
            self._end_step()
        return future

    def _all_reduce(self, gradients: Tensor) -> torch.futures.Future[Tensor]:
        """Average as DDP does."""
        work = dist.all_reduce(gradients.div_(self._world.size), group=self._world.group, async_op=True)
        future: torch.futures.Future[Tensor] = work.get_future().then(lambda summed: summed.value()[0])
        return future

    def _refuse_other_divisor(self) -> None:
        if not getattr(self._ddp(), "_divide_by_initial_world_size", True):
            raise InputError(
                "DDP does not tell a hook how many ranks have joined, so gradients are always divided by "
                f"{self._world.size}; remove divide_by_initial_world_size=False"
            )

    def _end_step(self) -> None:
        try:
            self._mean.end_step()
        except PeerLostError as error:
            peer = "another rank" if error.peer is None else f"rank {error.peer}"
            raise CollectiveFailedError(
                f"averaging the gradients failed, because the connection to {peer} is lost or has timed out "
                f"({error.reason}); look for the first error in the output of all ranks"
            ) from error


def register_hook(
    model: nn.Module, schedule: ScheduleLike = TREE_PACKING, *, compressor: str | None = None
) -> HookState:
    """Let DistributedDataParallel average its gradients along a schedule, during the backward pass.

    All ranks call this together, before the first backward pass. They all get the same bits. Without a compressor, the
    gradients are DDP's up to rounding. A second call with the same arguments returns the state of the first.

    Parameters
    ----------
    model : DistributedDataParallel
        The wrapped model, which may be compiled.
    schedule : str, Path or Schedule
        A schedule that gives the exact mean. ``"tree-packing"`` suits equal links. For unequal links, pass the file
        that ``topokit design tree-packing --links FILE --model-size SIZE`` writes. Ranks find their nodes as
        in `GossipMixer`, by their hosts' names or ``TOPOKIT_NODE``. The mean returns along the links that gathered
        it, even if the schedule's rounds are one-way. If links work in only one direction, use `GossipMixer`.
    compressor : str, optional
        For example ``"int:4"``. What it leaves out is added to the next step's gradients (error feedback).

    Returns
    -------
    HookState
        The compression errors, for checkpoints. The hook also works if you discard this object.

    Raises
    ------
    InputError
        If the model is not wrapped or has another hook, if the schedule is not exact, or if the ranks pass different
        arguments.

    Notes
    -----
    All compressors except ``sparse`` work. Unlike plain ``int:4``, the others can lose small gradients next to large
    ones, and are slow on GPUs; this includes ``int:8`` and ``int:4,64``. Their errors restart from zero after an
    overflow or a hundredfold spike, whereas ``int:4`` drops only the errors that are too large for the new scale.

    An overflow reaches all ranks, so every ``GradScaler`` skips the step. Sparse gradients are not compressed.
    ``torch.compile`` needs a ``bucket_cap_mb`` of at least 1. A resumed run rounds differently, because DDP uses other
    buckets in its first step. If a peer dies, ``backward()`` raises an error, at the latest after the process group's
    time-out; with NCCL, PyTorch's watchdog does this.

    On GPUs with equal links, ``int:4`` takes five kernel launches and two NCCL calls per bucket of up to 128 MiB.
    Without Triton, it takes about 140 launches, and up to 1.6 GB of temporary memory. These costs were counted on an
    emulated device (``pytest -s tests/trainer/ddp -k passes``). No GPU was timed.

    To keep the compression errors in a checkpoint, save ``state.state_dict()`` on each rank, and call
    ``state.load_state_dict()`` on all ranks. Without this, ``int:4`` loses only one step's rounding error.

    Examples
    --------
    >>> dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    >>> model = DistributedDataParallel(nn.Linear(2, 1))
    >>> state = register_hook(model, "tree-packing", compressor="int:4")
    >>> model(torch.ones(2)).backward()
    >>> model.module.weight.grad
    tensor([[1., 1.]])
    >>> dist.destroy_process_group()
    """
    ddp = _wrapper_in(model)
    world = world_of(ddp.process_group, ddp.device)
    with world.raising_on_all_ranks():
        _require_one_device(ddp)
        if compressor is not None:
            _try_compressor(compressor, ddp)
        trees = _as_trees(schedule, world)
    trees, claims = agree_on_schedule(trees, world.gather(Claim.of(trees, None)), world.rank, world.gather)
    world, note = assign_nodes_to_ranks(world, trees, claims)
    if note and world.rank == 0:
        logger.info(note)
    if not all(world.linked(*pair) for pair in communicating_pairs(trees) or ()):
        if trees.trees != even_trees(world.size) and world.rank == 0:
            logger.info("a firewall or NAT blocks a connection that the schedule needs, so the hook uses other trees")
        trees = reroute_trees_around_firewalls(world, trees)
    arguments = [f"the compressor {compressor!r}", f"trees with the hash {trees.content_hash}"]
    for argument in arguments:
        _require_same(world, argument)
    if ddp not in _registered:  # the Hugging Face Trainer keeps its wrapper for the next train()
        _registered[ddp] = _attach(ddp, world, trees, compressor), arguments
    state, earlier = _registered[ddp]
    if earlier != arguments:
        raise InputError(
            f"this model already has the hook with {' and '.join(earlier)}, and DDP cannot replace a hook; pass the "
            "same arguments, or wrap the model again"
        )
    return state


def _attach(ddp: DistributedDataParallel, world: World, trees: Schedule, compressor: str | None) -> HookState:
    if world.size == 1:
        return HookState(ddp, world, trees, None)
    if world.backend == "nccl":  # NCCL needs all ranks in its first operation, and a stage may involve only some
        world.sum(torch.zeros(1, device=world.device))
    report_shared_gpus(world.device)
    state = HookState(ddp, world, trees, compressor)
    try:
        ddp.register_comm_hook(state, HookState._average)
    except RuntimeError as error:
        raise InputError(f"DDP refuses the hook ({error}); remove the model's other communication hook") from error
    exclude_comm_hook_from_copies(ddp)
    return state


def _wrapper_in(model: nn.Module) -> DistributedDataParallel:
    modules = list(model.modules()) if isinstance(model, nn.Module) else []
    wrappers = [module for module in modules if isinstance(module, DistributedDataParallel)]
    if not wrappers and any(map(_is_sharded, modules)):
        raise InputError(
            "register_hook() needs DistributedDataParallel, and this model is sharded with FSDP; shard it with FSDP2 "
            "inside each host, and average between the hosts with GossipMixer(model, ..., mesh=...)"
        )
    if len(wrappers) != 1:
        raise InputError(
            f"register_hook() needs one DistributedDataParallel, and got a {type(model).__name__}; call it after the "
            "model is wrapped, with trainer.model_wrapped in the Hugging Face Trainer, or trainer.strategy.model in "
            "Lightning"
        )
    return wrappers[0]


def _is_sharded(module: nn.Module) -> bool:
    from torch.distributed.fsdp import FSDPModule, FullyShardedDataParallel  # takes a second

    return isinstance(module, FSDPModule | FullyShardedDataParallel)


def _require_one_device(ddp: DistributedDataParallel) -> None:
    if ddp.is_multi_device_module or ddp.device.type not in ("cpu", "cuda"):
        devices = ", ".join(sorted({str(parameter.device) for parameter in ddp.parameters()}))
        raise InputError(f"the hook needs each rank's model on the CPU or on one CUDA device, and it is on {devices}")


def _try_compressor(text: str, ddp: DistributedDataParallel) -> None:
    """Use a compressor once, so that worker threads and their streams find its kernels and constants ready."""
    if is_four_bits(text):
        for dtype in {real_values(parameter).dtype for parameter in ddp.parameters() if parameter.requires_grad}:
            kernels_for(ddp.device, dtype)
        return
    compressor = make_compressor(text, "compressor")((SAMPLE_VECTOR_LENGTH,), torch.float32)
    sample = torch.ones((1, SAMPLE_VECTOR_LENGTH), dtype=torch.float32, device=ddp.device)
    compressor.encode_with_error(sample, [0], torch.empty_like(sample))


def _require_same(world: World, own: str) -> None:
    first, *others = world.in_process_order().gather(own)
    for rank, other in enumerate(others, start=1):
        if other != first:
            raise InputError(f"rank 0 has {first}, and rank {rank} has {other}; pass the same arguments on all ranks")


def _as_trees(source: ScheduleLike, world: World) -> Schedule:
    """Return the trees along which a schedule gives the exact mean, or raise `InputError`."""
    if world.size == 1:
        return Schedule.of(Trees(even_trees(1)))
    schedule = as_schedule(source, world.size if is_name(source) else None)
    if schedule.nodes != world.size:
        raise InputError(
            f"{schedule.name} has {schedule.nodes} nodes, but DDP has {world.size} ranks; design a schedule for "
            f'{world.size} nodes, or pass "{TREE_PACKING}"'
        )
    if schedule.trees is None:
        if schedule.kind != "cyclic" or schedule.copies > 1 or not schedule.claims.exact_averaging:
            raise InputError(
                f"the hook needs the exact mean from one copy of the gradients, which {schedule.name} does not give; "
                f'pass "{TREE_PACKING}", or gossip on this schedule with GossipMixer in place of DDP'
            )
        trees = Trees(trees_of_rounds(schedule.rounds))
        converted = Schedule.of(trees, provenance=schedule.provenance, placement=schedule.placement)
        return with_recipe(converted, hash_of_inputs("trees", schedule))
    return schedule


def _require_fitting(state: Mapping[str, Any], errors: Mapping[str, Tensor], ranks: int) -> None:
    if not isinstance(state, Mapping) or state.get("version") != STATE_VERSION or "turn" not in state:
        raise InputError(f"this is not a state of the hook in version {STATE_VERSION}; pass the result of state_dict()")
    if 1 in (ranks, state["ranks"]):  # a single rank compresses nothing, and so has no errors
        return
    saved = state["errors"]
    for name in sorted(saved.keys() | errors.keys()):
        if name not in saved or name not in errors or saved[name].shape != errors[name].shape:
            raise InputError(
                f"the hook's state does not fit the parameter {name}; resume with the same model and compressor, or "
                "without the hook's state"
            )
