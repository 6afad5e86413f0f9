"""Build this rank's nodes from the settings: data, model, optimizer and gradient engine."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection, Hashable, Sequence
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import Dataset

from topokit.errors import InputError, join_with_and
from topokit.matrix import IntArray
from topokit.schedule import Schedule
from topokit_trainer.common.default_device import current_default_device, move_plain_tensors, replacing_default_device
from topokit_trainer.common.logger import warn
from topokit_trainer.common.parameters.four_bit_layers import keep_four_bit_layers_trainable
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.seeding import CPU, import_with_fixed_seed, keyed_seed, seeded_global_rngs
from topokit_trainer.common.torch_private import (
    DDP_IGNORED_NAMES_ATTRIBUTE,
    is_ignored_by_ddp,
    names_ignored_by_ddp,
    tensors_ignored_by_ddp,
)
from topokit_trainer.compat.stored_runs import averaged_local_layers
from topokit_trainer.runner.algorithms import Algorithm
from topokit_trainer.runner.config.checks import check_failures, require_known_optimum
from topokit_trainer.runner.config.code_records import Hashes
from topokit_trainer.runner.config.data_records import DataRecord, StoredReading
from topokit_trainer.runner.config.kept import KeptSplit, Split
from topokit_trainer.runner.config.option_values import PARTITIONS
from topokit_trainer.runner.config.problem_specs import USER_PROBLEM_NAME
from topokit_trainer.runner.config.train_config import ASYNCHRONOUS, TrainConfig
from topokit_trainer.runner.folder.hashing.built import hash_data, hash_model, hash_optimizer, hash_scheduler
from topokit_trainer.runner.folder.hashing.parts import UserParts
from topokit_trainer.runner.folder.identity import DataAndModel
from topokit_trainer.runner.folder.once import current_command
from topokit_trainer.runner.folder.split import kept_split
from topokit_trainer.runner.folder.stored_run import StoredRun, kept_choices
from topokit_trainer.runner.local.data.checksums import data_records
from topokit_trainer.runner.local.data.datasets import (
    Data,
    NodeBatches,
    as_data,
    load_data,
    notes_on_data_loading,
    split_validation,
    with_batch_size_of_loader,
    with_workers,
)
from topokit_trainer.runner.local.data.forms import Signature, lacks_targets
from topokit_trainer.runner.local.data.own_split import (
    read_split,
    restrict_to_trained_classes,
    tests_only_trained_classes,
    training_shares,
)
from topokit_trainer.runner.local.data.samples import BatchRequest, Samples
from topokit_trainer.runner.local.gpt import GPT
from topokit_trainer.runner.local.gradients.dropout import DropoutStreams
from topokit_trainer.runner.local.gradients.engine_choice import EngineChoice
from topokit_trainer.runner.local.gradients.engines import GradientEngine
from topokit_trainer.runner.local.models.built_in import IMAGE_MODELS, ModelFactory, mlp
from topokit_trainer.runner.local.models.checksums import (
    ModelProbe,
    checksum_of_freezing,
    model_checksums,
    unused_buffers,
)
from topokit_trainer.runner.local.models.copies import ModelCopier
from topokit_trainer.runner.local.models.losses import Loss, choose_loss, cross_entropy
from topokit_trainer.runner.local.models.original_watch import OriginalWatch
from topokit_trainer.runner.local.models.stacks import LossFunction, NodeStacks
from topokit_trainer.runner.local.models.trial import check_model_on_batch, frozen_layers, norms_in_evaluation_mode
from topokit_trainer.runner.local.optimizers import (
    NodeOptimizer,
    OptimizerFactory,
    PerNodeOptimizer,
    SchedulerFactory,
    StackedOptimizer,
    StackedSgd,
    configured_optimizer,
    configured_scheduler,
    is_elementwise,
    is_plain_sgd_or_adam,
    parameter_names_by_group,
)
from topokit_trainer.runner.nodes import Nodes
from topokit_trainer.runner.problems.distances import ProblemEvaluator
from topokit_trainer.runner.problems.gradients import Point, ProblemBatches, ProblemGradients
from topokit_trainer.runner.problems.linear import Linear
from topokit_trainer.runner.record.criteria import Target
from topokit_trainer.runner.record.evaluation import EvaluationFunction, Evaluator
from topokit_trainer.runner.record.telemetry import EvaluationCallback
from topokit_trainer.runner.setup.for_data import design_schedule_for_data
from topokit_trainer.runner.setup.node_weights import loss_factors, set_loss_factors, statistics_weights
from topokit_trainer.runner.setup.problem_loading import ProblemLike, load_problem

AVERAGED_LOCAL_LAYERS_NOTE = (
    f"the stored run averages the layers in {DDP_IGNORED_NAMES_ATTRIBUTE}; to keep them local, pass --overwrite"
)


@dataclass(frozen=True)
class Overrides:
    """The objects that a script passes in place of the configured data, model, optimizer and so on.

    The parameters of `topokit_trainer.Trainer` describe them.
    """

    data: Data | tuple[Any, Any] | Callable[[], Any] | None = None
    model: ModelFactory | None = None
    optimizer: OptimizerFactory | None = None
    scheduler: SchedulerFactory | None = None
    loss: LossFunction = cross_entropy
    evaluate: EvaluationFunction | None = None
    on_evaluation: EvaluationCallback | None = None
    on_step: Callable[[int], None] | None = None
    problem: ProblemLike | None = None

    def passed(self) -> dict[str, Any]:
        """Return the objects that differ from the defaults, by name."""
        return {name: value for name, value in vars(self).items() if value is not getattr(Overrides, name)}


OVERRIDE_NAMES = tuple(f.name for f in fields(Overrides))


@dataclass(frozen=True)
class Assembly:
    """The result of `assemble`: this rank's data, nodes and evaluator. All nodes start from the same model."""

    data: Data | None  # None for a problem
    nodes: Nodes
    evaluator: Evaluator | ProblemEvaluator
    engine_for: Callable[[str], tuple[GradientEngine, str]]  # returns a gradient engine by name, and why it was chosen
    reason: str
    notes: list[str]
    given: dict[str, str]  # names of the objects that the script passed
    schedule: Schedule  # with --for-data, this differs from the schedule that was passed
    checksums: DataAndModel  # empty if there is neither another rank nor a run folder to compare them with
    loss_name: str
    config: TrainConfig  # with the batch size of the user's DataLoader
    new_optimizer: Callable[[], NodeOptimizer]  # for a run that goes back
    step_bytes: int = 0  # the weights and activations of this rank's nodes; 0 for a problem
    original: OriginalWatch | None = None  # if a callback can reach the model

    def close(self) -> None:
        """End the workers that read the data."""
        self.nodes.batches.close()
        if isinstance(self.evaluator, Evaluator):
            Samples.of(self.evaluator.dataset).close()


def with_problem(config: TrainConfig, problem: ProblemLike | None) -> TrainConfig:
    """Return the settings of a run to which a script has passed `problem`."""
    if problem is None:
        return config
    name = problem if isinstance(problem, str) else USER_PROBLEM_NAME
    return replace(config, problem=name)


def describe_rank_mismatch(schedule: Schedule, world: World) -> str | None:
    """Return a warning if a node runs on a different rank than the schedule assigns to it, and otherwise None.

    Examples
    --------
    >>> from topokit import design
    >>> from topokit.schedule import Place
    >>> ring = design("ring", 4)
    >>> there = Schedule.of(ring.rule, placement=[Place(node=k, rank=k) for k in range(4)])
    >>> describe_rank_mismatch(there, World(size=4)) is None
    True
    >>> describe_rank_mismatch(there, World(size=2))
    'the schedule places node 1 on rank 1, but it runs on rank 0 of 2: the predicted seconds assume 4 ranks'
    """
    if schedule.placement is None or world.size == 1:
        return None
    assigned_ranks = {place.node: place.rank for place in schedule.placement if place.rank is not None}
    rank_of = world.split(schedule.nodes).rank_of
    for node, rank in sorted(assigned_ranks.items()):
        if rank_of[node] != rank:
            return (
                f"the schedule places node {node} on rank {rank}, but it runs on rank {rank_of[node]} of "
                f"{world.size}: the predicted seconds assume {max(assigned_ranks.values()) + 1} ranks"
            )
    return None


def assemble(
    schedule: Schedule,
    config: TrainConfig,
    world: World,
    given: Overrides,
    algorithm: Algorithm,
    engine: str = "",
    *,
    continues_run: bool = True,
    stored: StoredRun | None = None,
    reading: StoredReading = StoredReading(),  # noqa: B008  # it is immutable
    parts: UserParts | None = None,
) -> Assembly:
    """Build this rank's nodes, without communicating with other ranks.

    Pass `engine`, the name of a gradient engine, to override ``config.gradients``, as a resumed run does. Pass
    ``continues_run=False`` if the nodes are only measured, so that they need no checksums. `stored` is the run that
    they continue, and `reading` says how it has read its data. With `parts`, what the user's functions build is hashed.
    """
    config = with_problem(config, given.problem)
    if config.problem:
        return _assemble_problem(schedule, config.with_defaults(), world, given, algorithm, stored, parts)
    require_known_optimum(config)

    # Load the data, and split it among the nodes.
    if given.data is None:
        data = load_data(config)
    else:
        data = as_data(given.data, config.seed)
    config = with_batch_size_of_loader(config, data).with_defaults()
    local_nodes = world.local_nodes(schedule.nodes)
    dtype = getattr(torch, config.dtype)
    readable = with_workers(data, config, world)
    create_model = partial(
        _create_initial_model, given.model or _configured_model_factory(config, readable), config, world.device
    )
    model = create_model()
    norms_in_evaluation = norms_in_evaluation_mode(model)
    readable = _adapt_data_to_model(readable, model)
    split, notes = _split_data(readable, schedule, config, kept_split(config, stored), is_built_in=given.data is None)
    batches = NodeBatches(split.train, schedule.nodes, local_nodes, config, world.device, dtype, split.shares)
    notes += check_failures(schedule, config)
    schedule = design_schedule_for_data(schedule, split.train, config, split.shares, stored)
    _warn_of_placement(schedule, world)
    rows = algorithm.capacity(schedule, local_nodes)
    first_batch = batches.of(local_nodes[:rows], [0] * rows)

    # Run the model once, to choose the loss and to find the buffers that change. Then copy it for each node.
    copier = ModelCopier(model, create_model)
    make_optimizer = given.optimizer or configured_optimizer(config, schedule.nodes)
    template = make_optimizer(model)
    groups = parameter_names_by_group(model, template)
    hashes = {}
    if parts is not None:  # before any of them runs
        hashes = hash_model(parts, model) | hash_optimizer(parts, template, model)
    kept = kept_choices(stored)
    if not kept.trains_frozen_norms:
        copier.frozen_norms = frozen_layers(model, norms_in_evaluation, set(chain(*groups)))
    copier.set_training_mode(model)
    samples = Samples.of(readable.train)
    requested_loss = _requested_loss(config, given, world.device)
    choose_model_loss = partial(choose_loss, requested_loss, samples, Samples.of(readable.test))
    inputs, targets = first_batch
    traits, loss = check_model_on_batch(
        copier, (inputs[0], targets[0]), choose_model_loss, world.device, config.autocast
    )
    checksums = DataAndModel(unused_buffers=partial(unused_buffers, copier, inputs[0], world.device, config.autocast))
    checksums.hashes = hashes
    checksums.batch_size = config.batch_size
    checksums.split = split.from_file
    if getattr(algorithm.activity, "__func__", None) is Algorithm.activity:  # a wrapper forwards the method
        checksums.batches_per_epoch = batches.batches_per_epoch
    if continues_run and (config.out or world.size > 1):
        source = _source_of_data(config, given)
        checksums.data = data_records(readable, source, reading, current_command().cache, for_ranks=world.size > 1)
        checksums.has_fixed_data = not data.is_drawn
        if parts is not None and any(record.random_parts for record in checksums.data.values()):
            checksums.hashes |= _hash_random_data(parts, config, source)
    if continues_run and config.out:
        loss_module = requested_loss if isinstance(requested_loss, nn.Module) else None
        probe = ModelProbe(copier, loss, loss_module, traits.statistics, config, world.device).with_copy_of_loss()
        _record_model(checksums, probe, readable, given, has_own_loss=not isinstance(requested_loss, str))
    copies = algorithm.copies(schedule)
    stacks_without = partial(
        NodeStacks,
        model,
        rows,
        groups,
        traits.state_of_nodes,
        copies,
        copier,
    )
    stacks, notes_on_local = _build_stacks_with_local_layers(stacks_without, model, config, world.size, stored)
    if continues_run and config.out:
        stacks.watch_late_tensors()
    stacks.changes_attributes = traits.changes_attributes
    optimizer = _build_node_optimizer(stacks, template, make_optimizer, config, given)
    checksums.hashes |= _hash_scheduler(parts, optimizer)
    algorithm.check(schedule, optimizer)

    def new_optimizer() -> NodeOptimizer:
        return _build_node_optimizer(stacks, make_optimizer(model), make_optimizer, config, given)

    weak_nodes: Nodes | None = None  # a cycle through the engine would keep a finished run in memory

    def keys_of_rows() -> Sequence[int]:
        return local_nodes if weak_nodes is None else weak_nodes.keys  # the engines are timed before the nodes exist

    def random_key(row: int, step: int) -> int:
        return keyed_seed(config.seed, "forward", keys_of_rows()[row], step)

    streams = None
    if not kept.has_pytorch_masks:
        streams = DropoutStreams(config.seed, keys_of_rows, rows, world.device)
    choice = EngineChoice(
        stacks, loss, traits, first_batch, random_key, streams, optimizer.needs_closure, config.autocast
    )
    choice.keeps_streams = kept.has_pytorch_masks is False
    has_users_model = given.model is not None or ":" in config.model
    choice.may_draw = traits.random or has_users_model or loss.is_users  # a user's code may begin to draw in any step
    gradient_engine, reason = choice.adopt(engine) if engine else choice.choose(config.gradients)
    checksums.has_pytorch_masks = not choice.uses_streams
    nodes = Nodes(
        stacks, gradient_engine, optimizer, batches, schedule, world, config.clip, _shared_memory_timeout(config, world)
    )
    weak_nodes = weakref.proxy(nodes)
    nodes.latest_batches = first_batch
    copier.generators.start(random_key)
    notes += set_loss_factors(nodes, loss_factors(config, split.shares), config)
    evaluator = _build_evaluator(nodes, loss, split, config, given, is_random=choice.may_draw)
    has_callback = any((given.on_step, given.on_evaluation, given.evaluate))
    original = OriginalWatch(stacks) if has_users_model and has_callback else None

    notes += notes_on_local
    notes += _notes_on_design_and_buffers(schedule, config, stacks, bool(notes_on_local))
    notes += notes_on_data_loading(readable, config)
    names = _names_of_overrides(given, data=data.train, model=model, optimizer=template)
    step_bytes = stacks.rows * (sum(parameter.nbytes for parameter in model.parameters()) + traits.activation_bytes)
    return Assembly(
        data,
        nodes,
        evaluator,
        choice.adopt,
        reason,
        notes,
        names,
        schedule,
        checksums,
        loss.name,
        config,
        new_optimizer,
        step_bytes,
        original,
    )


def _source_of_data(config: TrainConfig, given: Overrides) -> Hashable:
    """Return a value that is equal for the runs of a command that have the same data."""
    if given.data is None:
        return config.data, config.data_path, config.seed if ":" in config.data else None
    return id(given.data), config.seed if callable(given.data) else None  # the command keeps that object alive


def _hash_random_data(parts: UserParts, config: TrainConfig, source: Hashable) -> Hashes:
    """Hash the user's datasets. A function builds them once more, because those of the run have been read."""
    cache = current_command().cache
    if "data" in parts.objects and parts.is_hashed and ("built", source) not in cache:
        data = as_data(parts.objects["data"], config.seed)

        def read_samples() -> None:
            if not callable(parts.objects["data"]):  # these are the run's own, which only its workers may read
                return
            with seeded_global_rngs(0), suppress(Exception):  # if the run needs a damaged sample, it reports that
                for dataset in (data.train, data.test):
                    Samples.of(dataset).dataset[0]

        cache["built", source] = hash_data(parts, (data.train, data.test), read_samples)
    return dict(cache.get(("built", source), {}))


def _hash_scheduler(parts: UserParts | None, optimizer: NodeOptimizer) -> Hashes:
    if parts is None or not optimizer.schedulers:
        return {}
    return hash_scheduler(parts, optimizer.schedulers[0], optimizer.optimizer, optimizer.made_with)


def _record_model(
    checksums: DataAndModel, probe: ModelProbe, data: Data, given: Overrides, *, has_own_loss: bool
) -> None:
    """Add the tensors and the results of the user's model or loss. Built-in ones follow from the settings."""
    has_own_model = given.model is not None or ":" in probe.config.model
    if has_own_model:
        checksums.model = model_checksums(probe.copier.template) | checksum_of_freezing(probe.copier.template)
    if probe.loss_module is not None:
        checksums.model |= {f"the loss's {name}": x for name, x in model_checksums(probe.loss_module).items()}
    if has_own_model or has_own_loss:
        checksums.results = probe.results(data, checksums.data)


class _SplitData(NamedTuple):
    """The samples of a run. `shares` has each node's indices into `train`, or is None for a built-in partition."""

    train: Dataset[Any]
    test: Dataset[Any]
    validation: Dataset[Any]
    shares: list[IntArray] | None
    from_file: Split | None = None


def _split_data(
    data: Data, schedule: Schedule, config: TrainConfig, kept: KeptSplit, *, is_built_in: bool
) -> tuple[_SplitData, list[str]]:
    """Hold out the validation samples, and read the user's partition. Also return notes."""
    held_out = split_validation(data) if config.validate else data
    train = held_out.train
    test = data.test
    validation = held_out.test
    if config.partition in PARTITIONS:
        return _SplitData(train, test, validation, None), []
    split, notes = read_split(data, schedule, config, kept, is_built_in)
    shares, notes_on_sizes = training_shares(split, data, config)
    notes += notes_on_sizes
    if is_built_in and tests_only_trained_classes(config, kept):
        (test, validation), notes_on_classes = restrict_to_trained_classes([test, validation], train, shares)
        notes += notes_on_classes
    return _SplitData(train, test, validation, shares, split), notes


def _build_evaluator(
    nodes: Nodes, loss: Loss, split: _SplitData, config: TrainConfig, given: Overrides, *, is_random: bool
) -> Evaluator:
    """Return the evaluator of a model. `is_random` says whether the model or its loss may draw random numbers."""
    evaluator = Evaluator(nodes.stacks, loss, split.test, nodes.world, getattr(torch, config.dtype), config.autocast)
    evaluator.training = split.train
    evaluator.keys = lambda: nodes.keys
    evaluator.loss_factors = nodes.loss_factors
    if nodes.loss_factors is not None and config.algorithm != "teleportation":  # whose models weigh their own
        evaluator.weigh_statistics = partial(statistics_weights, nodes, config)
    evaluator.own = given.evaluate
    evaluator.average_only = config.average_only
    evaluator.target = Target.of(config)
    evaluator.validates_target = config.has_model_target and config.validate
    evaluator.is_random = is_random
    evaluator.split_eval = config.split_eval
    if config.validate:
        evaluator.validation = split.validation
    return evaluator


def _assemble_problem(
    schedule: Schedule,
    config: TrainConfig,
    world: World,
    given: Overrides,
    algorithm: Algorithm,
    stored: StoredRun | None,
    parts: UserParts | None,
) -> Assembly:
    """Build nodes whose gradients come from a problem."""
    if given.data is not None or given.model is not None or given.loss is not cross_entropy:
        raise InputError("a problem replaces data, model and loss; pass either the problem or those")
    problem, notes = load_problem(config, schedule, given.problem, stored)
    notes = notes + check_failures(schedule, config)
    _warn_of_placement(schedule, world)
    local_nodes = world.local_nodes(schedule.nodes)
    model = _create_initial_model(partial(Point, problem.dimension), config, world.device)
    make_optimizer = given.optimizer or configured_optimizer(config, schedule.nodes)
    template = make_optimizer(model)
    hashes = {} if parts is None else hash_optimizer(parts, template, model)
    rows = algorithm.capacity(schedule, local_nodes)
    stacks = NodeStacks(model, rows, parameter_names_by_group(model, template), copies=algorithm.copies(schedule))
    optimizer = _build_node_optimizer(stacks, template, make_optimizer, config, given)
    if optimizer.needs_closure:
        raise InputError(f"{type(template).__name__} needs each node's loss, but a problem gives only gradients")
    algorithm.check(schedule, optimizer)
    engine = ProblemGradients(problem, stacks, schedule.nodes, config.seed)
    notes += engine.notes
    batches = ProblemBatches(problem, local_nodes)
    nodes = Nodes(
        stacks, engine, optimizer, batches, schedule, world, config.clip, _shared_memory_timeout(config, world)
    )
    if isinstance(problem, Linear):  # other problems refuse --node-weights
        notes += set_loss_factors(nodes, problem.loss_factors, config)
    evaluator = ProblemEvaluator(problem, stacks, schedule.nodes, world, config.target_distance)
    evaluator.own = given.evaluate
    reason = "full gradients"
    if problem.batch:
        reason = f"batches of {problem.batch}, with replacement"
    names = _names_of_overrides(given, optimizer=template)
    if config.problem == USER_PROBLEM_NAME:
        names["problem"] = _qualified_name(problem.gradients)
    checksums = DataAndModel(split=problem.split if isinstance(problem, Linear) else None)
    checksums.hashes = hashes | _hash_scheduler(parts, optimizer)
    if config.out or world.size > 1:
        checksums.data = {"problem": DataRecord(engine.checksums())}

    def new_optimizer() -> NodeOptimizer:
        return _build_node_optimizer(stacks, make_optimizer(model), make_optimizer, config, given)

    return Assembly(
        None,
        nodes,
        evaluator,
        lambda _: (engine, reason),
        reason,
        notes,
        names,
        schedule,
        checksums,
        str(config.problem),
        config,
        new_optimizer,
    )


def _build_stacks_with_local_layers(
    stacks_without: Callable[[Collection[str]], NodeStacks],
    model: nn.Module,
    config: TrainConfig,
    ranks: int,
    stored: StoredRun | None,
) -> tuple[NodeStacks, list[str]]:
    """Return stacks that do not share the tensors that the model lists as rank-local, as in the mixer, and notes."""
    ignored = tensors_ignored_by_ddp(model)
    named = [*model.named_parameters(), *model.named_buffers()]
    names = [name for name, x in named if x in ignored or is_ignored_by_ddp(x)]
    stacks = stacks_without(names)
    listed_names = set(names_ignored_by_ddp(model))
    modules = sorted(listed_names.intersection(dict(model.named_modules())))
    stored_metrics = stored.metrics() if stored else []
    if modules and not stored_metrics:  # a stored run goes on averaging them
        raise InputError(
            f"{DDP_IGNORED_NAMES_ATTRIBUTE} lists the module {modules[0]}, which would still be averaged; list its "
            f"parameters and buffers, such as {modules[0]}.weight"
        )
    if stacks.slots == stacks.all_slots and stacks.buffers.keys().isdisjoint(names):
        return stacks, []  # whatever is listed never changes
    if stored_metrics and averaged_local_layers(stored_metrics[0], stacks.bytes_per_node, config.algorithm):
        return stacks_without(()), [AVERAGED_LOCAL_LAYERS_NOTE]
    if obstacle := _why_layers_cannot_stay_local(stacks, config, ranks):
        raise InputError(
            f"the model lists {join_with_and(names, most=4)} in {DDP_IGNORED_NAMES_ATTRIBUTE}, but {obstacle}"
        )
    return stacks, [f"each node keeps its own {join_with_and(names, most=4)}; the averaged model uses their mean"]


def _why_layers_cannot_stay_local(stacks: NodeStacks, config: TrainConfig, ranks: int) -> str:
    if not stacks.stacks:
        return "that leaves no trained parameter to average; list fewer"
    if config.algorithm == "teleportation":
        return "TELEPORTATION moves whole models between nodes; use --algorithm dsgd"
    if stacks.slots == stacks.all_slots:  # only buffers are listed
        return ""
    if config.algorithm == "allreduce" and config.clip:
        return "their gradients would make each node clip differently; omit --clip, or use --algorithm local-sgd"
    wants_real_clock = config.clock == "real" or (config.clock == "auto" and ranks > 1)
    if config.algorithm in ASYNCHRONOUS and wants_real_clock and not config.has_timed_clock:
        return "a run on a real clock saves only the layers that it averages; pass --clock simulated"
    return ""


def _shared_memory_timeout(config: TrainConfig, world: World) -> float | None:
    """Return the time-out of messages in shared memory, or None if the run cannot use it."""
    if config.on_failure == "reweight":  # lost ranks are detected by their broken connections
        return None
    return config.timeout_on(world.device.type)


def _adapt_data_to_model(data: Data, model: nn.Module) -> Data:
    """Return the datasets as `Samples` whose batches fit the model's arguments."""
    adapt = partial(replace, signature=Signature.of(model))
    return Data(adapt(Samples.of(data.train)), adapt(Samples.of(data.test)))


def _requested_loss(config: TrainConfig, given: Overrides, device: torch.device) -> str | LossFunction:
    """Return the user's loss function, or the name of a built-in one."""
    loss = given.loss
    if loss is cross_entropy:  # the default
        if ":" not in config.loss:
            return config.loss
        loss = import_with_fixed_seed(config.loss, "--loss")
    if isinstance(loss, nn.Module):  # it may hold the weights of the classes
        return loss.to(device)
    return loss


def _build_node_optimizer(
    stacks: NodeStacks, template: Optimizer, make: OptimizerFactory, config: TrainConfig, given: Overrides
) -> NodeOptimizer:
    """Return one optimizer for all nodes if it is elementwise, and otherwise one for each node."""
    if given.scheduler and config.warmup:
        raise InputError("--warmup does not apply to a scheduler that you pass; make the warm-up a part of it")
    scheduler = given.scheduler or configured_scheduler(config)
    if given.optimizer is None and config.optimizer == "sgd":
        return StackedSgd(stacks, template, scheduler)
    # Standard optimizers are known to be elementwise. The test would make dozens of copies of the model.
    is_known = is_plain_sgd_or_adam(template) and not template.state
    if is_known or is_elementwise(stacks, make):
        return StackedOptimizer(stacks, template, scheduler)
    return PerNodeOptimizer(stacks, make, scheduler)


def _notes_on_design_and_buffers(
    schedule: Schedule, config: TrainConfig, stacks: NodeStacks, has_local: bool
) -> list[str]:
    """Return what the user should know about the schedule and the model's buffers."""
    notes = []
    if config.for_data != "no":
        notes.append(str(schedule.origin.search.summary))
    averaged = [name for name, rows in stacks.buffers.items() if stacks.kinds[name].has_mean(rows)]
    if averaged and not has_local:  # the note on rank-local layers says the same
        notes.append(f"each node keeps its own {averaged[0]}; the averaged model uses their mean")
    if stacks.followed:
        notes.append(f"{stacks.followed[0]} has no mean, so the first node's is used, as with DistributedDataParallel")
    return notes


def _names_of_overrides(given: Overrides, **built: Any) -> dict[str, str]:
    """Return the names of the objects that the script passed. `built` has what was built from its factories."""
    used = built | {"scheduler": given.scheduler, "loss": given.loss}
    return {
        what: _qualified_name(part)
        for what, part in used.items()
        if getattr(given, what) is not getattr(Overrides, what)
    }


def _warn_of_placement(schedule: Schedule, world: World) -> None:
    """On rank 0, warn if the ranks do not match the schedule's placement."""
    if world.rank == 0 and (mismatch := describe_rank_mismatch(schedule, world)):
        warn(mismatch)


def _qualified_name(part: Any) -> str:
    """Return the qualified name of a function or class. For any other object, return the name of its class."""
    named = part if hasattr(part, "__qualname__") else type(part)
    return f"{named.__module__}.{named.__qualname__}"


def _configured_model_factory(config: TrainConfig, data: Data) -> ModelFactory:
    """Return a function that creates the model that ``--model`` names."""
    name = config.model
    if ":" in name:
        return import_with_fixed_seed(name, "--model")  # type: ignore[no-any-return]
    inputs, targets = Samples.of(data.train).read(BatchRequest([0]))
    if not isinstance(targets, Tensor) or lacks_targets(targets):
        raise InputError(f"--model {name} needs samples (input, target), whose target is a number or a tensor")
    is_gpt = name == "gpt"
    expected = "tokens" if is_gpt else "images"
    if not isinstance(inputs, Tensor):
        raise InputError(f"--model {name} expects {expected}, but the data has several inputs")
    has_tokens = not inputs.is_floating_point()
    if is_gpt and not has_tokens:
        raise InputError("--model gpt expects tokens, but the data has no tokens; try --data text")
    if has_tokens and not is_gpt:
        raise InputError(f"--model {name} expects images, but the data has tokens; try --model gpt")
    shape = data.sample_shape
    if is_gpt or _are_class_labels(targets, config.loss):
        num_outputs = data.classes
    else:
        num_outputs = targets.numel()
    if name in IMAGE_MODELS and len(shape) != 3:
        raise InputError(f"--model {name} needs images (channels, height, width); the data has shape {shape}")
    if is_gpt and len(shape) != 1:
        raise InputError(f"--model gpt needs sequences of tokens, as --data text has; the data has shape {shape}")
    if is_gpt:
        return partial(GPT, num_outputs, shape[0])
    return partial(IMAGE_MODELS.get(name, mlp), shape, num_outputs)


def _are_class_labels(target: Tensor, loss: str) -> bool:
    """Return whether a built-in model needs an output for each class, instead of one for each number of a target."""
    if target.numel() > 1 or loss in ("bce", "mse", "l1"):
        return False
    return loss == "cross-entropy" or not target.is_floating_point()


def _create_initial_model(make: ModelFactory, config: TrainConfig, device: torch.device) -> nn.Module:
    """Create the initial model from the run's seed, in the configured dtype and on `device`."""
    if isinstance(make, nn.Module):
        raise InputError("model must be a function or class that creates the module, not the module itself")
    on_cpu = replacing_default_device(CPU)  # a GPU would draw other weights
    with seeded_global_rngs(keyed_seed(config.seed, "model"), device), torch.enable_grad(), on_cpu:
        model = make()
    if not isinstance(model, nn.Module):
        raise InputError(f"the model factory returned {type(model).__name__}, not a torch module")
    if not any(p.requires_grad for p in model.parameters()):
        raise InputError("the model has no parameters to train")
    # Unlike `to(dtype)`, these methods keep complex tensors complex.
    cast = {"float32": model.float, "float64": model.double, "bfloat16": model.bfloat16}[config.dtype]
    cast().to(device)
    if current_default_device().type != "cpu":
        move_plain_tensors(model, device)
    keep_four_bit_layers_trainable(model)
    return model


def perturb_initial_parameters(nodes: Nodes, config: TrainConfig) -> None:
    """Add the noise of ``--perturb`` to each node's initial parameters, with a separate seed per node."""
    if not config.perturb:
        return
    for row, key in enumerate(nodes.keys):
        generator = torch.Generator().manual_seed(keyed_seed(config.seed, "perturb", key))
        for stack in nodes.parameters:
            noise = torch.randn(stack.shape[1], generator=generator, dtype=torch.float64, device="cpu") * config.perturb
            stack[row].add_(noise.to(stack.device, stack.dtype))
