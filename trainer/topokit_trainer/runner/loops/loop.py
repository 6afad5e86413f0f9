"""The training loop of ranks in lockstep: step, and evaluate, save or stop when that is due.

`run_setup` builds what the loop needs, and `lockstep_recorder` computes its metrics and writes its results.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from copy import deepcopy
from typing import Any, NoReturn, TypeVar

from topokit.errors import InputError
from topokit.schedule import Schedule
from topokit.schedule.survivors import SurvivorRounds
from topokit_trainer.common.default_device import replacing_default_device
from topokit_trainer.common.logger import NoteLogger
from topokit_trainer.common.mixing.operators import preload_mixing_kernels
from topokit_trainer.common.notes import DivergenceNote, Note
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.timing import synchronized_time
from topokit_trainer.runner.config.train_config import ASYNCHRONOUS, TrainConfig
from topokit_trainer.runner.folder.lock import locking_folder
from topokit_trainer.runner.folder.rank_lock import locking_folder_for_ranks
from topokit_trainer.runner.folder.stored_run import FolderInUseError, why_diverged
from topokit_trainer.runner.local.data.datasets import Data
from topokit_trainer.runner.local.gradients.engines import BatchedEngine
from topokit_trainer.runner.local.models.built_in import ModelFactory
from topokit_trainer.runner.local.models.losses import cross_entropy
from topokit_trainer.runner.local.models.stacks import LossFunction
from topokit_trainer.runner.local.optimizers import OptimizerFactory, SchedulerFactory
from topokit_trainer.runner.loops.algorithm_attributes import restore_attributes
from topokit_trainer.runner.loops.budget import BudgetWatch
from topokit_trainer.runner.loops.divergence import FiniteCheck
from topokit_trainer.runner.loops.engine_check import EngineCheck
from topokit_trainer.runner.loops.lockstep_recorder import LockstepRecorder
from topokit_trainer.runner.loops.stop_step import StopStep, signals_to_defer
from topokit_trainer.runner.nodes import Losses
from topokit_trainer.runner.ranks.recovery import Recovery
from topokit_trainer.runner.ranks.signals import ALONE_SECONDS, StallLimit, deferring_signals
from topokit_trainer.runner.ranks.threads import using_threads_for_steps
from topokit_trainer.runner.record import telemetry
from topokit_trainer.runner.record.criteria import lacks_validation_target
from topokit_trainer.runner.record.estimates import is_early_stop_check_due
from topokit_trainer.runner.record.evaluation import EvaluationFunction
from topokit_trainer.runner.record.telemetry import EvaluationCallback, Metrics, Reporter, RunResult, metrics_by_name
from topokit_trainer.runner.setup.assembly import Overrides
from topokit_trainer.runner.setup.problem_loading import ProblemLike
from topokit_trainer.runner.setup.run_notes import GrowthNotes
from topokit_trainer.runner.setup.run_setup import LockstepSetup, describe_start

Result = TypeVar("Result")
USE_LOOP_ADVICE = "train again with --gradients loop (in Python, gradients='loop'), and --overwrite if it has an --out"


class _WentBack(Exception):  # noqa: N818  # it is no error
    """The run has returned to an earlier step, so the rest of the present one must be skipped."""


class Trainer:
    """One training run on this rank.

    Parameters
    ----------
    schedule : Schedule
    config : TrainConfig
    world : World, optional
    data : Data or pair of datasets or DataLoaders, or callable that returns one, optional
        The training and test sets. Replaces the configured dataset. Evaluations use the batch size of a test
        DataLoader, or else as many samples as need about 256 MB, and fewer if a GPU runs out of memory.
    model : callable, optional
        Returns a new model. Replaces the configured model.
    problem : Problem, str, or callable that takes the number of nodes and returns a Problem, optional
        Replaces the data, the model and the loss.
    optimizer : callable, optional
        ``optimizer(model)`` returns a torch optimizer, as in a single-model script. It must update in place.
        To resume, its state and the scheduler's may hold NumPy's numbers and arrays, and what ``torch.load`` allows.
    scheduler : callable, optional
        ``scheduler(optimizer)`` returns a torch learning-rate scheduler, which is stepped after every optimizer step.
    loss : callable, optional
        ``loss(logits, targets)``, a mean over the batch. Replaces the configured loss. The test loss is its mean over
        batches of up to 1,024 samples or 4,096 targets, whatever ``batch_size`` is. They are smaller if the outputs
        are large, or if a large model computes its own loss. To set their size, pass a test DataLoader.
    evaluate : callable, optional
        ``evaluate(model)`` is called with the averaged model at every evaluation, on every rank. It returns a
        dictionary of numbers, which are logged with the other metrics. On a real clock, only the lowest living rank
        calls it, and the others pause for at most ``timeout`` seconds.
    on_evaluation : callable, optional
        ``on_evaluation(row)`` is called on rank 0 with the metrics of each evaluation, as written to ``metrics.jsonl``.
    on_step : callable, optional
        ``on_step(step)`` is called on rank 0 after each step, with the number of steps done. It may set variables
        that the model or the loss reads, but a resumed run takes its first step without them. Changing the model
        itself is an error, because the nodes train copies; let ``forward`` count the steps instead.
    report : callable, optional
        Called on rank 0 with each log line. By default, only notes are shown, through the logger ``topokit``.

    Raises
    ------
    InputError
        If the arguments are incompatible. It is raised on all ranks, before training starts.

    Notes
    -----
    After ``torch.set_default_device("cuda")``, the data and the model are still created and read on the CPU, so that
    they draw the same numbers. The model then moves to the run's device, with the tensors that are attributes of its
    layers. In the forward pass, the loss and the callbacks, the run's device is the default one.

    The model's layers decide whether a process can train its nodes together, with vmap:

    - With BatchNorm or InstanceNorm, they train together, each with its own statistics. They train one at a time if
      BatchNorm has ``momentum=None``.
    - With dropout, also in attention, they train together if a node's weights and activations take at most 256 MiB.
    - With any of these layers and over 8.4 million trained parameters, they train one at a time on a CPU.
    - They train one at a time if the model has other random operations, such as an LSTM's dropout, activation
      checkpointing, other buffers that change, an embedding with ``max_norm``, or a branch on the values of a tensor.
    - They train one at a time from the step in which the model sets a backward hook, or changes a plain attribute: a
      number, a string, a tensor without a gradient, or a container of these, also inside a helper object. Each node
      has its own attributes, and checkpoints save them. What an evaluation changes in them is undone. The averaged
      model gets those of the first node, unless training has also added a hook or an object that cannot be saved.

    Nodes that train together are compared with the loop over the nodes: before each checkpoint, after the last step,
    and at evaluations, as often as takes 2 % of the time. If they differ, ``gradients="auto"`` goes back to the last
    comparison at which they agreed, and continues with the loop. With over 64 MiB of state in a process, it goes back
    to the last checkpoint, or to the start. The callbacks are then called again, beginning with ``on_step`` for that
    step, so they should compute what they set from the step. If the model does not behave as it did then, the run stops
    with an error. So it does with a named engine, or with ``on_failure="reweight"``. A difference that begins and ends
    between two comparisons goes unnoticed.

    A node's dropout masks depend only on the seed, the node and the step. If vmap supports the model, topokit computes
    them itself, so they are also equal on a CPU and a GPU. It rounds the rate to a multiple of 1/65,536.

    ``async-gossip`` and ``ad-psgd`` run on one of three clocks, and ``async-diloco`` has no timed clock:

    - ``clock="real"`` is the default with one process per node. The events are those of the ranks, and an averaging
      takes its real time. ``steps`` counts the nodes' mean number of gradients. Runs are not reproducible, and resume
      from snapshots in ``marks/``.
    - ``clock="timed"`` is the default with ``step_time`` and fewer processes. Events happen as on real ranks, an
      averaging takes its link's time, and ``steps`` counts as on the real clock. Runs are reproducible, and resume from
      checkpoints.
    - ``clock="simulated"`` is otherwise the default in one process. Events follow Poisson processes, as in the papers,
      and an averaging takes no time. ``steps`` counts the expected gradients of a node of speed 1. Runs are
      reproducible, and resume from checkpoints.

    On every clock, a slow node takes fewer steps than ``steps``.

    On a real clock, ranks save snapshots every ``eval_every`` steps, and the rank with the most steps evaluates their
    mean. A rank that is ``timeout`` seconds late is left out.
    """

    def __init__(
        self,
        schedule: Schedule,
        config: TrainConfig,
        world: World | None = None,
        *,
        data: Data | tuple[Any, Any] | Callable[[], Any] | None = None,
        model: ModelFactory | None = None,
        optimizer: OptimizerFactory | None = None,
        scheduler: SchedulerFactory | None = None,
        loss: LossFunction = cross_entropy,
        evaluate: EvaluationFunction | None = None,
        on_evaluation: EvaluationCallback | None = None,
        on_step: Callable[[int], None] | None = None,
        report: Reporter | None = None,
        problem: ProblemLike | None = None,
    ) -> None:
        if config.search_active:
            raise InputError(
                "search_active needs several runs: "
                "use topokit_trainer.experiments.search.search_active, or topokit train"
            )
        given = Overrides(data, model, optimizer, scheduler, loss, evaluate, on_evaluation, on_step, problem)
        world = world or World()
        with replacing_default_device(world.device):
            setup = LockstepSetup(schedule, config, world, given)
        self.schedule = setup.assembly.schedule
        self.config = setup.assembly.config
        self.data = setup.assembly.data
        self.nodes = setup.assembly.nodes
        self.evaluator = setup.assembly.evaluator
        self.algorithm = setup.algorithm
        self.world = setup.world  # it shrinks if ranks are lost
        self.progress = setup.progress
        self.checkpoints = setup.checkpoints
        self.observers = setup.observers
        self.on_step = on_step
        self.recovery: Recovery | None = None
        self._setup = setup
        self._engine_check: EngineCheck | None = None  # while any rank has an engine other than the loop
        self._compared_step = -1
        self._finite = FiniteCheck(self.algorithm, self.nodes)
        self._growth_notes = GrowthNotes(self.nodes, self.config, self.algorithm)
        self._recorder = LockstepRecorder(setup, self._finite)
        self.folder = self._recorder.folder
        self._log_line: Reporter = report or NoteLogger()
        self.report: Reporter = self._log_line if self.world.process == 0 else lambda line: None
        self.lost: list[dict[str, Any]] = []
        self._lock = ExitStack()  # holds the lock on the run's folder
        timeout = ALONE_SECONDS if self.world.size == 1 else self.config.timeout_on(self.world.device.type)
        self._stall_limit = StallLimit(timeout)
        self._copied_step = self.progress.step  # the last one after which the followed state was copied
        # Without these, nothing is due between two evaluations but the check for NaN.
        has_target = bool(self.config.target_distance) or self.config.has_model_target
        self._has_ordinary_steps = not (has_target or self.nodes.stacks.followed)
        self._budget = None if self.config.budget is None else BudgetWatch(setup)
        self._last_step = self._planned_steps  # a run with a target or a problem may end sooner
        self._has_diverged = False
        self._checked_step = -1  # the last step whose parameters were checked
        for note in setup.notes:
            self.report(Note(note))

    @property
    def _planned_steps(self) -> int:
        """The steps of the settings, until it is known that the budget allows fewer."""
        return (self._budget and self._budget.last_step) or self.config.steps

    def run(self) -> RunResult:
        """Train to the last step and return the result. An interrupted run resumes from its checkpoint.

        A finished run continues if `steps` has grown. If it ended within a round, that round is not completed.
        The last checkpoint precedes the last evaluation, so a run that fails there resumes without training.
        An unchanged design keeps its stored schedule. More steps are refused if the learning rates depend on them.
        The checkpoint restores the settings of the optimizer and the scheduler, even with ``resume_anyway``.

        A run whose parameters are not finite at the end of a round stops, and saves neither them nor their average.
        One process on a CPU checks this after every round. Others check before they evaluate or save, and about every
        100 steps. A run that ends with an exploded loss saves no averaged model either.

        Raises
        ------
        KeyboardInterrupt
            On SIGINT, after all ranks have finished and saved the current step (with AWC, the current round). SIGTERM
            saves too, and then ends the process. Several ranks save only if ``checkpoint_every`` is positive, and with
            ``on_failure="reweight"`` only if all get the signal. A second signal takes effect at once. A signal for
            which the program has its own handler is left to that handler, and the run does not save by itself.

        Notes
        -----
        After SIGTERM, a process that is stuck ends without saving. It counts as stuck if a step or an evaluation takes
        twice as long as the longest so far, and at least 30 seconds, or ``timeout`` on several ranks. Writing a
        checkpoint may take any time.

        With ``OMP_WAIT_POLICY=PASSIVE``, waking threads would slow small steps. A process with up to 10 MiB of weights
        and activations then uses one thread.

        A resumed run compares the data, the file of ``partition``, the model, the optimizer and the scheduler, apart
        from rounding, but not the functions that create them. It compares the model by its initial tensors, its
        modules' classes and plain attributes, and its results on a fixed batch. It compares the optimizer
        and the scheduler by their classes, settings and state. Tables name the changes that ``resume_anyway`` accepted.

        Of the data, it compares the samples that it can read within five seconds. They are spread over the dataset, and
        are the same at each start. Tensors in memory have no such limit. Augmentation and dropout are compared if they
        draw from the global generators of PyTorch, NumPy or ``random``. Whatever draws from a generator of its own is
        compared only by its code. On another device or version of PyTorch, so is a pass that draws random numbers.

        These checks advance a dataset's own generator, so its draws repeat only if it is read within the five seconds.
        They call a copy of a loss that is an object. A function, a method, or an object that cannot be copied gets six
        further calls.

        A resumed run also compares the code that runs during training, with your functions, classes and variables that
        it reaches, but not its comments. Reading ``args.lr`` or ``self.args.lr`` reaches only that value, and so do
        ``args["lr"]``, ``args.get("lr", 0.1)`` and ``getattr(args, "lr")``. Any other use of ``args``, such as passing
        it to a function, reaches all its values. A value is then left out if it has changed exactly as one of topokit's
        settings or an argument of `sweep` has, whatever its name. Each of those explains one value of an object. The
        number of steps counts if training code names it, or gets it by a partial. If that code uses ``vars`` anywhere,
        or ``getattr`` with a computed name, it reaches all attributes of ``self``, and all of ``self.args``.

        Code does not reach what it finds through ``globals()`` or ``eval``, and an object that cannot be pickled counts
        only by its class. An import inside a function reaches the whole files that it names, and those of yours that
        they import. If your loss or model reads state that training changes, such as an annealed weight, reset it in
        the function that creates the model.

        Installed packages, files and environment variables are not compared, nor are absolute paths in the data, the
        model and the loss.

        A folder that another run is using is refused. NFS's ``local_lock`` and Lustre's ``localflock`` hide runs on
        other hosts from that check.
        """
        if self.config.on_failure == "reweight" and self.world.size > 1:
            self.recovery = Recovery(self.schedule, self.config, self.world, self._continue_with_survivors)
            self.nodes.recovery = self.recovery
        with (
            self._lock,
            replacing_default_device(self.world.device),
            self._setup.identity.parts.ignoring_own_changes(),
            self.recovery or nullcontext(),
            closing(self._setup.assembly),
        ):
            return self._train_to_end()

    def _train_to_end(self) -> RunResult:
        self._lock.enter_context(locking_folder_for_ranks(self.config.out, self.world))
        self._stall_limit.longest = self.progress.longest_seconds
        self._stall_limit.restart()
        self._begin_run()
        self._prepare_rates_for_budget()
        self._begin_comparing()
        self._stall_limit.record_progress()
        name = self._run_collective(lambda: self.world.value_of_rank_0(uuid.uuid4().hex))
        with (
            deferring_signals(*signals_to_defer(self.config, self.world), stall_limit=self._stall_limit) as signals,
            StopStep(signals, self._setup.world, self.config, self.progress.step, name) as stop,
        ):
            with using_threads_for_steps(self.config, self._setup.assembly.step_bytes):
                self._take_steps(stop)
            with self._stall_limit.saving():
                self._run_collective(self._save_results)
        for note in self._recorder.notes_on_result(self._has_diverged):
            self.report(DivergenceNote(note) if self._has_diverged else Note(note))
        by_node = metrics_by_name(self._recorder.node_results or [])
        engine = self._setup.engine_reason
        messages = self._recorder.messages
        return RunResult(self.folder.rows, self.evaluator.average, self.progress.seconds, engine, by_node, messages)

    def _take_steps(self, stop: StopStep) -> None:
        self._timer_start = time.perf_counter()
        while self.progress.step < self._last_step:
            with suppress(_WentBack):
                self._step_to_end(stop)

    def _step_to_end(self, stop: StopStep) -> None:
        checkpoint_due = False  # stays true until no exchange is in flight, so that saving is possible
        while self.progress.step < self._last_step:
            self._step()
            self._stall_limit.record_progress()
            if self.progress.step == self._last_step:
                checkpoint_due = False  # it was saved before the evaluation
            elif self.checkpoints and self._is_due(self.progress.step, self.config.checkpoint_every):
                checkpoint_due = True
            should_stop = stop.is_reached(self.progress.step)
            if (checkpoint_due or should_stop) and self._can_save():
                with self._timer_paused():
                    self._compare_and_save_checkpoint()
                checkpoint_due = False
                if should_stop:
                    stop.end_run(self.world, self.progress.step, self.report)

    # The comparison with the loop

    def _begin_comparing(self) -> None:
        is_batched = isinstance(self.nodes.engine, BatchedEngine)
        if self.progress.step < self._last_step and any(self._gather(is_batched)):
            self._engine_check = EngineCheck(self.nodes, self.progress)

    def _compare_with_loop(self) -> None:
        """Go back or raise an error if the engine of any rank differs from the loop. All ranks must call this."""
        check = self._engine_check
        if check is None or self._compared_step == self.progress.step:
            return
        self._compared_step = self.progress.step
        self._wait_for_idle_ranks("compare")
        if not all(self._gather(check.engine_agrees())):
            self._go_back(check)

    def _compare_if_affordable(self) -> None:
        """After an evaluation, compare the engine with the loop, and keep the state. All ranks must call this."""
        check = self._engine_check
        step = self.progress.step
        if check is None or not (self.algorithm.at_rest(step) and self._finite.is_finite):
            return
        if self.checkpoints and self._is_due(step, self.config.checkpoint_every):
            return  # the checkpoint does both
        if all(self._gather(check.is_affordable)):
            self._compare_with_loop()
            state = check.copy_state()
            if all(self._gather(state is not None)) and state is not None:
                check.agreed = state

    def _compare_and_save_checkpoint(self) -> None:
        if not self.checkpoints:
            return
        self._compare_with_loop()
        self._run_collective(self._save_checkpoint)
        if self._engine_check is not None:
            self._engine_check.agreed = self._engine_check.stored_state()

    def _go_back(self, check: EngineCheck) -> NoReturn:
        """Return to the last state at which the engine agreed with the loop, and let the loop continue from there."""
        agreed = check.agreed
        step = agreed.progress.step
        finding = (
            f"after step {self.progress.step}, {self.progress.engine} computed other gradients than the loop over the "
            f"nodes; they last agreed after step {step}"
        )
        self.folder.truncate(step)
        if self.config.gradients != "auto" or self.recovery is not None:
            raise InputError(f"{finding}; {USE_LOOP_ADVICE}")
        reason = f"from step {step} on, because {self.progress.engine} computed other gradients"
        self._setup.go_back(agreed.progress, agreed.of_rank)
        self._setup.use_loop(reason)
        self._engine_check = None
        if self._budget is not None:
            self._budget.forget_end()
        self._follow_new_algorithm()
        self._call_on_step()
        if not all(self._gather(check.loop_repeats_agreed_pass())):
            raise InputError(
                f"{finding}. The run cannot go back there, because the model or its loss has changed since, and "
                f"on_step({step}) does not undo that; {USE_LOOP_ADVICE}"
            )
        self.report(Note(f"{finding}, so the run goes back there, and computes one node at a time"))
        self._timer_start = synchronized_time()
        raise _WentBack

    def _follow_new_algorithm(self) -> None:
        self.algorithm = self._setup.algorithm
        self._finite = FiniteCheck(self.algorithm, self.nodes)
        self._growth_notes = GrowthNotes(self.nodes, self.config, self.algorithm)
        self._recorder = LockstepRecorder(self._setup, self._finite)
        self._recorder.folder = self.folder
        self._copied_step = self.progress.step
        self._last_step = self._planned_steps
        self._has_diverged = False
        self._check_parameters()

    def _gather(self, value: Result) -> list[Result]:
        return self._run_collective(lambda: self.world.gather(value))

    # The budget

    def _prepare_rates_for_budget(self) -> None:
        if self._budget is None or self.progress.step == self._last_step:
            return
        if self._budget.prepare_rates(self._try_step):
            self.algorithm.finish()
            self._setup.go_back(deepcopy(self.progress), None)
            self._follow_new_algorithm()

    def _try_step(self, step: int) -> None:
        """Take a step with all of its traffic, but without anything else that is due after it."""
        self._setup.seeded_algorithm.step(step)
        self._copy_followed_state(step + 1)

    def _end_within_budget(self, budget: BudgetWatch, last_step: int) -> NoReturn:
        """Go back, because the budget is exceeded, and end the run with an earlier step."""
        with self._timer_paused():
            self.algorithm.finish()  # no message may stay in flight
            earlier = budget.state_to_end_at(last_step)
            self._setup.go_back(earlier.progress, earlier.of_rank)
            self._follow_new_algorithm()
            self.folder.truncate(self.progress.step)
        if self.progress.step == self._last_step:
            restore_attributes(self.algorithm, earlier.attributes)
            self._recorder.undo_evaluation()  # only the last one uses the whole test set
            self._end_step()
        else:
            self._call_on_step()
        raise _WentBack

    # Steps, evaluations and checkpoints

    def _can_save(self) -> bool:
        """Return whether the present step can become a checkpoint. All ranks must call this."""
        if self._has_diverged or not self.algorithm.at_rest(self.progress.step):
            return False
        if self._checked_step != self.progress.step:
            self._check_parameters()
        return self._finite.is_finite

    def _check_parameters(self) -> None:
        """Find the nodes with NaN or Inf. All ranks must call this."""
        self._wait_for_idle_ranks("look")
        self._finite.record(self._run_collective(self._finite.find_broken_models), self.progress.step)
        self._checked_step = self.progress.step

    def _stop_if_diverged(self) -> None:
        """Make this step the last, if the parameters are not finite. An algorithm may discard an unfinished round."""
        step = self.progress.step
        self._check_parameters()
        if not self._finite.is_finite and (step % self.algorithm.local_steps == 0 or step == self._last_step):
            self._has_diverged = True
            self._last_step = step

    def _begin_run(self) -> None:
        """Open the run's folder, and report the starting step. A new run also evaluates its initial model."""
        config = self.config
        self._recorder.open_folder()
        for line in describe_start(self._setup.assembly, self._setup.engine_reason):
            self.report(line)
        if self.world.why:
            self.report(f"messages: {self.world.backend}, {self.world.why}")
        self._stop_if_diverged()
        if self._setup.is_resumed and self.evaluator.validates_target:
            self._keep_target_of_stored_run()
        if is_early_stop_check_due(config, self.progress.step, self.algorithm.local_steps):
            self._check_early_stop()
        elif self.progress.outcomes:
            self._stop_if_decided()
        is_evaluated = self._setup.is_resumed and self._run_collective(self._is_step_evaluated)
        if is_evaluated:  # the last checkpoint still has what its evaluation has since reported
            self._reset_training_metrics()
        if self._has_diverged:
            self.folder.truncate(self.progress.step - 1)
            self._evaluate_and_report()
        elif self._is_at_former_end() and not is_evaluated:
            self.report(f"resuming with the evaluation of step {self.progress.step}")
            self._evaluate_saved_step()
        elif 0 < self.progress.step == self._last_step:
            self.report(f"the run is already finished, with {self._last_step} steps")
        elif self.progress.step:
            self.report(f"resuming after step {self.progress.step}")
        else:
            self._evaluate_and_report()
        if self.schedule.nodes > 1 and self.algorithm.rounds(config.steps):
            preload_mixing_kernels(self.nodes.parameters[0].dtype, self.world.device)

    def _keep_target_of_stored_run(self) -> None:
        """Do not begin to check the target on validation data in the middle of a run. All ranks must call this."""
        first_rows = self._run_collective(lambda: self.world.in_process_order().value_of_rank_0(self.folder.rows[:1]))
        self.evaluator.validates_target = not lacks_validation_target(self.config, first_rows)

    def _is_step_evaluated(self) -> bool:
        """Return whether the run's folder has the evaluation of the present step. All ranks must call this."""
        has_row = any(row["step"] == self.progress.step for row in self.folder.rows)
        return bool(self.world.in_process_order().value_of_rank_0(has_row))

    def _is_at_former_end(self) -> bool:
        """Return whether the run resumes after its last step, or after what was its last before `steps` grew."""
        if not self._setup.is_resumed or self.checkpoints is None:
            return False
        return self.progress.step in (self._last_step, self.checkpoints.planned)

    def _step(self) -> None:
        """Run one step of the algorithm, and the evaluation that is due after it."""
        step = self.progress.step
        budget = self._budget
        may_end = budget is not None and budget.before_step()
        if may_end and step % self.algorithm.local_steps == 0:
            self.nodes.contraction = None  # the previous round was not the last
        if not self.config.problem:  # for those, the bound on the contraction would take longer than the whole run
            self.nodes.measure = may_end or self._should_measure_contraction(step)
        self._setup.seeded_algorithm.step(step)
        self.progress.step = step = step + 1
        if budget is not None:
            self._copy_followed_state(step)  # its bytes are part of the step
            if not budget.pay_for_step():
                self._end_within_budget(budget, step - 1)
        if self.on_step is not None or self._setup.assembly.original is not None:
            self._call_on_step()
        # Small problems would feel the questions below, so most of their steps end here.
        is_ordinary = self._has_ordinary_steps and step % self.config.eval_every and step < self._last_step
        if not (is_ordinary and self._finite.passes_quick_check(step)):
            self._end_step()

    def _end_step(self) -> None:
        """Do what is due after the present step: checks, an evaluation, or the end of the run."""
        step = self.progress.step
        is_before_end = step < self._planned_steps
        if is_before_end and self._is_due(step, self.config.eval_every):
            with self._timer_paused():
                self._stop_if_diverged()
        elif is_before_end and self._finite.is_due(step):
            self._stop_if_diverged()
        if is_before_end and is_early_stop_check_due(self.config, step, self.algorithm.local_steps):
            with self._timer_paused():
                self._check_early_stop()
        if step == self._last_step:
            self._finish_exchange()
        self._copy_followed_state(step)
        if step == self._last_step:
            with self._timer_paused():
                self._save_and_evaluate_last_step()
        elif self._is_due(step, self.config.eval_every) or self._recorder.is_at_one_of_two_targets:
            with self._timer_paused():
                self._evaluate_and_report()
                self._compare_if_affordable()

    def _finish_exchange(self) -> None:
        is_in_flight = not self.algorithm.at_rest(self.progress.step)
        self.algorithm.finish()
        self._copy_followed_state(self.progress.step)
        if is_in_flight and self._budget is not None and not self._budget.pay_for_finish():
            self._end_within_budget(self._budget, self._budget.last_step_at_rest)

    def _call_on_step(self) -> None:
        if self.on_step is not None and self.world.process == 0:
            self.on_step(self.progress.step)
        original = self._setup.assembly.original
        if original is not None and self.progress.step < self._last_step:
            original.require_unchanged()

    def _save_and_evaluate_last_step(self) -> None:
        """Save first, so that a failure on the whole test set does not lose any training."""
        step = self.progress.step
        self._compare_with_loop()
        if self._budget is not None:
            self._budget.end_rates()
        if not self._has_diverged:
            self._stop_if_diverged()
        if self.config.checkpoint_every and not self._has_diverged:
            self._run_collective(self._save_checkpoint)
        has_last_check = is_early_stop_check_due(self.config, self.config.steps, self.algorithm.local_steps)
        if step == self._planned_steps and has_last_check:
            self._check_early_stop()
        self._evaluate_saved_step()

    def _evaluate_saved_step(self) -> None:
        """Evaluate the last step. Its checkpoint is saved again if it may lack the best team or a reached target."""
        self._evaluate_and_report()
        has_teams = len(self.algorithm.averages(self.nodes)) > 1
        has_late_outcome = bool(self.evaluator.outcomes) and self.progress.step == self._planned_steps
        if self.config.checkpoint_every and (has_teams or has_late_outcome) and not self._has_diverged:
            self._run_collective(self._save_checkpoint)

    def _check_early_stop(self) -> None:
        """Make this step the last, if the nodes have reached the target or have diverged."""
        evaluator = self.evaluator
        step = self.progress.step
        if not self._finite.is_finite:  # the run has stopped, or its algorithm may still discard the round
            return
        self._wait_for_idle_ranks("check")
        averages = self.algorithm.averages(self.nodes)
        # Store only the final answer. If a rank is lost, some of the others may have got an earlier one.
        evaluator.outcomes |= self._run_collective(
            lambda: evaluator.new_outcomes(averages, step, self.config, is_last=step == self._planned_steps)
        )
        self._stop_if_decided()

    def _stop_if_decided(self) -> None:
        """Make this step the last, if each averaged model has an outcome on all data on which its target is checked."""
        outcomes = self.evaluator.outcomes
        num_datasets = 2 if self.evaluator.validates_target else 1
        if len(outcomes) == num_datasets * len(self.algorithm.averages(self.nodes)):
            self._last_step = self.progress.step
            self._has_diverged = self.progress.step > 0 and set(outcomes.values()) == {None}

    def _copy_followed_state(self, step: int) -> None:
        """After each round, once its messages have arrived, give all nodes the first node's state that has no mean."""
        algorithm = self.algorithm
        if not self.nodes.stacks.followed or algorithm.idles or self.config.algorithm in ASYNCHRONOUS:
            return  # those algorithms have no rounds in which all nodes take part
        end_of_round = step - step % algorithm.local_steps
        if self._copied_step < end_of_round and algorithm.at_rest(step):
            self._copied_step = step
            self.nodes.copy_followed_state()

    @contextmanager
    def _timer_paused(self) -> Iterator[None]:
        """Exclude the time spent in this block from the training time, and from the duration of its step."""
        self.progress.seconds += synchronized_time() - self._timer_start
        self._stall_limit.record_progress()
        yield
        self._stall_limit.record_progress()
        self._timer_start = synchronized_time()

    def _is_due(self, step: int, every: int) -> bool:
        return every > 0 and (step % every == 0 or step == self._last_step)

    def _should_measure_contraction(self, step: int) -> bool:
        """Return whether an evaluation follows this step's round, so that the round must measure its contraction."""
        local_steps = self.algorithm.local_steps
        end_of_round = (step // local_steps + 1) * local_steps
        return self._is_due(min(end_of_round, self._planned_steps), self.config.eval_every)

    def _run_collective(self, operation: Callable[[], Result]) -> Result:
        """Run a collective operation. With recovery enabled, repeat it without any ranks that are lost meanwhile."""
        if self.recovery is None:
            return operation()
        return self.recovery.run(operation)

    def _evaluate_and_report(self) -> None:
        row = self._run_collective(self._record_evaluation)
        self._has_diverged = bool(why_diverged(row))
        self._reset_training_metrics()
        if self.world.process == 0:
            self.report(telemetry.format_evaluation_line(row))
            if not self._has_diverged:
                for note in self._growth_notes.after_evaluation(self.folder.rows, self._planned_steps):
                    self.report(Note(note))
            for observe in self.observers:
                observe(dict(self.folder.rows[-1]))
        if self._setup.assembly.original is not None:
            self._setup.assembly.original.end_evaluation()

    def _reset_training_metrics(self) -> None:
        self.nodes.losses = Losses()
        self.nodes.contraction = None

    def _record_evaluation(self) -> Metrics:
        self._wait_for_idle_ranks("evaluate")
        return self._recorder.evaluate(is_last=self.progress.step == self._last_step, has_diverged=self._has_diverged)

    def _wait_for_idle_ranks(self, purpose: str) -> None:
        """If the algorithm lets ranks idle, wait for all ranks without a timeout before a collective operation."""
        if self.algorithm.idles:
            self.world.store_barrier(f"{purpose} {self.progress.step}")

    def _save_checkpoint(self) -> None:
        if not self.checkpoints:
            return
        with self._stall_limit.saving():
            self._wait_for_idle_ranks("save")
            self._setup.state_check.check_present_state()
            self.progress.longest_seconds = self._stall_limit.longest
            self.checkpoints.save(self.nodes, self.progress, self._recorder.averaged_model())

    def _save_results(self) -> None:
        self._wait_for_idle_ranks("finish")
        self._recorder.save_results(self._has_diverged, self.lost)

    def _continue_with_survivors(self, world: World, survivors: SurvivorRounds, seconds: float) -> None:
        """Continue with the surviving ranks and the schedule for their nodes.

        If this rank is now the lowest, it takes over the logging and the output files from rank 0.
        """
        if world.process == 0 and self.world.process > 0:
            self.report = self._log_line
            self.folder.take_over(self.config.out)
            with suppress(FolderInUseError):  # a rank that hangs still holds the lock
                self._lock.enter_context(locking_folder(self.config.out))
        newly_lost = tuple(node for node in survivors.lost if node not in self.nodes.lost)
        self.world = self.evaluator.world = world
        if self.checkpoints:
            self.checkpoints.world = world
        self.nodes.go_on_without(world, survivors)
        if newly_lost:
            self._report_lost_nodes(newly_lost, survivors.sentence(), seconds)

    def _report_lost_nodes(self, nodes: tuple[int, ...], sentence: str, seconds: float) -> None:
        """Log the loss of the nodes' ranks, and keep it for the summary. `sentence` describes the remaining graph."""
        step = self.progress.step
        rank_of = self._setup.world.split(self.schedule.nodes).rank_of.tolist()
        ranks = tuple(sorted({self._setup.world.process_of(rank_of[node]) for node in nodes}))
        self.lost.append({"step": step, "ranks": ranks, "nodes": nodes, "seconds": seconds, "sentence": sentence})
        who = " and ".join(f"rank {rank}" for rank in ranks)
        verb = "was" if len(ranks) == 1 else "were"
        self.report(Note(f"{who} {verb} lost in step {step}; the others continued after {seconds:.2f} s; {sentence}"))
