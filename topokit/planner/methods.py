"""The training methods that are ranked, with the processing time and the memory that each needs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, NamedTuple

from topokit.network.strategies import COMPRESSOR, LOCAL_STEPS
from topokit.planner.devices import DEVICES, Device

Exchange = Literal["exact", "trees", "sparse", "round", "hidden", "tokens", "signs", "pairs", "ddp", "hook"]

AUTO = "outer-auto"  # the name of outer="auto" in `topokit train`
SPARSE = "sparse-isoloco"
GRADIENTS = "gradients"  # a split batch without local steps
# Variants of DistributedDataParallel with a chosen bucket size, which `topokit train` does not run.
SMALL_BUCKETS = "ddp-small-buckets"
FP16_HOOK = "ddp-fp16-hook"
POWER_SGD = "ddp-powersgd-hook"
TREE_HOOK = "ddp-topokit-hook"
DDP_LABELS = {
    SMALL_BUCKETS: "DDP with small buckets",
    FP16_HOOK: "DDP with the fp16 hook",
    POWER_SGD: "DDP with PowerSGD",
    TREE_HOOK: "DDP with topokit's hook",
}
WITH_OUTER_MOMENTUM = (AUTO, SPARSE, "diloco", "gossip-diloco")
ISOTROPIC = (AUTO, SPARSE)
WITHOUT_GOSSIP = (AUTO, SPARSE, "allreduce", "local-sgd", "average", "diloco")
# `make bench NAME=plans` checks the predictions of all other algorithms. Its runs are too short for sparse steps, and
# have too few nodes for TELEPORTATION; asynchronous gossip has no common steps that it could time. The bytes and
# the loss of PowerSGD depend on the shapes of the model, which the planner does not know.
UNCHECKED = (SPARSE, "teleportation", "async-gossip", POWER_SGD)

UNPACKED = 4  # fitted: compressed gossip leaves nodes as far apart as uncompressed gossip with this many local steps
TRAINED = 32  # the most local steps in the runs that the predictions of steps are based on
# For each rank, the steps as a multiple of DDP's: about the mean of the two tasks of `make bench NAME=time-to-loss`.
POWER_SGD_STEPS = {4: 1.4, 8: 1.15, 16: 1.05, 32: 1.0}
FRAGMENTS = 3  # the number of fragments in plans with overlap
STATE = {"sgd": 3, "adamw": 4}  # model sizes: parameters, gradients, and the optimizer's state

# Processing is counted in passes: the time to multiply the trained parameters by a number, in place. The source of
# these values is `make bench NAME=real-size`, with the shapes of GPT-2 on one CPU core.
REAL_SIZE = 496e6  # bytes of that model
PASSES: dict[str, int] = {"exact": 22, "trees": 43, "signs": 54, "sparse": 54}
ISOTROPY_PASSES = 123  # on top of those
GRADIENT_PASSES = 6  # counted, not measured: those that replace the outer step if gradients are averaged
STREAMED = 0.7  # model sizes by which the memory of an outer step peaks above what it keeps
CODEC_SECONDS = 3e-3  # of every compressed exchange, however small the model is
STEP_PASSES = 20  # assumed: a training step takes at least this many passes, which bounds a pass on a faster device
# From the CPU time of two ranks with a transformer of 5 million parameters; `make bench NAME=step` times these ways.
HOOK_PASSES = {FP16_HOOK: 5, POWER_SGD: 17}
# Per byte and replica, counted on an emulated GPU: outside of the hook, each tree's share is compressed separately.
TREE_LAUNCHES = 330 / (25 * 2**20)


class PlanMethod(NamedTuple):
    """An algorithm with its options, as in `topokit train`, and the kind of its exchanges."""

    algorithm: str
    options: Mapping[str, Any]
    exchange: Exchange
    extra: float = 1.0  # a factor on the steps, beyond what the disagreement of the nodes explains
    kept: float = 0  # model sizes besides the training state and incoming messages

    @property
    def local_steps(self) -> int:
        """The number of steps between two exchanges."""
        return int(self.options.get("local_steps", 1))

    @property
    def fragments(self) -> int:
        """The number of parts of the model that are exchanged in turn."""
        return int(self.options.get("fragments", 1))

    @property
    def overlap(self) -> int:
        """The number of local steps that run during the exchange of a fragment."""
        return int(self.options.get("outer_overlap", 0))

    @property
    def is_compressed(self) -> bool:
        """Whether the method's options name a compressor."""
        return "outer_compressor" in self.options or "compressor" in self.options

    @property
    def is_exact(self) -> bool:
        """Whether an exchange leaves all nodes with the same model."""
        return self.exchange in ("exact", "trees", "sparse") or self.has_buckets

    @property
    def has_buckets(self) -> bool:
        """Whether the method is DDP with a bucket size that the planner chooses, with or without a hook."""
        return self.exchange in ("ddp", "hook")

    @property
    def ends_equal(self) -> bool:
        """Whether all nodes have the same model after a whole number of rounds, so that no final average is needed."""
        return self.is_exact and self.fragments == 1 and not self.overlap

    @property
    def has_outer_momentum(self) -> bool:
        """Whether the method applies momentum in its outer steps, as DiLoCo does."""
        return self.algorithm in WITH_OUTER_MOMENTUM

    @property
    def needs_own_loop(self) -> bool:
        """Whether the method works only in a plain training loop, and not with the callback of a trainer."""
        return self.exchange in ("tokens", "pairs")

    @property
    def extrapolated(self) -> bool:
        """Whether the method uses more local steps than any run that the predictions were fitted to."""
        return self.local_steps > TRAINED

    def processing_seconds(
        self, size: float, pass_seconds: float, team: int = 1, device: Device = DEVICES["cpu"]
    ) -> float:
        """Return the time of the outer step, compression and isotropy in one exchange of `size` bytes."""
        if self.exchange == "hook":
            return device.hook_passes[self.options.get("compressor")] * pass_seconds
        if self.options.get("message_dtype") == "int8":
            return device.int8_passes * pass_seconds
        if self.algorithm == "allreduce" or self.exchange not in PASSES:
            return HOOK_PASSES.get(self.algorithm, 0) * pass_seconds
        if self.algorithm == GRADIENTS:
            compression = CODEC_SECONDS + (PASSES["trees"] - PASSES["exact"]) * pass_seconds
            return GRADIENT_PASSES * pass_seconds + (compression if self.is_compressed else 0.0)
        passes = PASSES[self.exchange] / team  # each machine of a replica handles its share
        if self.algorithm in ISOTROPIC:
            # In larger models, the cost per parameter grows with the width: about the cube root of the size.
            passes += ISOTROPY_PASSES * max(1.0, size / REAL_SIZE) ** (1 / 3)
        fixed = 0.0 if self.exchange == "exact" else CODEC_SECONDS * self.fragments
        return float(fixed + passes * pass_seconds)

    def models(self, optimizer: str, peers: int) -> float:
        """Return the peak memory per node as a multiple of the model's size, without activations.

        `peers` is the number of peers per round.
        """
        models = STATE[optimizer] + self.kept + 1  # on a GPU, the mixer copies the parameters into one tensor
        if not self.is_exact:
            return models + peers
        if self.overlap:
            return models + STREAMED + 2 / self.fragments
        return models + STREAMED if self.kept and not self.has_buckets else models


def _streamed(method: PlanMethod, overlap: int | None = None) -> PlanMethod:
    """Return a method with overlapped fragments. The default overlap is the longest that the mixer allows."""
    overlap = overlap or method.local_steps // FRAGMENTS - 1
    return method._replace(options={**method.options, "fragments": FRAGMENTS, "outer_overlap": overlap})


def compressed_auto(local_steps: int) -> PlanMethod:
    """Return ``auto`` with 4 bits along trees."""
    return PlanMethod(AUTO, {"local_steps": local_steps, "outer_compressor": "int:4"}, "trees", kept=3)


def _auto(local_steps: int) -> list[PlanMethod]:
    """Return ``auto`` without compression, with 4 bits, and with 4 bits and overlapped fragments."""
    plain = PlanMethod(AUTO, {"local_steps": local_steps}, "exact", kept=2)
    compressed = compressed_auto(local_steps)
    if local_steps < 30:
        return [plain, compressed]
    # A longer overlap hides more of the exchange, but costs more steps.
    return [plain, compressed, _streamed(compressed, local_steps // 10), _streamed(compressed)]


def _sparse(local_steps: int) -> list[PlanMethod]:
    """Return sparse outer steps without and with overlapped fragments."""
    blocking = PlanMethod(SPARSE, {"local_steps": local_steps}, "sparse", kept=2)
    return [blocking, _streamed(blocking)]


ALL_REDUCE = PlanMethod("allreduce", {}, "exact")
# None of these has a setting that needs tuning, apart from the learning rate.
METHODS = (
    ALL_REDUCE,
    PlanMethod(SMALL_BUCKETS, {}, "ddp"),
    PlanMethod(FP16_HOOK, {}, "ddp", kept=0.5),
    *(PlanMethod(POWER_SGD, {"rank": rank}, "ddp", extra=steps, kept=2) for rank, steps in POWER_SGD_STEPS.items()),
    PlanMethod(TREE_HOOK, {}, "hook", kept=1),
    PlanMethod(TREE_HOOK, {"compressor": COMPRESSOR}, "hook", kept=1.5),
    PlanMethod("dsgd", {}, "round"),
    PlanMethod("dsgd", {"order": "awc"}, "hidden", kept=1),
    PlanMethod("dsgd", {"order": "awc", "message_dtype": "int8"}, "hidden"),
    *(PlanMethod("dsgd", {"local_steps": steps}, "round") for steps in (4, 16, 32)),
    *(PlanMethod("local-sgd", {"local_steps": steps}, "exact", kept=1) for steps in (4, 16, 32)),
    PlanMethod("average", {"local_steps": 4, "outer_compressor": "int:4"}, "trees", kept=2),
    *(method for steps in (15, 30, 60, 120, 240, 480) for method in _auto(steps)),
    *(method for steps in (15, 30) for method in _sparse(steps)),
    PlanMethod("teleportation", {}, "tokens", extra=1.3),
    PlanMethod("choco-sgd", {}, "signs", kept=2),
    PlanMethod("async-gossip", {"acid": True}, "pairs", kept=3),  # two buffers for x, and x~
)
ELASTIC_METHODS = tuple(method for method in METHODS if method.exchange in ("trees", "sparse"))
# The ways among which a split batch chooses: exact gradients, compressed gradients, and local steps.
SPLIT_METHODS = (
    PlanMethod(GRADIENTS, {}, "trees", kept=3),
    PlanMethod(GRADIENTS, {"compressor": COMPRESSOR}, "trees", kept=4),
    compressed_auto(LOCAL_STEPS),
)
