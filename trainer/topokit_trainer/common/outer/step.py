"""The settings of outer steps, the averaging that follows from them, and the combinations that are refused."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

from torch import Tensor

from topokit.convergence.stability import MixFunction, stays_bounded
from topokit.errors import InputError
from topokit.schedule import Schedule
from topokit.system.integers import convert_numpy_fields
from topokit_trainer.common.averaging.all_reduce import AllReduce
from topokit_trainer.common.averaging.engine import RoundEngine
from topokit_trainer.common.averaging.gather import SparseGather
from topokit_trainer.common.averaging.gossip import CompressedGossipRound, GetReplicasAndStep, GossipRound, gossip_dtype
from topokit_trainer.common.averaging.interface import Averaging
from topokit_trainer.common.averaging.period import PeriodMean
from topokit_trainer.common.averaging.trees import TreeMean
from topokit_trainer.common.logger import warn
from topokit_trainer.common.outer.methods import METHODS, Descent, Method, Nesterov, OuterOptimizer, momentum_for
from topokit_trainer.common.specs import parse_dense_compressor, parse_sparsity

Way: TypeAlias = Literal["round", "compressed round", "period", "all-reduce", "trees", "gather"]


@dataclass(frozen=True)
class OuterStep:
    """The method and the settings of outer steps.

    Parameters
    ----------
    method : str
        ``"auto"`` is a partly isotropic outer step that sets its own momentum: keep the learning rate of DDP,
        or a quarter of it with SGD. ``"average"`` is plain averaging. The other dense methods are ``"diloco"``,
        ``"isoloco"``, ``"gossip-diloco"``, ``"gossip-isoloco"``, ``"isotropic"``, ``"noloco"`` and ``"gasloc"``.
        ``"sparseloco"`` and ``"sparse-isoloco"`` send 3.125 % of the entries in 2 bits each; pass
        ``compressor="sparse:DENSITY,BITS,DECAY"`` to the mixer to change that.
    lr, momentum : float, optional
        The settings of the outer optimizer. auto has a learning rate of 1, and its momentum grows from 0 towards
        1 - sqrt(sum of w²) for the nodes' weights w, which is 1 - 1/sqrt(n) on n equal nodes. Other defaults: 1 and 0
        for average, 0.7 and 0.9 for diloco, 0.7 and 0.5 for noloco and gasloc. The sparse methods have a learning rate
        of 1, and cannot have momentum. The others have a momentum of 0.7, and a learning rate of 1 (gossip-diloco), 1.3
        (isotropic) or 1.7 (isoloco, gossip-isoloco).
    fragments : int
        The number of parts into which the model is split. One part is exchanged at a time, in rotation.
    overlap : int
        The number of local steps that run while an exchange is in progress. Combine it with `fragments`: without
        fragments, large models are reported to diverge (arXiv:2606.22768).
    offload : bool
        Whether to keep the slow weights and the outer momentum on the CPU. Each has the size of the model.
    mix_momentum : bool
        For gossip-diloco only: also average the outer momentum. This doubles the size of each message.

    Notes
    -----
    ``docs/gossip.md`` lists the copies of the model that outer steps keep. Overlap adds two or three fragments. On a
    GPU, isotropy briefly needs three to five copies of the largest matrix.

    In an exact mean, ``int:4`` takes 4.4 bits per value in large matrices, 5 to 6 in LoRA's matrices of rank 8, and 13
    in a bias. In gossip, it stands for ``int:4,64``. ``low-rank`` sends whole matrices, whatever the trees' shares.

    On a CPU, isotropy costs time that grows with the width of the model and not with the batch, so small batches need
    more local steps to amortize it.

    ``auto`` adapts to inputs of different scales. For the other isotropic methods, standardize your inputs.

    For the averaged model, if the rounds compute an exact mean, the nodes share the slow weights, and send only their
    compressed differences from them. With ``int:4``, this costs the bytes of about two rounds. To send whole models
    instead, pass ``exact=True`` to ``averaged`` or ``save_average``.

    On your own graph, every hop of an exact mean compresses again, also in simulations.

    Sparse messages cannot be summed on the way, so each of n nodes receives n - 1 messages. They need less traffic than
    ``int:4`` only below 32 nodes.

    ``isotropy.py`` and ``methods.py`` in ``trainer/topokit_trainer/common/outer/`` define all methods in full.

    Examples
    --------
    >>> OuterStep("noloco")
    OuterStep(method='noloco', lr=0.7, momentum=0.5, fragments=1, overlap=0, offload=False, mix_momentum=False)
    """

    method: str = "gossip-diloco"
    lr: float | None = None
    momentum: float | None = None
    fragments: int = 1
    overlap: int = 0
    offload: bool = False
    mix_momentum: bool = False

    def __post_init__(self) -> None:
        """Fill in the method's defaults."""
        convert_numpy_fields(self)
        if self.method not in METHODS:
            raise InputError(f"the outer step must be one of {', '.join(METHODS)}; got {self.method!r}")
        if self.lr is None:
            object.__setattr__(self, "lr", self.kind.lr)
        if self.momentum is None:
            object.__setattr__(self, "momentum", self.kind.momentum)
        if self.mix_momentum and not self.kind.can_mix_momentum:
            raise InputError(
                f"{self.method} does not support mixed momentum; turn mixed momentum off, or use 'gossip-diloco'"
            )
        momentum = self.momentum or 0.0
        if momentum and self.is_sparse:
            raise InputError(
                f"{self.method} has no outer momentum, got {momentum:g}; its error buffer plays that role, and the "
                "compressor 'sparse:DENSITY,BITS,DECAY' sets the buffer's decay"
            )
        if not (self.rate > 0 and 0 <= momentum < 1):
            raise InputError(
                "an outer step needs a learning rate above 0, and a momentum of at least 0 and below 1; got "
                f"{self.rate:g} and {momentum:g}"
            )

    @property
    def kind(self) -> Method:
        """The method's optimizer, default settings and kind of averaging."""
        return METHODS[self.method]

    def optimizer(self, nodes: float, earlier_rounds: int, local_steps: int, floor: float = 0.0) -> OuterOptimizer:
        """Return the outer optimizer for one round. Only the momentum of ``auto`` depends on the arguments."""
        momentum = self.momentum
        if momentum is None:
            momentum = momentum_for(nodes, earlier_rounds, local_steps, floor)
        return self.optimizer_class(self.rate, momentum)

    @property
    def optimizer_class(self) -> type[OuterOptimizer]:
        """The class of the outer optimizer. A method whose momentum is off by default, and stays off, has no buffer."""
        without_momentum = self.kind.momentum == 0 and self.momentum == 0
        if without_momentum and self.kind.optimizer is Nesterov:
            return Descent
        return self.kind.optimizer

    @property
    def rate(self) -> float:
        """The learning rate, with the default filled in."""
        assert self.lr is not None
        return self.lr

    @property
    def inertia(self) -> float:
        """The momentum, with the default filled in."""
        if self.momentum is None:
            raise InputError(f"the momentum of {self.method} changes from round to round; pass momentum=... to fix it")
        return self.momentum

    @property
    def all_reduces(self) -> bool:
        """Whether the method uses an all-reduce or a gather instead of gossip. A schedule of trees is still used."""
        return self.kind.averaging in ("all-reduce", "gather")

    @property
    def is_sparse(self) -> bool:
        """Whether nodes gather sparse messages."""
        return self.kind.averaging == "gather"

    @property
    def averages_gradients(self) -> bool:
        """Whether outer gradients are always sent instead of weights; all nodes then need the same slow weights."""
        return self.kind.isotropy == "mean" or self.is_sparse

    @property
    def is_isotropic(self) -> bool:
        """Whether the method equalizes the singular values of each matrix of the outer gradient."""
        return self.kind.isotropy != "none"

    @property
    def is_plain_mean(self) -> bool:
        """Whether an outer step replaces the whole model by the mean of all models, and does nothing else."""
        is_mean = self.kind.averaging == "all-reduce" and not self.is_isotropic
        return is_mean and (self.lr, self.momentum, self.fragments, self.overlap) == (1, 0, 1, 0)

    def makes_mean_isotropic(self, nodes: int) -> bool:
        """Return whether the mean outer gradient is made isotropic. On a single node, ``auto`` skips isotropy."""
        return self.kind.isotropy == "mean" and (nodes > 1 or self.kind.isotropic_alone)

    def check(self, every: int, compressor: str | None = None, schedule: Schedule | None = None) -> None:
        """Raise InputError unless the fragments, the overlap and the compressor work with `every` local steps."""
        self.check_pace(every)
        self.check_compressor(compressor)
        if self.packs_weights(compressor, schedule):
            self.require_whole()

    def check_pace(self, every: int) -> None:
        """Raise InputError unless the fragments and the overlap fit into `every` local steps."""
        if self.fragments < 1 or every % self.fragments:
            raise InputError(f"the number of fragments must divide the {every} local steps, got {self.fragments}")
        if not 0 <= self.overlap < every // self.fragments:
            raise InputError(
                f"the overlap must be 0 to {every // self.fragments - 1} local steps, so that each exchange ends "
                f"before the next one begins; got {self.overlap}"
            )

    def check_compressor(self, compressor: str | None) -> None:
        """Refuse the sparse compressor with a dense method, and any other compressor with a sparse method."""
        if self.is_sparse:
            parse_sparsity(compressor)
        elif compressor is not None:
            parse_dense_compressor(compressor, "compressor")

    def require_whole(self) -> None:
        """Raise InputError for fragments, overlap or mixed momentum, which compressed gossip does not support."""
        if self.fragments > 1 or self.overlap or self.mix_momentum:
            raise InputError(
                f"{self.method} does not support fragments, overlap or mixed momentum with this compressor; use the "
                "compressor 'bf16', a schedule of trees, or the outer step 'diloco'"
            )

    def notes_on_direction(self, schedule: Schedule, alternative: str) -> list[str]:
        """Return a note if the momentum can be unstable on a schedule. `alternative` is the option to advise."""
        if not self.kind.optimizer.accumulates_mixing or self._momentum_is_stable_on(schedule):
            return []
        return [f"{self.method} can diverge on {schedule.name}; use {alternative}, or a lower outer momentum"]

    def _momentum_is_stable_on(self, schedule: Schedule) -> bool:
        """Simulate the outer steps on a loss without curvature, which is the worst case, and that of a low rate."""

        def step(mix: MixFunction, noise: Any, slow: Any, kept: Any) -> tuple[Any, Any]:
            # Nothing pulls the nodes' mean back, so the noise must be small enough not to carry it far.
            sent, kept = self.message(slow, slow + noise * (1 - self.inertia) / (2 * self.rate), kept)
            return self.result(slow, sent, mix(sent), kept)

        return stays_bounded(schedule.rule, step, 2)

    def way_of_averaging(self, compressor: str | None, *, along_trees: bool) -> Way:
        """Return how nodes average with this compressor, on a schedule of trees or of rounds."""
        if self.is_sparse:
            return "gather"
        if along_trees:
            return "trees"
        if self.kind.averaging == "period":
            return "period"
        if self.all_reduces:
            return "all-reduce" if compressor is None else "trees"
        if compressor is None or gossip_dtype(compressor):
            return "round"
        return "compressed round"

    def packs_weights(self, compressor: str | None, schedule: Schedule | None = None) -> bool:
        """Return whether nodes compress the difference from the weights that their neighbours know (CHOCO-SGD)."""
        along_trees = schedule is not None and schedule.trees is not None
        return self.way_of_averaging(compressor, along_trees=along_trees) == "compressed round"

    def averaging(
        self, schedule: Schedule, engine: RoundEngine, compressor: str | None, packed: GetReplicasAndStep | None
    ) -> Averaging:
        """Return the averaging for the fixed ranks of an engine; pass `packed` if `packs_weights` is true."""
        averaging = self.means(schedule, engine, compressor) or self.rounds_on(engine, compressor, packed)
        is_relayed = engine.world.routes is not None and self.all_reduces and schedule.trees is None
        if is_relayed and 0 < self.overlap < averaging.stages and engine.world.process == 0:
            warn(
                f"compressed messages need {averaging.stages} hops along the links, and each local step hides one, so "
                f"ranks wait despite an overlap of {self.overlap}; raise the overlap to {averaging.stages}"
            )
        return averaging

    def means(self, schedule: Schedule, engine: RoundEngine, compressor: str | None) -> Averaging | None:
        """Return the averaging that gives all nodes the mean outer gradient, or None if the method averages weights."""
        linked = None if engine.world.routes is None else engine.linked
        match self.way_of_averaging(compressor, along_trees=schedule.trees is not None):
            case "gather":
                return SparseGather(engine, schedule.trees, compressor, linked)
            case "trees":
                return TreeMean(
                    engine, schedule.trees or engine.mean_trees(), compressor, engine.tree_seconds_per_byte()
                )
            case "period":
                return PeriodMean(engine, schedule, compressor)
        if self.averages_gradients:
            return AllReduce(engine, exact=True)
        return None

    def rounds_on(self, engine: RoundEngine, compressor: str | None, packed: GetReplicasAndStep | None) -> Averaging:
        """Return the averaging of weights: an all-reduce, a round of the schedule, or compressed gossip."""
        if self.all_reduces:
            return AllReduce(engine, exact=False)
        if packed is not None:
            return CompressedGossipRound(engine, packed)
        return GossipRound(engine, engine.plans, gossip_dtype(compressor))

    def message(self, slow: Tensor, fast: Tensor, kept: Tensor) -> tuple[Tensor, Tensor]:
        """Return the weights that a node sends, and the new state of its outer optimizer."""
        return self.kind.optimizer(self.rate, self.inertia).message(slow, fast, kept)

    def result(self, slow: Tensor, sent: Tensor, mixed: Tensor, kept: Tensor) -> tuple[Tensor, Tensor]:
        """Return the slow weights after the round, and the new state of the outer optimizer."""
        return self.kind.optimizer(self.rate, self.inertia).result(slow, sent, mixed, kept)

    def nesterov(self, slow: Tensor, gradient: Tensor, momentum: Tensor) -> tuple[Tensor, Tensor]:
        """Return weights and momentum after a step of SGD with Nesterov momentum."""
        return Nesterov(self.rate, self.inertia).descend(slow, gradient, momentum)
