"""`GossipMixer`, which a user's own training loop calls to average parameters according to a schedule.

The mixer wraps neither the model nor the optimizer. It reads and writes parameters in place, between optimizer steps,
so schedulers, clipping, hooks, gradient scaling, compilation and state dicts work unchanged.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from typing import Any

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from topokit.building.find_topology import is_name
from topokit.building.source import ScheduleLike
from topokit.errors import InputError
from topokit_trainer.common.assignment import node_name, node_of_single_rank
from topokit_trainer.common.outer import OuterStep
from topokit_trainer.common.ranks.default_group import count_ranks
from topokit_trainer.gossip.asynchronous import AsynchronousGroup
from topokit_trainer.gossip.diverging_steps import refuse_diverging_steps
from topokit_trainer.gossip.fixed_group import FixedGroup
from topokit_trainer.gossip.group import GossipGroup
from topokit_trainer.gossip.group_choice import create_group, start_script_checks
from topokit_trainer.gossip.handover import optimizers_of
from topokit_trainer.gossip.initial_sync import verify_and_assign_nodes
from topokit_trainer.gossip.rank_share import LEFT_OUT, RankShare
from topokit_trainer.gossip.ranks import gossip_world, join_launcher, reroute_trees_around_firewalls
from topokit_trainer.gossip.state_format import OTHER_RANK_ERROR, StateFormat
from topokit_trainer.mixer.checks.long_waits import report_long_waits
from topokit_trainer.mixer.combinations import combine
from topokit_trainer.mixer.core import Round
from topokit_trainer.mixer.master_weights import MasterWeights
from topokit_trainer.mixer.model_tensors import ModelTensors
from topokit_trainer.mixer.replica import Replica
from topokit_trainer.mixer.settings import Settings, positive
from topokit_trainer.split_batch.front import SharingMixer
from topokit_trainer.split_batch.loading import SplitSource


class GossipMixer(SharingMixer[FixedGroup]):
    """Average the parameters of this rank with those of its peers, one round of a schedule at a time.

    Call `mix` after ``optimizer.step()``: x+ = W (x - eta u(x)). To overlap communication with computation, call
    `start` before the forward pass, and `finish` between the backward pass and ``optimizer.step()``:
    x+ = W x - eta u(x), as in D-SGD [1]_. Under torchrun, srun or mpirun, the mixer creates the process group if
    there is none, and destroys it at exit. Without a launcher, the mixer does nothing. `topokit_trainer.gossip` has
    the methods' details.

    Parameters
    ----------
    model : Module or iterable of Parameter
        The model, or the submodule to average. Every rank begins with the values of rank 0, frozen parameters and
        buffers included; only tensors that differ are sent. ``model.parameters()`` stands for the model. Any other
        collection of parameters brings only the running statistics of the normalization layers that own some of them.
        Tensors listed in the model's ``_ddp_params_and_buffers_to_ignore`` are never synchronized.
    schedule : str, Path, Schedule or matrices
        The name of a topology, such as ``"one-peer-exponential"``, or anything else that `topokit.as_schedule`
        accepts. A named topology is built with one node per rank.
    node : str or int, optional
        The name of this rank's node, or ``"by-rank"`` for the nodes in order. Default: ``TOPOKIT_NODE``, or else the
        host's name (``host:k`` for its k-th of several ranks), or the order if no host is named like a node.
    mesh : DeviceMesh, optional
        The ranks that gossip: one axis of a device mesh, such as ``mesh["gossip"]``. Default: all ranks.
    every : int, optional
        The number of optimizer steps between two rounds. Default: 1, or 30 with outer steps.
    rounds_per_step : int, optional
        The consecutive rounds of plain gossip in each call of `mix`. Each adds its bytes and its latency.
        Their product must preserve the mean; single rounds need not, unless messages are rounded or lost.
        Default: the number that the schedule was designed for, or 1. A loaded state keeps its own.
    outer : OuterStep or str, optional
        Take an outer step with momentum after each ``every`` local steps, as DiLoCo does. Pass an `OuterStep`, or the
        name of one of its methods, such as ``"gossip-isoloco"`` or ``"isotropic"``. Call `mix` after every step.
    broadcast : bool
        Whether ranks begin with the parameters and buffers of rank 0, instead of their own.
    message_dtype : {"int8", "bfloat16"}, optional
        Round the parameters for the messages of plain gossip, which then computes x + (W - I) Q(x). This preserves the
        mean of the models, but ranks agree only to within about one quantization step. It works on directed schedules,
        and with `start` and `finish`. The averaged model stays exact.
    compressor : str or callable, optional
        How to compress messages, as in ``topokit train --compressor``: for example ``"top-k:0.01"``, ``"sign"`` or
        ``"qsgd:16"``. Compressed gossip needs `mix` and a symmetric schedule, except that ``"bf16"`` with outer steps
        works on every schedule. Methods that compute the exact mean accept any compressor: a schedule of trees, and the
        outer steps diloco, isoloco, gossip-isoloco and average. Compressed gossip without outer steps also accepts a
        function of a tensor that returns what the receiver gets, and its bits; see `topokit_trainer.gossip`.
    consensus_step : float, optional
        The consensus step size of compressed rounds (CHOCO-SGD's gamma). By default, it is tuned in a short trial.
        Loading a state restores the saved step size, with a warning if you have passed another one.
    trigger : str, optional
        The event trigger of SQuARM-SGD, as in ``topokit train --trigger``: ``"constant:C"``,
        ``"step:C,INCREMENT,EVERY[,UNTIL]"`` or ``"power:C,EXPONENT"``. A rank sends one byte instead of its message,
        unless the squared distance of its model from the estimate that its peers hold exceeds this threshold times the
        squared learning rate. It needs `compressor` and `optimizer`. On a GPU, each round then waits for the device.
    acid : bool
        Accelerate a pairwise schedule with A²CiD². On such a schedule, as on ``"pairwise:graph=ring,rate=1"``, ranks
        average in the background, and `mix` waits for no peer. Only the calls that all ranks make together wait.
        The rate counts per step of the fastest rank, so a rank that is slow or evaluates keeps averaging.
        While most other ranks wait in such a call, a rank's further steps are discarded; see `steps`.
    optimizer : Optimizer or list of Optimizer, optional
        The optimizers that train the model. TELEPORTATION hands their ``state``, and the numbers in their parameter
        groups, to the next `active` ranks. A trigger uses the learning rate of the first group in the last step.
    momentum_mixing : {"local", "mixed", "quasi-global"}
        How plain gossip shares the momentum of `optimizer`, which must then be ``torch.optim.SGD``. ``"mixed"``
        averages it with the parameters, which doubles the bytes; `start` sends that of the previous step.
        ``"quasi-global"`` computes it from the change of this rank's model, and keeps two more float32 copies.
    correct_drift : bool
        Correct the drift between ranks with different data. This needs SGD, Adam or AdamW as `optimizer`, and keeps a
        float32 copy of the model. With Adam, each message also has a byte per parameter for the second moment, except
        with a `compressor`. With `every` or a `compressor`, it needs `mix`. It uses ``"rotated-sign"`` for ``"sign"``.
    scale_weights : bool
        Whether `start` scales the mixing weights towards the identity if their smallest eigenvalue is below -0.75, or
        below -0.6 with mixed momentum. Such weights can make overlapped steps diverge. `mix` scales them only with
        `correct_drift`, whose threshold is -1/3, and which also shrinks large weights. Saved states keep that scale.
        If an unscaled self weight is below -0.4, which can diverge with momentum, the rounds shrink the edges of such
        hubs. They do not if you pass an `optimizer` without a ``momentum``, such as Adam. Saved states keep that too.
    master_weights : iterable of Tensor, dict or callable, optional
        The optimizer's own copies of the parameters, if it keeps any, such as float32 master weights. The mixer
        averages these copies, and writes the result to the model too. Pass a list in the order of the parameters, a
        dict from each parameter to its copy, or a function that returns a parameter's copy (or None). The function is
        called in every round.
    split_batch : bool
        Treat the batch of `loader` as that of the whole run, and give each rank a share that fits its measured speed.
        The ranks average their gradients in every step, which gives one machine's result. If the network is too slow
        for that, the run compresses them with `compressor` (default: ``"int:4"``), takes local steps, or lets the
        fastest rank train alone. With `every` or `outer`, it always takes local steps; `outer` then defaults to
        ``"auto"``, and `every` to 15.

    Attributes
    ----------
    rank, size : int
        The index of this rank among the ranks that gossip, and the number of ranks that gossip.
    node : str or int
        The name of the node that this rank plays, or its number if the schedule has no names.
    schedule : Schedule or None
        The schedule in use, or None if there is only one rank.
    is_asynchronous : bool
        Whether the schedule is pairwise.
    rounds : int
        The number of completed rounds. In asynchronous gossip, each step counts as one.
    bytes_sent : int
        All bytes that this rank has sent so far.

    Raises
    ------
    InputError
        If the schedule does not fit the ranks, or the ranks have different settings. All ranks raise the error. A
        single rank refuses what works for no number of ranks.

    See Also
    --------
    topokit_trainer.elastic.ElasticMixer : The mixer for sites that join and leave.
    topokit.design : Create the schedule of a named topology.
    topokit_trainer.train : Run one experiment with the built-in training loop.

    Notes
    -----
    Models on devices other than CPU and CUDA are averaged through a copy on the CPU. A model that spans several devices
    is averaged on the device of its first parameter.

    Loading weights with ``load_state_dict``, on all ranks after the same step, resets the outer momentum. After the
    first backward pass, any other change of the weights counts as an optimizer step. With compression or outer steps,
    unfreezing a layer costs one all-reduce of the trained parameters.

    Parameters with NaN or Inf are replaced by the mean of the peers' parameters. With outer steps, they are replaced
    by the slow weights, and with compressed gossip, by the estimate that the peers hold.

    ``model.parameters()`` stands for the whole model. With any other collection of parameters, the only buffers that
    are mixed are the running statistics of their layers. Such a collection is refused if layers with different
    statistics share a parameter.

    A module's buffers go together with the values that it assigns to its attributes (numbers, strings, dtypes, tensors
    and containers of these), so caches such as dynamic RoPE stay valid. If an evaluation or a discarded update changes
    a module's buffers, topokit restores them and these attributes. If training changes a non-persistent buffer,
    checkpoints hold it and these attributes.

    With ``rounds_per_step``, single rounds may change the mean, if a step's rounds together preserve it; such rounds
    allow neither failures nor ``message_dtype``. A ``chebyshev`` schedule needs its whole period in each step, so the
    mixer refuses ``every`` and outer steps wherever single rounds can more than double the ranks' differences.

    SAM and MADGRAD can undo the rounds, and the mixer then stops. With SAM, use ``mix()`` instead of ``start()`` and
    ``finish()``. ``ZeroRedundancyOptimizer`` communicates in every step, so the mixer warns; use a plain optimizer
    instead.

    In compressed gossip, a node's neighbours keep estimates of its model. If the graph changes between rounds,
    neighbours that receive in different rounds hold different estimates of a node. With ``random-matching`` or your own
    random function, any two nodes can meet, so each pair has its own. A rank with one of n nodes then keeps 2(n-1)
    estimates, and one process with all nodes keeps n(n-1). An estimate is updated only when its pair meets, so strong
    compression needs a smaller ``consensus_step`` than on a fixed graph.

    With ``split_batch``, a run chooses its strategy again at intervals. It takes the first of exact, compressed and
    local that spends at most 15 % of the time on exchanges, or else the fastest. If one machine is faster than that, it
    trains alone.

    A compressed run returns to exact gradients only if it resumes or its machines change. Once a run takes local steps,
    it keeps them. Runs of under 40 steps never choose them.

    On a schedule of trees, if the links carry an uncompressed model within milliseconds, the CPU limits a round, so the
    model travels in fewer messages, and a small one along a single tree.

    The mixers, the Hugging Face and Lightning callbacks and ``topokit train`` treat state that is not trained as
    follows:

    - Running statistics of normalization layers, and a frozen moving average of the weights, are not sent in the
      rounds. The averaged model has their mean.
    - Anything else that changes, such as spectral norms, codebooks, counters and your own normalizers, is copied from
      one rank in each round, as DDP does. The averaged model has that rank's values.
    - Constants and non-persistent buffers are not sent; like the weights, they start as those of rank 0. The averaged
      model has each rank's own, and in ``topokit train`` the first node's.

    A split batch always takes local steps with ``weight=``, ``seconds=``, ``own_data=True``, sparse gradients, messages
    that keep getting lost, or a loop that neither calls ``backward()`` nor passes ``by_step=True``.

    With ``correct_drift`` and ``rounds_per_step``, the matrix W of the correction is the product of a step's rounds. If
    large weights allow the correction only a small gain, topokit scales each round towards the identity, and says so.

    In asynchronous gossip, ranks space their averagings evenly, and mostly take their neighbours in turn.

    References
    ----------
    .. [1] Lian et al. (2017). Can Decentralized Algorithms Outperform Centralized Algorithms?
       https://arxiv.org/abs/1705.09056

    Examples
    --------
    >>> model = nn.Linear(4, 2)
    >>> mixer = GossipMixer(model, "one-peer-exponential")
    >>> mixer.mix()
    Round(number=1, waited=0.0, bytes_sent=0, consensus_distance=None)
    """

    def __init__(
        self,
        model: nn.Module | Iterable[nn.Parameter],
        schedule: ScheduleLike,
        *,
        node: str | int | None = None,
        mesh: DeviceMesh | None = None,
        every: int | None = None,
        rounds_per_step: int | None = None,
        outer: OuterStep | str | None = None,
        broadcast: bool = True,
        message_dtype: str | torch.dtype | None = None,
        compressor: str | Callable[..., Any] | None = None,
        consensus_step: float | None = None,
        trigger: str | None = None,
        acid: bool = False,
        optimizer: Optimizer | Sequence[Optimizer] | None = None,
        momentum_mixing: str = "local",
        correct_drift: bool = False,
        scale_weights: bool = True,
        master_weights: MasterWeights | None = None,
        split_batch: bool = False,
    ) -> None:
        settings = Settings.of(
            every,
            outer,
            compressor,
            split_batch,
            trigger=trigger,
            acid=acid,
            message_dtype=message_dtype,
            momentum_mixing=momentum_mixing,
            scale_weights=scale_weights,
            correct_drift=correct_drift,
            rounds_per_step=rounds_per_step,
        )
        optimizers = optimizers_of(optimizer)
        tensors = ModelTensors(model)
        join_launcher(tensors.device)
        if count_ranks() > 1:
            report_long_waits(self)
        world = gossip_world(mesh, tensors.device)
        self.model = tensors.model
        self.rank = world.rank
        self.size = world.size
        combination = combine(
            schedule,
            settings,
            world.size,
            has_mesh=mesh is not None,
            has_optimizer=bool(optimizers),
            has_16_bits=any(x.requires_grad and x.element_size() == 2 for x in tensors.parameters),
        )
        self.schedule = combination.schedule
        self.is_asynchronous = combination.kind == "pairwise"
        self._combination = combination
        self._optimizers = optimizers
        self._is_new_run = True  # until a step is accepted, or a state is loaded
        self._largest_total = 0  # of the loops over `steps` so far
        replica = Replica(tensors, master_weights, combination.settings)
        if self.schedule is None:
            self.node = node_of_single_rank(combination.example, node)
        else:
            world, self.schedule = verify_and_assign_nodes(world, self.schedule, replica, node, broadcast=broadcast)
            self.node = node_name(self.schedule, world.rank)
            if is_name(schedule):
                self.schedule = reroute_trees_around_firewalls(world, self.schedule)
        group = create_group(
            world, self.schedule, replica, optimizers, broadcast=broadcast, consensus_step=consensus_step
        )
        super().__init__(replica, group)
        self._state_format = StateFormat(replica, self.size)
        self._checkpoints = start_script_checks(group, replica, optimizers, broadcast=broadcast)

    @property
    def active(self) -> bool:
        """Whether this rank's next step counts. This is always true, except with TELEPORTATION on several ranks.

        A rank that is not active can skip the step, but must still call `mix`, and step its learning-rate scheduler.
        Its model is out of date, except inside `averaged`, and is overwritten when the rank becomes active.

        Examples
        --------
        >>> GossipMixer(nn.Linear(4, 2), "ring").active
        True
        """
        return self._group.active

    @property
    def averagings(self) -> int:
        """In asynchronous gossip, how often this rank has averaged with a neighbour since the mixer was created."""
        if isinstance(self._group, AsynchronousGroup):
            return self._group.averagings
        return 0

    # An event trigger

    @property
    def messages_skipped(self) -> int:
        """The messages that the trigger has skipped on this rank since the mixer was created, counted once per peer."""
        return self._group.counts.silent

    @property
    def skipped_fraction(self) -> float:
        """`messages_skipped` as a fraction of the messages that this rank would have sent without a trigger."""
        return self.messages_skipped / max(self.messages_skipped + self._group.counts.messages, 1)

    # A split batch

    @property
    def shares(self) -> list[float]:
        """With ``split_batch``, each rank's fraction of the current round's samples. Empty before the first batch."""
        share = self._group.share
        if share is None or not share.load:
            return []
        counts = share.counts()
        return [counts[self._group.world.rank_of(rank)] / sum(counts) for rank in range(len(counts))]

    def loader(
        self, loader: DataLoader[Any], *, steps: int, accumulation: int = 1, by_step: bool = False
    ) -> Iterator[Any]:
        """With ``split_batch``, yield this rank's share of each batch, until the run has reached step `steps`.

        After the ``backward()`` of a step's last batch, the parameters have the gradient of the whole step.

        Parameters
        ----------
        loader : DataLoader
            The DataLoader that one machine would use, with the whole map-style dataset and any sampler.
        steps : int
            The total number of steps of the run. In a loop over epochs, pass a growing number.
        accumulation : int
            The batches per call of `mix`. The run's batch is that many batches of `loader`, and each becomes smaller.
        by_step : bool
            Yield an iterator over the batches of each step, instead of single batches. A step may then have fewer
            batches or none, which a GPU and a very slow machine need. Still divide the loss by `accumulation`. The
            gradients are complete when the iterator ends.

        Examples
        --------
        >>> mixer = GossipMixer(nn.Linear(4, 2), "tree-packing", split_batch=True)
        >>> for x in mixer.loader(DataLoader(torch.ones(100, 4), batch_size=8), steps=10):
        ...     done = mixer.mix()
        >>> len(x), mixer.shares
        (8, [1.0])
        """
        self._refuse_repeated_end(self._group.steps, steps)
        share = self._require_batch_share()
        share.last_step = steps
        with closing(self._split_batches(loader, steps, accumulation, by_step=by_step)) as items:
            for item in items:
                if self._group.world.rank in share.left_out:
                    share.sync.warn_once("left out", LEFT_OUT.format(rank=self.rank))
                yield item

    def batches_of(self, source: SplitSource, last_step: int = 0) -> Generator[Any]:
        """Yield this rank's share of the batches of `source` indefinitely. Pass the run's `last_step`, if known."""
        self._require_batch_share().last_step = last_step
        return source.batches(self._require_batch_share())

    def _require_batch_share(self) -> RankShare:
        if self._group.share is None:
            raise InputError("loader() needs split_batch=True; without it, give the DataLoader a DistributedSampler")
        return self._group.share

    # Rounds

    @torch.no_grad()
    def mix(self, *, measure: bool = False) -> Round:
        """Average with the peers of the next round or rounds; call it after every optimizer step.

        Parameters
        ----------
        measure : bool
            Whether to measure the consensus error. That needs an all-reduce, so all ranks must pass the same value.

        Raises
        ------
        TopokitError
            If a peer has ended, or does not answer.
        InputError
            In the first call of a new run, if its rounds or its quasi-global momentum are known to diverge.
        """
        if self.under_way:
            raise InputError("a round is in progress, and needs finish(); use mix() alone, or start() with finish()")
        self._check_new_run(overlaps=False)
        self._check_resumed_state(has_stepped=True)
        return self._step_and_measure(self._group.count_step, self._group.run_round, measure)

    @torch.no_grad()
    def start(self) -> None:
        """Start sending the current parameters to the peers of the next round. Call this before the forward pass.

        With ``every`` above one, a round lasts ``every`` steps, and further calls during the round do nothing. You
        can evaluate and save after any of these steps.

        Raises
        ------
        InputError
            If the optimizer has stepped since the last call, and `finish` was not called.
        """
        self._combination.require_overlap()
        if not self._replica.training.paused:
            self._require_ready()
            self._check_new_run(overlaps=True)
            self._state_format.require_saved_messages(self._group.steps)
            self._check_resumed_state(has_stepped=False)
            self._group.start()
            self._undone.after_start()

    @torch.no_grad()
    def finish(self, *, measure: bool = False) -> Round:
        """Apply the result of the round in progress; call it after the backward pass and before ``optimizer.step()``.

        The arguments, the return value and the exceptions are the same as for `mix`.
        """
        self._combination.require_overlap()
        self._state_format.require_saved_messages(self._group.steps)
        self._check_resumed_state(has_stepped=False)
        return self._step_and_measure(self._group.count_started_step, self._group.finish_round, measure)

    def _check_new_run(self, *, overlaps: bool) -> None:
        if self._is_new_run and not self._replica.training.paused:
            refuse_diverging_steps(self._combination, self._optimizers, overlaps=overlaps)
            self._is_new_run = False

    def _check_resumed_state(self, *, has_stepped: bool) -> None:
        if self._checkpoints is None or self._checkpoints.is_published or self._replica.training.paused:
            return
        self._checkpoints.before_round(self._group.steps, has_stepped=has_stepped, active=self.active)

    def _step_and_measure(self, count_step: Callable[[], bool], run_round: Callable[[], None], measure: bool) -> Round:
        rounds_before = self.rounds
        if self._replica.training.paused:
            return Round(rounds_before)
        result = self._take_step(count_step, run_round)
        if self._checkpoints is not None:
            self._checkpoints.after_step()
        if measure and self.size > 1 and result.number != rounds_before:
            return replace(result, consensus_distance=self.consensus_distance())
        return result

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Inside the block, `mix`, `start` and `finish` do nothing, and steps do not count."""
        was_paused = self._replica.training.paused
        self._replica.training.paused = True
        try:
            yield
        finally:
            self._replica.training.paused = was_paused

    @property
    def under_way(self) -> bool:
        """Whether there is a round that `start` has begun and `finish` has not ended."""
        return self._group.under_way is not None

    def consensus_distance(self, *, sample: int | None = None) -> float:
        """Measure the root mean square distance of the ranks' parameters from their mean; all ranks call this together.

        Parameters
        ----------
        sample : int, optional
            Estimate the distance from this many parameter values. All ranks must pass the same number. Each value costs
            8 to 16 bytes of traffic, and a few thousand values are enough for logging. By default, all values are used,
            which sends two to four times the size of a float32 model.

        Examples
        --------
        >>> GossipMixer(nn.Linear(4, 2), "ring").consensus_distance(sample=4096)
        0.0
        """
        if sample is not None:
            sample = positive("sample", sample, "values")
        return self._group.consensus_distance(sample)

    @contextmanager
    def join(self) -> Iterator[None]:
        """Wrap a training loop, so that a rank that runs out of data keeps gossiping until all ranks have finished.

        All ranks must enter the block, as with the ``Join`` of DistributedDataParallel.

        A rank without batches gets new parameters, but its BatchNorm statistics go stale. Each step that it misses
        therefore reduces their weight in the averaged model by a tenth. After the block, all ranks have that mean.

        In asynchronous gossip, a slow rank's steps are discarded once most other ranks have finished, until it has
        taken as many as they have. `steps` wastes none.

        Examples
        --------
        >>> with GossipMixer(nn.Linear(4, 2), "ring").join():
        ...     pass  # a loop over this rank's data
        """
        yield
        self._group.shadow_others()

    def steps(self, total: int) -> Iterator[int]:
        """Yield the number of steps that all ranks have taken together, until it reaches `total`.

        In asynchronous gossip, faster ranks take more of these steps, and all ranks stop together. They wait for each
        other only at the start, so they may exceed `total` slightly, and each sees only some of the numbers.
        So compute a scheduled learning rate from the number, and evaluate between two loops with growing totals.

        Parameters
        ----------
        total : int
            The calls of `mix` on all ranks, counted from the start of the run. Call `mix` once in each iteration.

        Raises
        ------
        InputError
            If the loop would be empty because its total has not grown.

        Examples
        --------
        >>> list(GossipMixer(nn.Linear(4, 2), "pairwise").steps(3))
        [0, 1, 2]
        """
        total = positive("total", total, "steps")
        if isinstance(self._group, AsynchronousGroup):
            numbers = self._group.share_steps(total)
        else:
            numbers = iter(range(self._group.steps * self.size, total, self.size))
        has_grown = total > self._largest_total
        self._largest_total = max(total, self._largest_total)
        first = next(numbers, None)
        if first is not None:
            yield first
            yield from numbers
        elif not has_grown:  # otherwise, a resumed run may be passing the loops that it has finished
            raise InputError(
                f"this loop over mixer.steps({total}) would train nothing, because the total counts from the start of "
                f"the run; pass a growing total, such as mixer.steps({total} * (epoch + 1))"
            )

    def state_dict(self) -> dict[str, Any]:
        """Return the mixer's state, which is needed to resume along with the model and optimizer.

        Each rank must save its own copy of all three, with ``torch.save`` or ``torch.distributed.checkpoint``.
        """
        saved_with = None
        if self._checkpoints is not None:
            saved_with = self._checkpoints.state_dict()
        identity = {"rank": self._group.world.rank, "process": self.rank}  # "rank" is the number of the node
        of_model = {"saved with": saved_with, "unsaved buffers": self._replica.unsaved.state_dict()}
        return self._state_format.pack(self._group.state_dict() | identity | of_model)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore this rank's result of `state_dict`. Load the model after creating the mixer, before or after this.

        This warns if ``every``, ``message_dtype``, ``momentum_mixing``,
        ``correct_drift``, the trigger, the outer learning rate, the outer momentum or the overlap has changed.
        If another rank has saved the state, the next step raises `InputError` on all ranks. So does one of the next
        steps if the model or the optimizer was not saved with this state. The averaged model is accepted.

        If a solver or a search now gives another result for the same graph and options, the mixer continues with the
        saved schedule. If the request has changed, `topokit_trainer.gossip.schedule_from_state` returns that schedule.

        Raises
        ------
        InputError
            If the state is not from a `GossipMixer`, or was saved with another node, model, schedule, outer step,
            compressor or ``rounds_per_step``.
        """
        state = self._state_format.unpack(state, self._group.schedule, self._group.world)
        if refusal := self._group.node_mismatch_message(state):
            raise InputError(refusal)
        super().load_state_dict(state)
        self._replica.unsaved.load_state_dict(state["unsaved buffers"])
        momentum_mixing = self._combination.settings.momentum_mixing
        self._is_new_run = state["settings"].get("momentum_mixing", "local") != momentum_mixing
        self.schedule = self._group.schedule  # a state may bring its own rounds
        share = self._group.share
        averages_gradients = share is not None and share.sync.is_on
        ranks_are_equal = share is not None and averages_gradients and not share.left_out
        is_own_state = state["rank"] == self._group.world.rank
        if self._checkpoints is not None:
            # A state of step 0 fits any weights, and ranks that average gradients may get those of another rank.
            fits_any_weights = not state["steps"] or averages_gradients
            saved_with = None
            if is_own_state and not fits_any_weights:
                saved_with = state.get("saved with")
            self._checkpoints.load_state_dict(saved_with, state["steps"])
        if isinstance(self._group, GossipGroup | AsynchronousGroup):
            # The next step raises it, because a script may still load this rank's own state, as after Accelerate's.
            objection = ""
            if state["steps"] and not (is_own_state or ranks_are_equal):
                objection = OTHER_RANK_ERROR.format(rank=self.rank, other=state.get("process", state["rank"]))
            self._group.coordinator.objection = objection

    # For trainer callbacks

    def ignore_loads(self, ignore: bool) -> None:
        """Set whether weights that are loaded into the model are temporary, and must not reset the outer steps."""
        self._replica.ignore_loads(ignore)

    def wait_for_messages(self) -> None:
        """Wait until the messages of an overlapped outer step have arrived, without applying the step."""
        self._replica.wait_for_messages()

    def count_bytes(self, sent: int) -> None:
        """Add to `bytes_sent` the bytes that this rank has sent by other means, such as for a checkpoint."""
        self._group.world.traffic.bytes += sent
