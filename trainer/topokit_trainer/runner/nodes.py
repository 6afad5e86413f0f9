"""The nodes of this rank, and the operations that algorithms use: descend, mix and average."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, Protocol, cast

import numpy as np
import torch
from torch import Tensor

from topokit.errors import InputError
from topokit.matrix import FloatArray
from topokit.schedule import Schedule
from topokit.schedule.survivors import SurvivorRounds
from topokit_trainer.common.averaging.engine import RoundEngine, TrafficCounts
from topokit_trainer.common.averaging.record import MessageRecorder
from topokit_trainer.common.batches import to_device
from topokit_trainer.common.mixing.consensus import accumulation_dtype, consensus_distance, row_norms
from topokit_trainer.common.mixing.rounding import Rounding, roundings_of
from topokit_trainer.common.mixing.rounds import plan_round
from topokit_trainer.common.ranks.world import PeerLostError, World
from topokit_trainer.common.seeding import keyed_seed
from topokit_trainer.common.transport.broadcast_trees import (
    Branch,
    BroadcastTrees,
    communicating_pairs,
    receive_tensors_,
    send_tensors,
)
from topokit_trainer.common.transport.distributed import ring_all_reduce_bytes
from topokit_trainer.common.transport.exchange import Exchange
from topokit_trainer.runner.compressed_messages import CompressedMessages, estimates_by_node
from topokit_trainer.runner.local.gradients.engines import GradientEngine, LoopGradients
from topokit_trainer.runner.local.models.stacks import NodeStacks
from topokit_trainer.runner.local.optimizers import NodeOptimizer
from topokit_trainer.runner.local.pace import Slowdown
from topokit_trainer.runner.own_rounds import Inbox, gather_mixing_matrix, require_working_links, split_into_inboxes
from topokit_trainer.runner.ranks.recovery import Recovery

UNMEASURED = nullcontext()
NO_LOSSES = torch.empty(0, device="cpu")  # what the engine of a problem returns


@dataclass(frozen=True)
class Losses:
    """The sum (in float64) and the count of the training losses since the last evaluation."""

    total: Tensor | float = 0.0
    count: int = 0

    def __add__(self, losses: Tensor) -> Losses:
        if not losses.numel():
            return self
        return Losses(self.total + losses.sum(dtype=torch.float64), self.count + losses.numel())


@dataclass(frozen=True)
class AlgorithmState:
    """Per-node tensors that an algorithm keeps besides the parameters.

    ``rows[k]`` is the slice of each tensor that belongs to the k-th local node.
    """

    get_tensors: Callable[[], list[Tensor]]  # some state is written out only when a checkpoint asks for it
    rows: list[slice]
    nbytes: int  # once it is written out

    @property
    def tensors(self) -> list[Tensor]:
        """The state of all local nodes."""
        return self.get_tensors()

    def of(self, row: int) -> list[Tensor]:
        """Return the state of one local node."""
        return [tensor[self.rows[row]] for tensor in self.tensors]


class BatchSource(Protocol):
    """The batches of the `local` nodes, from a dataset or a problem."""

    local: range

    @property
    def batches_per_epoch(self) -> float:
        """The length of an average node's epoch."""

    def __call__(self, step: int) -> tuple[Any, Tensor]:
        """Return the inputs and the targets of one step."""

    def of(self, nodes: Sequence[int], numbers: Sequence[int]) -> tuple[Any, Tensor]:
        """Return batch ``numbers[k]`` of each local node ``nodes[k]``."""

    def close(self) -> None:
        """End any workers."""


class Nodes(RoundEngine):
    """The parameters, optimizers and data of this rank's nodes, with the operations on them.

    An algorithm is written with the members below; all others serve topokit itself. Each has its own help, as in
    ``help(Nodes.mix_with)``. All ranks must call the operations that communicate, and these count their bytes.

    The nodes and their state:

    - `parameters` has the models as tensors with one row for each node of this rank, and `keys` has the nodes' numbers.
    - `keep` and `keep_zeros` register state, which checkpoints save.
    - `generator` gives the same random numbers on any number of ranks.

    Local steps:

    - `descend` takes an optimizer step on every node.
    - `compute_gradients` and `apply_gradients` are its two halves. Change ``stacks.gradients`` between them.

    Communication:

    - `mix` averages with the neighbours of a round: X <- W X.
    - `changes` returns W X - X instead, as in ``nodes.changes(nodes.plans(step), nodes.parameters)``.
    - `compressed_messages` does so with a compressor.
    - `messages` returns what each node receives from each neighbour.
    - `mix_with` averages with peers and weights that the nodes choose.
    """

    def __init__(
        self,
        stacks: NodeStacks,
        engine: GradientEngine,
        optimizer: NodeOptimizer,
        batches: BatchSource,
        schedule: Schedule,
        world: World,
        clip: float | None = None,
        timeout: float | None = None,
    ) -> None:
        super().__init__(schedule, Exchange(world, timeout))
        self.stacks = stacks
        self.engine = engine
        self.optimizer = optimizer
        self.batches = batches
        self.schedule = schedule  # it covers all nodes, whereas `self.rounds` omits lost nodes
        self.clip = clip
        self.losses = Losses()
        self.measure = False  # whether the next round measures its contraction
        # The consensus error after the last measured round, divided by the error before it.
        self.contraction: float | None = None
        # The key of each parameter row in checkpoints: its node number, or its token number in TELEPORTATION.
        self.keys: Sequence[int] = batches.local
        self.draw: Callable[[int], tuple[Any, Tensor]] = batches  # returns a step's batches, one per parameter row
        self.latest_batches: tuple[Any, Any] = ([], [])  # the engine is compared with the loop on these
        self.data_owners: Callable[[], Sequence[int]] = lambda: batches.local  # returns the nodes of those batches
        self.loss_factors: FloatArray | None = None  # of all nodes, unless they count equally
        self.scales_clip = False  # whether a node's factor also applies to `clip`, which would otherwise cancel it
        self.states: dict[str, AlgorithmState] = {}
        self.compressed: list[CompressedMessages] = []  # what `compressed_messages` has returned
        self.preparing_step: int | None = None  # the run's first step, while the algorithm prepares
        self.seed = 0  # of the run
        self.has_users_algorithm = False
        self.pace = Slowdown()
        self.constants: dict[str, Any] = {}  # JSON values that the algorithm chooses once; a resumed run keeps them
        self.roundings: list[Rounding] | None = None  # of each stack, in `mix` and `start_mixing`
        self.recovery: Recovery | None = None  # if ranks are lost during a round, repeats it without them
        self.lost: tuple[int, ...] = ()
        self._overlap: Overlap | None = None
        self._branch: Branch | None = None  # in the tree from rank 0

    def restart(self, optimizer: NodeOptimizer) -> None:
        """Return to the initial model, and forget what an algorithm has set up and counted."""
        self.optimizer = optimizer
        self.stacks.reset_rows(slice(None))
        for row in range(self.stacks.rows):
            self.stacks.load_attribute_state(row, {})
            self.stacks.load_unsaved_state(row, {})
        self.states = {}
        self.compressed = []
        self.scale_weights(1.0)
        self.losses = Losses()
        self.contraction = None
        self.bytes_per_node = 0.0
        self.counts = TrafficCounts()
        self.exchange.bytes_sent = 0
        if self.recorder is not None:
            self.recorder = MessageRecorder(self.schedule)

    # Algorithm state

    @property
    def parameters(self) -> list[Tensor]:
        """The trainable parameters of all nodes on this rank, as two-dimensional tensors detached from autograd.

        There is one tensor (a stack) per optimizer group and dtype. Row k holds the flattened parameters of this
        rank's k-th node. Rank-local layers are left out, here and in ``stacks.gradients``; the optimizer steps them.
        """
        if self.has_users_algorithm:  # it may change these objects, as with `requires_grad_`
            return [stack.detach() for stack in self.stacks.stacks]
        return self.stacks.values[: len(self.stacks.stacks)]

    def keep(self, name: str, tensors: Sequence[Tensor], rows: Sequence[slice] | None = None) -> list[Tensor]:
        """Register tensors as algorithm state under `name`, so that checkpoints save them. Return the tensors.

        Each local node owns one row of each tensor, unless `rows` assigns other slices.
        """
        if not rows:
            rows = [slice(row, row + 1) for row in range(self.stacks.rows)]
        kept = list(tensors)
        self.states[name] = AlgorithmState(lambda: kept, list(rows), sum(x.numel() * x.element_size() for x in kept))
        return kept

    def keep_zeros(self, name: str, wide: bool = False) -> list[Tensor]:
        """Create zero tensors shaped like the parameter stacks, register them as state, and return them.

        With `wide`, their dtype is at least float32.
        """
        zeros = []
        for stack in self.parameters:
            dtype = accumulation_dtype(stack.dtype) if wide else stack.dtype
            zeros.append(torch.zeros_like(stack, dtype=dtype))
        return self.keep(name, zeros)

    @property
    def uniform(self) -> Tensor:
        """The weight of each local node in the unweighted mean over all nodes."""
        return torch.full((self.stacks.rows,), 1 / self.living, dtype=torch.float64, device=self.world.device)

    def optimizer_buffers(self, key: str) -> list[Tensor]:
        """Return an elementwise optimizer's state `key` for each stack. The list is empty before the first step."""
        states = [self.optimizer.optimizer.state.get(stack, {}) for stack in self.stacks.stacks]
        return [state[key] for state in states if key in state]

    def hyperparameter(self, name: str) -> list[float]:
        """Return a hyperparameter of the optimizer for each stack, as the next step will use it."""
        return [float(self.optimizer.optimizer.param_groups[group][name]) for group in self.stacks.group_of]

    def generator(self, step: int, node: int | None = None) -> torch.Generator:
        """Return a new CPU generator that depends only on the run's seed, the step and the node.

        Calls with equal arguments give equal numbers, on every rank and after resuming. For a tensor on a GPU, draw on
        the CPU, as in ``torch.randn(x.shape, generator=generator).to(x.device)``.

        Parameters
        ----------
        step : int
        node : int, optional
            The number of any node, such as ``nodes.keys[row]``. Omit it for a choice that all nodes share.
        """
        stream = 0 if node is None else int(node) + 1
        return torch.Generator().manual_seed(keyed_seed(self.seed, "own generator", step, stream))

    # The gradient step

    def compute_gradients(self, step: int) -> None:
        """Compute each node's gradient on its own batch, and store it in ``stacks.gradients``.

        With ``--node-weights samples``, the gradient includes the factor on the node's loss.
        """
        inputs, targets = self.latest_batches = self.draw(step)
        if self.recorder is not None:
            self.recorder.gradients += 1
        if self.pace.speed < 1:
            with self.pace:
                losses = self.engine(inputs, targets, step)
        else:  # small problems would feel the context
            losses = self.engine(inputs, targets, step)
        if losses is not NO_LOSSES:
            self.losses += losses
        if self.loss_factors is not None:
            self.weigh_gradients()

    def weigh_gradients(self, rows: slice = slice(None)) -> None:
        """Multiply new gradients by the `loss_factors`. The recorded losses are not scaled."""
        if self.loss_factors is None:
            return
        factors = self._factors_of_rows(rows).unsqueeze(1)
        for gradient in self.stacks.all_gradients:
            gradient[rows].mul_(factors.to(accumulation_dtype(gradient.dtype)))

    def _factors_of_rows(self, rows: slice) -> Tensor:
        """Return for each row the factor of the node whose data it trains on."""
        assert self.loss_factors is not None
        factors = self.loss_factors[list(self.data_owners()[rows])]
        if self.lost:  # the mean factor stays 1, so that the learning rate and the weight decay keep their meaning
            factors /= np.delete(self.loss_factors, self.lost).mean()
        return to_device(torch.from_numpy(factors), self.world.device)

    def apply_gradients(self) -> None:
        """Clip the gradients, then take one optimizer step on every node."""
        if self.clip is not None:
            self.clip_gradients()
        self.optimizer.step()

    def descend(self, step: int) -> None:
        """Take one optimizer step on every node, each on its own batch."""
        if self.optimizer.needs_closure:
            self._descend_by_closures(step)
            return
        if self.recovery is None:
            self.compute_gradients(step)
        else:
            self._compute_final_gradients(step)
        self.apply_gradients()

    def descend_while_mixing(self, step: int, others: Sequence[Tensor]) -> None:
        """Mix the parameters and the stacks `others` while the gradient is computed, and step from the mixed values."""
        overlap = Overlap(self, step, others)
        self._overlap = overlap
        self._compute_final_gradients(step)
        overlap.finish()
        self._was_round_repeated()
        self.apply_gradients()

    def _compute_final_gradients(self, step: int) -> None:
        """Compute the gradients, and once more if the last round has been repeated meanwhile."""
        losses = self.losses
        self.compute_gradients(step)
        if self._was_round_repeated():
            self.losses = losses
            self.compute_gradients(step)

    def _descend_by_closures(self, step: int) -> None:
        self._was_round_repeated()
        inputs, targets = self.draw(step)
        if self.recorder is not None:
            self.recorder.gradients += 1
        first_losses: dict[int, Tensor] = {}

        def closure(row: int) -> Tensor:
            loss = cast(LoopGradients, self.engine).compute(row, inputs[row], targets[row], step)
            self.clip_gradients()
            first_losses.setdefault(row, loss)
            return loss

        with self.pace:
            self.optimizer.step([partial(closure, row) for row in range(self.stacks.rows)])
        self.losses += torch.stack(list(first_losses.values()))

    def _was_round_repeated(self) -> bool:
        """Return whether the last round was repeated because ranks were lost. Call this before changing parameters."""
        if self.recovery is None or not self.recovery.wait_for_commit():
            return False
        if self._overlap is not None:
            self._overlap.begin()
        return True

    def clip_gradients(self, rows: slice = slice(None)) -> None:
        """Scale each node's gradient so that its norm over all parameters is at most `clip`."""
        if self.clip is None:
            return
        gradients = [gradient[rows] for gradient in self.stacks.all_gradients]
        norms = row_norms(gradients).square().sum(0).sqrt()
        if self.scales_clip:
            norms = norms / self._factors_of_rows(rows)
        scale = (self.clip / (norms + 1e-6)).clamp(max=1.0)
        for gradient in gradients:
            gradient.mul_(scale.to(gradient.dtype).unsqueeze(1))

    # The communication step

    def round_messages(self, message_dtype: str) -> None:
        """Set `roundings` for a value of ``--message-dtype``."""
        if message_dtype != "auto":
            places = [(slot.stack, slot.columns) for slot in self.stacks.slots]
            self.roundings = roundings_of(message_dtype, self.parameters, places)

    def mix(self, round_number: int, *others: Sequence[Tensor]) -> None:
        """Average with the neighbours of one round: X <- W X. The stacks in `others` are mixed in the same messages."""
        tensors = self.parameters
        for stacks in others:
            tensors += stacks
        if self.world.size == 1 and not (self.measure or self.roundings or self.recovery):
            self.add_changes(self.plans(round_number), tensors, tensors)
            return
        self._exchange_and_mix(round_number, tensors)

    def _exchange_and_mix(self, round_number: int, tensors: list[Tensor]) -> None:
        # After a loss, some ranks repeat this round from within the next step, which sets `measure` anew.
        measuring = self._measuring_contraction if self.measure else nullcontext

        def exchange_and_mix() -> None:
            with measuring(), self.start_rounded(self.plans(round_number), tensors, self.roundings) as under_way:
                under_way.add_to(tensors)

        self.run_round(exchange_and_mix, tensors)

    def mix_with(
        self, round_number: int, weights: Tensor | FloatArray, tensors: Sequence[Tensor] | None = None
    ) -> None:
        """Mix in place with weights that the nodes have chosen: x_i <- sum_j w_ij x_j. All ranks must call this.

        Each nonzero weight of another node counts as one message. Telling the senders whom to send to is not counted.

        Parameters
        ----------
        round_number : int
            If the schedule has failures, only the working links of this round may be used. Otherwise any link may.
        weights : Tensor or ndarray, shape (nodes of this rank, all nodes)
            Row k has the weights of node ``nodes.keys[k]``, including its own. They need not sum to 1.
        tensors : sequence of Tensor, optional
            What to mix, with one row per node of this rank. By default, the parameters.

        Examples
        --------
        Here, nodes choose their two most distant neighbours every ten steps:

        >>> import torch
        >>> from topokit_trainer.runner.algorithms import Algorithm
        >>> class Farthest(Algorithm):
        ...     def prepare(self, nodes, step):
        ...         self.peers = torch.zeros(len(nodes.keys), nodes.schedule.nodes).double()
        ...         nodes.keep("peers", [self.peers])
        ...
        ...     def step(self, nodes, step):
        ...         nodes.descend(step)
        ...         if step % 10 == 0:
        ...             self.peers.zero_()
        ...             x = torch.cat(nodes.parameters, dim=1)
        ...             for row, inbox in enumerate(nodes.messages(step, x)):
        ...                 distances = (inbox.values - x[row]).norm(dim=1)
        ...                 chosen = inbox.senders[distances.argsort()[-2:]]
        ...                 self.peers[row, [inbox.node, *chosen.tolist()]] = 1
        ...         nodes.mix_with(step, self.peers / self.peers.sum(1, keepdim=True))
        """
        if tensors is None:
            tensors = self.parameters
        elif isinstance(tensors, Tensor):
            tensors = [tensors]
        self._require_one_row_per_node("mix_with", tensors)
        matrix = gather_mixing_matrix(weights, self.living, self.world)
        if self.schedule.kind == "failures":
            require_working_links(matrix, self.rounds.round(round_number))
        self.combine((plan_round(matrix, self.world), [x.view(len(x), -1) for x in tensors]))

    def messages(self, round_number: int, tensor: Tensor) -> list[Inbox]:
        """Send each node's row of a tensor to its neighbours in a round of the schedule. All ranks must call this.

        Returns
        -------
        list of Inbox
            What each node of this rank has received. Later changes of `tensor` do not affect it.

        Examples
        --------
        Here, each node takes the median of its own and its neighbours' parameters:

        >>> import torch
        >>> from topokit_trainer.runner.algorithms import Algorithm
        >>> class Median(Algorithm):
        ...     def step(self, nodes, step):
        ...         nodes.descend(step)
        ...         for x in nodes.parameters:
        ...             for row, inbox in enumerate(nodes.messages(step, x)):
        ...                 models = torch.cat([x[row, None], inbox.values])
        ...                 ranked = models.sort(dim=0).values
        ...                 middle = len(ranked) // 2
        ...                 x[row] = (ranked[middle] + ranked[-middle - 1]) / 2
        """
        self._require_one_row_per_node("messages", [tensor])
        sent = tensor.detach().reshape(len(tensor), -1).contiguous()
        with self.start((self.plans(round_number), [sent])) as under_way:
            (received,) = under_way.wait()
            if received is None:
                rows = sent.clone()
            else:
                rows = torch.cat((sent, received))
        local = self.world.local_nodes(self.living)
        return split_into_inboxes(self.rounds.round(round_number), local, rows.view(len(rows), *tensor.shape[1:]))

    def compressed_messages(
        self,
        compressor: str | Callable[..., Any],
        *,
        estimates: Literal["model", "zeros"] | None = None,
        compress_by: Literal["tensor", "model"] = "tensor",
    ) -> CompressedMessages:
        """Set up compressed messages for tensors that are shaped like `parameters`. Call this in ``prepare``.

        Call it once for each kind of message, such as models and gradients. The mixing matrices must be symmetric.

        Parameters
        ----------
        compressor : str or callable
            A value of ``--compressor``, such as ``"top-k:0.1"`` or ``"mine:top:fraction=0.2"``, or your function.
        estimates : {"model", "zeros"}, optional
            By default, a node sends C(x), and nothing is kept between rounds. With this, a node and its neighbours
            keep a public estimate h of x, which starts at the initial model or at zero. The node sends C(x - h), and
            all add that to h. Checkpoints save the estimates. Your function must then contract.
        compress_by : {"tensor", "model"}
            Whether each parameter tensor is compressed separately, or the whole model as one vector.

        Returns
        -------
        CompressedMessages
            Its method ``changes`` sends the messages of a round, and counts their bits.

        Examples
        --------
        This equals ``--algorithm choco-sgd --consensus-step 0.3``:

        >>> from topokit_trainer.runner.algorithms import Algorithm
        >>> class Choco(Algorithm):
        ...     options = ("compressor",)
        ...
        ...     def __init__(self, compressor, gamma=0.3):
        ...         self.compressor, self.gamma = compressor, gamma
        ...
        ...     def prepare(self, nodes, step):
        ...         self.messages = nodes.compressed_messages(self.compressor, estimates="model")
        ...
        ...     def step(self, nodes, step):
        ...         nodes.descend(step)
        ...         changes = self.messages.changes(step, nodes.parameters)
        ...         for x, change in zip(nodes.parameters, changes):
        ...             x.add_(change, alpha=self.gamma)
        """
        self._require_one_row_per_node("compressed_messages", [])
        if self.preparing_step is None:
            raise InputError("call compressed_messages in prepare and keep its result, so that the run can resume")
        number = len(self.compressed)
        # The first kind draws as the built-in algorithms do, and each further one independently.
        seed = keyed_seed(self.seed, "compressed messages", number) if number else self.seed
        messages = CompressedMessages(
            self,
            self.stacks,
            compressor,
            estimates=estimates,
            by=compress_by,
            seed=seed,
            is_resumed=self.preparing_step > 0,
        )
        if estimates is not None:
            self.states[f"public estimates {number}"] = AlgorithmState(*estimates_by_node(messages.replicas))
        self.compressed.append(messages)
        return messages

    def _require_one_row_per_node(self, operation: str, tensors: Sequence[Tensor]) -> None:
        if self.recovery is not None or self.schedule.copies != 1:
            raise InputError(f"{operation} works neither with --on-failure reweight nor with several copies per node")
        for x in tensors:
            if not isinstance(x, Tensor) or x.shape[:1] != (len(self.keys),):
                found = f"shape {tuple(x.shape)}" if isinstance(x, Tensor) else type(x).__name__
                raise InputError(
                    f"{operation} needs a tensor with a row for each of this rank's {len(self.keys)} nodes, such as "
                    f"nodes.parameters[0]; got {found}"
                )
            if x.device != self.stacks.stacks[0].device:
                raise InputError(f"{operation} got a tensor on {x.device}; move it to the device of nodes.parameters")

    def run_round(self, act: Callable[[], None], tensors: Sequence[Tensor]) -> None:
        """Call `act`, a round that changes `tensors` in place. With recovery, repeat the round if ranks are lost."""
        if self.recovery is None:
            act()
        else:
            self.recovery.round(act, [*tensors, *self.stacks.buffers.values()])

    def go_on_without(self, world: World, left: SurvivorRounds) -> None:
        """Switch to the surviving ranks and the schedule for their nodes, after other ranks were lost."""
        exchange = Exchange(world)
        exchange.bytes_sent = self.exchange.bytes_sent
        self.take_over(left, exchange)
        self.lost = left.lost
        self.recorder = None  # the survivors have new numbers, and some of them may have repeated a round
        self._branch = None

    def copy_followed_state(self) -> None:
        """Give all nodes the first node's state that has no mean, such as a codebook. No round may be in flight."""
        stacks = [self.stacks.buffers[name] for name in self.stacks.followed if self.stacks.buffers[name].numel()]
        first = [stack[0] for stack in stacks]

        def broadcast() -> None:
            if self._branch is None:
                self._branch = BroadcastTrees(self.world, self._linked_ranks()).parent_and_children(0)
            parent, children = self._branch
            transport = self.exchange.transport(first)
            if parent is not None:
                receive_tensors_(transport, parent, first)
            send_tensors(transport, self.world.device, children, first)
            for stack in stacks:
                stack[1:] = stack[0]

        self.run_round(broadcast, [])
        self._was_round_repeated()
        if self.recorder is not None:  # the broadcast waits for the step's rounds, and has its own latency
            self.recorder.end_exchange()
        self.count_messages(self.living - 1, stacks)

    def _linked_ranks(self) -> list[tuple[int, int]] | None:
        """Return the pairs of ranks that the schedule connects, or None if messages may need other links."""
        if self.lost or self.world.routes is not None:
            return None
        return communicating_pairs(self.schedule, self.world.size)

    def measured(self) -> AbstractContextManager[None]:
        """If `measure` is set, record how much the round inside this block shrinks the consensus error."""
        return self._measuring_contraction() if self.measure else UNMEASURED

    @contextmanager
    def _measuring_contraction(self) -> Iterator[None]:
        before = self._consensus_distance(self.parameters)
        yield
        self._record_contraction(before, self._consensus_distance(self.parameters))

    def start_mixing(self, round_number: int) -> Overlap:
        """Start a round with the current parameters. Gradients can be computed while its messages are in flight."""
        self._overlap = Overlap(self, round_number)
        return self._overlap

    def count_all_reduce(self, size: int | None = None) -> None:
        """Count the bytes that a ring all-reduce of `size` bytes (default: one model) sends, per node and per rank."""
        size = size or self.stacks.bytes_per_node
        self.bytes_per_node += ring_all_reduce_bytes(self.living, size)
        self.exchange.bytes_sent += round(ring_all_reduce_bytes(self.world.size, size))
        if self.recorder is not None:
            self.recorder.add_all_reduce(size)

    def agree(self) -> bool:
        """Return whether the nodes' parameters differ only by rounding. All ranks must call this."""
        distance = self._consensus_distance(self.parameters)
        return not self.stacks.rows or distance <= self._consensus_tolerance()

    def _record_contraction(self, before: float, after: float) -> None:
        if not self.stacks.rows:
            return
        if before > self._consensus_tolerance():
            self.contraction = after / before
        else:  # the nodes already agreed, so the ratio would only compare rounding errors
            self.contraction = None

    def _consensus_tolerance(self) -> float:
        """Return the rounding error of the mean. A smaller distance counts as consensus."""
        errors = [stack[0].norm().double() * torch.finfo(stack.dtype).eps for stack in self.parameters]
        return float(torch.stack(errors).sum())

    def _consensus_distance(self, stacks: Sequence[Tensor]) -> float:
        return consensus_distance(stacks, self.uniform, self.world)


class Overlap:
    """A gossip round that overlaps with the optimizer step.

    `finish` adds the round's change, sum_j w_ij (x_j - x_i), computed from the values at the start of the round.
    If the change is added after the optimizer step, the step still sees the unmixed x. The result is
    ``x+ = W x - eta u(x)`` for every optimizer, even one whose step depends on the parameters, as with weight decay.
    """

    def __init__(self, nodes: Nodes, round_number: int, others: Sequence[Tensor] = ()) -> None:
        self.nodes = nodes
        self.measure = nodes.measure
        self.round_number = round_number
        self._tensors = [*nodes.parameters, *others]
        self.begin()

    def begin(self) -> None:
        """Send the current parameters."""
        self.start: Sequence[Tensor] = self._tensors
        self.world: World | None = None  # the ranks that the messages were sent to
        if self.nodes.recovery is None and not self.measure:
            self._send(keep=True)
            return
        self.start = [values.clone() for values in self.start]
        if self.nodes.recovery is None:
            self._send()
            return
        with suppress(PeerLostError):  # `finish` sends again, and finds out which rank was lost
            self._send()

    def _send(self, keep: bool = False) -> None:
        nodes = self.nodes
        self._pending_exchange = nodes.start_rounded(
            nodes.plans(self.round_number), self.start, nodes.roundings, keep=keep
        )
        self.world = nodes.world

    def finish(self) -> None:
        """Wait for the neighbours' parameters, and add the round's change to the local parameters."""
        self.nodes._overlap = None
        self.nodes.run_round(self._add_round_change, self._tensors)

    def _add_round_change(self) -> None:
        nodes = self.nodes
        if self.world is not nodes.world:
            self._send()  # some of the original receivers were lost
        with self._pending_exchange as under_way:
            under_way.add_to(self._tensors)
            if self.measure:
                count = len(nodes.parameters)
                before = nodes._consensus_distance(self.start[:count])
                mixed = self.start[:count]
                if nodes.recovery is not None:  # the round may have to be repeated from the same values
                    mixed = [values.clone() for values in mixed]
                under_way.add_to(mixed)
                nodes._record_contraction(before, nodes._consensus_distance(mixed))
