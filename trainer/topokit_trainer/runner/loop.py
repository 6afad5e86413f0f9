"""The training loop: set up, resume from a checkpoint, step, evaluate, save."""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from dataclasses import asdict, replace
from math import nan
from typing import Any, TypeVar

from torch import nn

from topokit.building.source import ScheduleLike
from topokit.errors import InputError
from topokit.schedule import Schedule
from topokit.schedule.survivors import SurvivorRounds
from topokit.system.arguments import checks_keywords
from topokit_trainer.common.assignment import Claim, agree_on_schedule, assign_nodes_to_ranks
from topokit_trainer.common.messages import NoteLogger
from topokit_trainer.common.mixing.operators import preload_mixing_kernels
from topokit_trainer.common.parameters.state_dicts import full_state_dict, write_state_dict
from topokit_trainer.common.ranks.default_group import count_ranks
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.timing import synchronized_time
from topokit_trainer.common.transport.mailbox import reset_mailbox_and_gather
from topokit_trainer.runner.advice import (
    notes_on_averaging_rate,
    notes_on_divergence,
    notes_on_message_rounding,
    notes_on_missing_traffic,
    notes_on_schedule,
)
from topokit_trainer.runner.algorithms import make_algorithm
from topokit_trainer.runner.assembly import (
    Overrides,
    assemble,
    perturb_initial_parameters,
    split_train_keywords,
    with_problem,
)
from topokit_trainer.runner.asynchronous.worker import AsyncWorker, uses_real_clock
from topokit_trainer.runner.checks import resolve_auto_algorithm, resolve_timed_clock
from topokit_trainer.runner.config import ASYNCHRONOUS, TrainConfig
from topokit_trainer.runner.divergence import (
    FiniteCheck,
    advice_on_divergence,
    describe_divergence,
    last_finite_evaluation,
)
from topokit_trainer.runner.for_data import adopt_design_of_rank_0
from topokit_trainer.runner.held_out import with_validation_for_teams
from topokit_trainer.runner.local.data import Data
from topokit_trainer.runner.local.default_batch import with_default_batch
from topokit_trainer.runner.local.losses import cross_entropy
from topokit_trainer.runner.local.models import ModelFactory
from topokit_trainer.runner.local.optimizers import OptimizerFactory, SchedulerFactory
from topokit_trainer.runner.local.pace import slowdown_for_rank
from topokit_trainer.runner.local.stacks import LossFunction
from topokit_trainer.runner.nodes import Losses
from topokit_trainer.runner.own_draws import SeededAlgorithm
from topokit_trainer.runner.own_files import AVERAGED_MODEL_FILE, refuse_foreign_files, remove_states_and_results
from topokit_trainer.runner.problems.default_rate import with_default_lr
from topokit_trainer.runner.problems.loading import ProblemLike
from topokit_trainer.runner.ranks.folder_lock import locking_folder, locking_folder_for_ranks
from topokit_trainer.runner.ranks.process_group import describe_device, open_world
from topokit_trainer.runner.ranks.recovery import Recovery, require_recoverable
from topokit_trainer.runner.ranks.signals import deferring_signals
from topokit_trainer.runner.ranks.stalls import ALONE_SECONDS, StallLimit
from topokit_trainer.runner.record import telemetry
from topokit_trainer.runner.record.checkpoint import RunCheckpoints, RunProgress
from topokit_trainer.runner.record.criteria import STEPS_TO_TARGET
from topokit_trainer.runner.record.estimates import FULL_TEST_SET, is_early_stop_check_due
from topokit_trainer.runner.record.evaluation import EvaluationFunction, predicted_contraction
from topokit_trainer.runner.record.identity import IdentityCheck
from topokit_trainer.runner.record.loadable import LoadableStateCheck
from topokit_trainer.runner.record.progress import notebook_progress
from topokit_trainer.runner.record.seed_draws import (
    notes_on_kept_schedule,
    schedule_to_resume,
)
from topokit_trainer.runner.record.telemetry import (
    DIVERGED,
    EvaluationCallback,
    Metrics,
    Reporter,
    RunFolder,
    RunResult,
)
from topokit_trainer.runner.schedules import schedule_of_run
from topokit_trainer.runner.stop_step import StopStep, signals_to_defer
from topokit_trainer.runner.stored_run import (
    SUMMARY_FILE,
    FolderInUseError,
    StoredRun,
    with_kept_defaults,
)

Result = TypeVar("Result")


@checks_keywords
def train(
    schedule: ScheduleLike, config: TrainConfig | None = None, *, nodes: int | None = None, **options: Any
) -> RunResult:
    """Train with a schedule. Under a launcher, every rank calls this with the same arguments.

    An existing process group is used and left open. Otherwise each call creates one for the duration of its run.
    In a notebook, a long run shows its progress, unless you pass ``report`` or ``on_step``.

    Parameters
    ----------
    schedule : Schedule, str, Path, graph, matrix, or sequence of matrices
        Anything that `topokit.as_schedule` accepts. The run's seed draws a random topology that is passed by name.
    config : TrainConfig, optional
        The settings of the run. Default: those of ``TrainConfig()``.
    nodes : int, optional
        Number of nodes. Required if `schedule` is the name of a topology.
    **options
        Settings that override `config`, and keywords of `Trainer`, `topokit.as_schedule` or `topokit.with_failures`.

    Returns
    -------
    RunResult
        The metrics of each evaluation and the averaged model. They are the same on every rank. With ``step_time``,
        the metrics include ``predicted_seconds``. A run that diverges raises no error, but stops with ``diverged`` set.

    Raises
    ------
    InputError
        If an option is unknown or out of range, or the algorithm cannot use the schedule.

    See Also
    --------
    topokit_trainer.TrainConfig : The settings of a run.
    topokit_trainer.sweep : Train with every combination of several settings.
    topokit_trainer.gossip.GossipMixer : Add gossip to your own training loop.

    Examples
    --------
    >>> result = train("ring", nodes=4, steps=40, batch_size=16)
    >>> result.final["accuracy"] > 0.5
    True
    """
    config, schedule_options, parts = split_train_keywords(config, {"nodes": nodes, **options}, schedule)
    schedule = schedule_of_run(schedule, schedule_options, config)
    if uses_real_clock(schedule, config, count_ranks()):
        report = parts.pop("report", None)
        with open_world(config, grouped=False) as world:
            return AsyncWorker(schedule, config, world, Overrides(**parts), report).run()
    add_seconds = None
    if config.step_time is not None:
        from topokit_trainer.runner.record.predicted import seconds_predictor  # it loads the planner

        add_seconds = seconds_predictor(config, schedule)
    with open_world(config) as world, notebook_progress(config.steps, parts) as parts:
        result = Trainer(schedule, config, world, **parts).run()
    if add_seconds is None:
        return result
    return replace(result, metrics=add_seconds(result.metrics))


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
        ``on_step(step)`` is called on rank 0 after each step, with the number of steps done.
    report : callable, optional
        Called on rank 0 with each log line. By default, only notes are shown, through the logger ``topokit``.

    Raises
    ------
    InputError
        If the arguments are incompatible. It is raised on all ranks, before training starts.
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
                "search_active needs several runs: use topokit_trainer.runner.search.search_active, or topokit train"
            )
        world = world or World()
        kept = schedule_to_resume(schedule, config)
        config = with_kept_defaults(config)
        notes = notes_on_kept_schedule(kept, schedule)
        claims = world.gather(Claim.of(kept, config.node))
        schedule, self._claims = agree_on_schedule(kept, claims, world.rank, world.gather)
        config = resolve_auto_algorithm(with_problem(config, problem), schedule)
        self.schedule = schedule
        self.config = config
        self.world, assignment_note = assign_nodes_to_ranks(world, schedule, self._claims)
        self._original_schedule = schedule  # it identifies the run, even if --for-data replaces `self.schedule`
        self._log_line: Reporter = report or NoteLogger()
        self.report: Reporter = self._log_line if self.world.process == 0 else lambda line: None
        self.on_step = on_step
        self._first_world = self.world  # before any rank is lost
        self.recovery: Recovery | None = None
        self.lost: list[dict[str, Any]] = []
        self._lock = ExitStack()  # holds the lock on the run's folder
        self._stall_limit = StallLimit(ALONE_SECONDS if world.size == 1 else config.timeout_on(world.device.type))
        self._is_copy_due = False
        self._last_step = config.steps  # a run with a target or a problem may end sooner
        self._has_diverged = False
        self._checked_step = -1  # the last step whose parameters were checked
        self.folder = RunFolder(config.out if self.world.process == 0 else None)
        with self.world.raising_on_all_ranks():
            if config.on_failure == "reweight":
                require_recoverable(config, self.world)
            self.observers = telemetry.evaluation_callbacks(config, on_evaluation)
            given = Overrides(data, model, optimizer, scheduler, loss, evaluate, problem=problem)
            self._set_up(given)
        if config.for_data != "no":
            self._use_design_of_rank_0(given)
        reset_mailbox_and_gather(self.world)  # an earlier run in this process group may have left messages
        with (
            self.world.raising_on_all_ranks()
        ):  # a separate block, because algorithms may communicate while they prepare
            notes += [assignment_note] if assignment_note else []
            self._prepare_algorithm(notes + self._assembly.notes)
        with self.world.raising_on_all_ranks():
            self._check_ranks_agree()

    def _set_up(self, given: Overrides) -> None:
        """Build the nodes and the algorithm."""
        self.config = resolve_timed_clock(self.config, self.schedule)
        self.config = with_validation_for_teams(self.config, self.schedule)
        self.config, notes_on_rate = with_default_lr(self.config, self.schedule, given.optimizer)
        self.config, notes_on_batch = with_default_batch(self.config, self.schedule, given.data)
        config = self.config
        # Nothing here may wait for another rank: if this rank fails, `World.raising_on_all_ranks` must be able to tell
        # the others.
        self._identity = IdentityCheck(config, self._original_schedule, vars(given), writes=self.world.process == 0)
        self.algorithm = make_algorithm(config)
        stored = StoredRun.to_resume(config.out, config.overwrite)
        self.checkpoints = self._make_checkpoints(stored)
        saved = None
        if self.checkpoints and stored:
            saved = self.checkpoints.progress()
        self.progress = saved or RunProgress()
        self._is_resumed = saved is not None
        self._identity.require_same_settings_and_code()

        assembly = assemble(self.schedule, config, self.world, given, self.algorithm, self.progress.engine)
        self._assembly = assembly
        self.config = assembly.config
        self.data = assembly.data
        self.nodes = assembly.nodes
        self.evaluator = assembly.evaluator
        self._state_check = LoadableStateCheck(self.nodes, given.optimizer, given.scheduler)
        assembly.notes.extend(notes_on_rate + notes_on_batch)
        self.given = assembly.given
        num_nodes = self.schedule.nodes
        self.schedule = assembly.schedule
        self.evaluator.outcomes = self.progress.outcomes
        self._identity.complete(assembly.checksums)
        self._identity.require_same_data_and_model()
        self.folder.identity = self._identity.content()
        if config.algorithm not in ASYNCHRONOUS:  # asynchronous algorithms apply the speeds to their clock
            self.nodes.pace = slowdown_for_rank(config, num_nodes, self.world)
        reason = "as before" if saved else assembly.reason
        self.engine_reason = f"{self.nodes.engine.name} ({reason})"
        self.progress.engine = self.nodes.engine.name
        self.algorithm.place(self.nodes, self.progress.step)
        perturb_initial_parameters(self.nodes, config)

    def _use_design_of_rank_0(self, given: Overrides) -> None:
        """Build the nodes again if the search of ``--for-data`` has ended differently on this rank's processor."""
        has_changed = adopt_design_of_rank_0(self.schedule, self.world.in_process_order())
        with self.world.raising_on_all_ranks():
            if has_changed:
                self._assembly.close()
                self.schedule = self._original_schedule
                self._set_up(given)

    def _prepare_algorithm(self, notes: list[str]) -> None:
        """Create the algorithm's state, load the checkpoint, and report all notes."""
        config = self.config
        self.nodes.constants = self.progress.constants
        if any(claim.has_given_links for claim in self._claims):
            self.nodes.given_links = self._original_schedule
        self._finite = FiniteCheck(self.algorithm, self.nodes)
        self._seeded_algorithm = SeededAlgorithm(self.algorithm, self.nodes, config, self.given)
        self._seeded_algorithm.prepare(self.progress.step)
        notes += notes_on_schedule(self.schedule, config, self.algorithm)
        notes += self.algorithm.notes()
        if self._is_resumed and self.checkpoints:
            revived = self.checkpoints.load(self.nodes)
            if revived:
                who = " and ".join(f"node {node}" for node in revived)
                notes.append(f"{who} had been lost before the checkpoint: restarted from the mean of the other nodes")
        for note in notes:
            self.report(f"note: {note}")

    def _make_checkpoints(self, stored: StoredRun | None) -> RunCheckpoints | None:
        """Return the run's checkpoints, or None without ``--out``. Refuse a folder that this run cannot continue."""
        out = self.config.out
        if out is None:
            return None
        if self.world.process == 0:
            refuse_foreign_files(out)
        StoredRun(out).refuse_search()
        if stored is not None and stored.has_metrics and not stored.has_checkpoint_folder:
            raise InputError(
                f"{out} holds a run without checkpoints, which cannot be resumed; use another --out or --overwrite"
            )
        return RunCheckpoints(out, self.world, self._identity.identity.settings, self.config.keep_checkpoints)

    def _check_ranks_agree(self) -> None:
        """Check that all ranks have the same schedule, partition, data and first step, and adopt rank 0's engine."""
        progress = self.progress
        own = self._identity.inputs_of_rank({"schedule": self.schedule.content_hash, "first step": progress.step})
        everyone = self.world.in_process_order().gather((own, progress.engine))
        first, engine = everyone[0]
        for rank, (inputs, _) in enumerate(everyone):
            inputs.require_same_as_rank_0(rank, first)
        # The faster engine is found by timing, so ranks may have chosen differently.
        if progress.engine != engine:
            self.nodes.engine, _ = self._assembly.engine_for(engine)
            progress.engine = self.nodes.engine.name

    def run(self) -> RunResult:
        """Train to the last step and return the result. An interrupted run resumes from its checkpoint.

        A finished run continues if `steps` has grown. If it ended within a round, that round is not completed.
        The last checkpoint precedes the last evaluation, so a run that fails there resumes without training.
        An unchanged design keeps its stored schedule. More steps are refused if the learning rates depend on them.

        A run whose parameters are not finite at the end of a round stops, and saves neither them nor their average.
        One process on a CPU checks this after every round. Others check before they evaluate or save, and about every
        100 steps.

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
        """
        if self.config.on_failure == "reweight" and self.world.size > 1:
            self.recovery = Recovery(self.schedule, self.config, self.world, self._continue_with_survivors)
            self.nodes.recovery = self.recovery
        with (
            self._lock,
            self._identity.code.ignoring_own_changes(),
            self.recovery or nullcontext(),
            closing(self._assembly),
        ):
            return self._train_to_end()

    def _train_to_end(self) -> RunResult:
        self._lock.enter_context(locking_folder_for_ranks(self.config.out, self.world))
        self._stall_limit.longest = self.progress.longest_seconds
        self._stall_limit.restart()
        self._begin_run()
        self._stall_limit.record_progress()
        name = self._run_collective(lambda: self.world.value_of_rank_0(uuid.uuid4().hex))
        with (
            deferring_signals(*signals_to_defer(self.config, self.world), stall_limit=self._stall_limit) as signals,
            StopStep(signals, self._first_world, self.config, self.progress.step, name) as stop,
        ):
            self._take_steps(stop)
            with self._stall_limit.saving():
                self._run_collective(self._save_results)
        for note in self._notes_on_result(self.folder.rows[-1]):
            self.report(f"note: {note}")
        return RunResult(self.folder.rows, self.evaluator.average, self.progress.seconds, self.engine_reason)

    def _notes_on_result(self, final_metrics: Metrics) -> list[str]:
        if self._has_diverged:
            return [final_metrics[DIVERGED]]
        notes = notes_on_missing_traffic(final_metrics, self.schedule, self.config)
        notes += notes_on_averaging_rate(final_metrics, self.schedule, self.config)
        return notes + notes_on_message_rounding(final_metrics, self.nodes, self.config)

    def _take_steps(self, stop: StopStep) -> None:
        self._timer_start = time.perf_counter()
        checkpoint_due = False  # stays true until no exchange is in flight, so that saving is possible
        while self.progress.step < self._last_step:
            self._step()
            self._stall_limit.record_progress()
            if self.progress.step == self._last_step:
                checkpoint_due = False  # it was saved before the evaluation
            elif self._is_due(self.progress.step, self.config.checkpoint_every):
                checkpoint_due = True
            should_stop = stop.is_reached(self.progress.step)
            if (checkpoint_due or should_stop) and self._can_save():
                with self._timer_paused():
                    self._run_collective(self._save_checkpoint)
                checkpoint_due = False
                if should_stop:
                    stop.end_run(self.world, self.progress.step, self.report)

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
        if config.overwrite and config.out is not None and self.world.process == 0:
            remove_states_and_results(config.out)
        if self.checkpoints and config.checkpoint_every:
            self.checkpoints.open()  # do this first: a folder with metrics but no checkpoints cannot be resumed
            self._state_check.before_first_step()
        self.folder.open(
            config, self._original_schedule, self.progress.step, self.progress.engine, self.given, self.world.size
        )
        self.folder.store_designed(None if config.for_data == "no" else self.schedule)
        for line in describe_device(config, self.world, self.schedule.nodes):
            self.report(line)
        self.report(f"gradients: {self.engine_reason}")
        self.report(f"loss: {self._assembly.loss_name}")
        if self.world.why:
            self.report(f"messages: {self.world.backend}, {self.world.why}")
        self._stop_if_diverged()
        if self.progress.outcomes or is_early_stop_check_due(config, self.progress.step, self.algorithm.local_steps):
            self._check_early_stop()
        is_evaluated = self._is_resumed and self._run_collective(self._is_step_evaluated)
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

    def _is_step_evaluated(self) -> bool:
        """Return whether the run's folder has the evaluation of the present step. All ranks must call this."""
        has_row = any(row["step"] == self.progress.step for row in self.folder.rows)
        return bool(self.world.in_process_order().value_of_rank_0(has_row))

    def _is_at_former_end(self) -> bool:
        """Return whether the run resumes after its last step, or after what was its last before `steps` grew."""
        if not self._is_resumed or self.checkpoints is None:
            return False
        return self.progress.step in (self._last_step, self.checkpoints.planned)

    def _step(self) -> None:
        """Run one step of the algorithm, and the evaluation that is due after it."""
        self.nodes.measure = self._should_measure_contraction(self.progress.step)
        self._seeded_algorithm.step(self.progress.step)
        self.progress.step += 1
        if self.on_step is not None and self.world.process == 0:
            self.on_step(self.progress.step)
        step = self.progress.step
        if step < self.config.steps and self._is_due(step, self.config.eval_every):
            with self._timer_paused():
                self._stop_if_diverged()
        elif step < self.config.steps and self._finite.is_due(step):
            self._stop_if_diverged()
        if step < self.config.steps and is_early_stop_check_due(self.config, step, self.algorithm.local_steps):
            with self._timer_paused():
                self._check_early_stop()
        if step == self._last_step:
            self.algorithm.finish()
        self._copy_followed_state()
        if step == self._last_step:
            with self._timer_paused():
                self._save_and_evaluate_last_step()
        elif self._is_due(step, self.config.eval_every):
            with self._timer_paused():
                self._evaluate_and_report()

    def _save_and_evaluate_last_step(self) -> None:
        """Save first, so that a failure on the whole test set does not lose any training."""
        step = self.progress.step
        if not self._has_diverged:
            self._stop_if_diverged()
        if self.config.checkpoint_every and not self._has_diverged:
            self._run_collective(self._save_checkpoint)
        if step == self.config.steps and is_early_stop_check_due(self.config, step, self.algorithm.local_steps):
            self._check_early_stop()
        self._evaluate_saved_step()

    def _evaluate_saved_step(self) -> None:
        """Evaluate the last step. Its checkpoint is saved again if it may lack the best team or a reached target."""
        self._evaluate_and_report()
        has_teams = len(self.algorithm.averages(self.nodes)) > 1
        has_late_outcome = bool(self.evaluator.outcomes) and self.progress.step == self.config.steps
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
        evaluator.outcomes |= self._run_collective(lambda: evaluator.new_outcomes(averages, step, self.config))
        if len(evaluator.outcomes) == len(averages):
            self._last_step = step
            self._has_diverged = step > 0 and set(evaluator.outcomes.values()) == {None}

    def _copy_followed_state(self) -> None:
        """After each round, once its messages have arrived, give all nodes the first node's state that has no mean."""
        algorithm = self.algorithm
        step = self.progress.step
        if not self.nodes.stacks.followed or algorithm.idles or self.config.algorithm in ASYNCHRONOUS:
            return  # those algorithms have no rounds in which all nodes take part
        if step % algorithm.local_steps == 0:
            self._is_copy_due = True
        if self._is_copy_due and algorithm.at_rest(step):
            self._is_copy_due = False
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
        if self.config.problem:
            return False  # the bound on the contraction would take longer than the whole run
        local_steps = self.algorithm.local_steps
        end_of_round = (step // local_steps + 1) * local_steps
        return self._is_due(min(end_of_round, self.config.steps), self.config.eval_every)

    def _run_collective(self, operation: Callable[[], Result]) -> Result:
        """Run a collective operation. With recovery enabled, repeat it without any ranks that are lost meanwhile."""
        if self.recovery is None:
            return operation()
        return self.recovery.run(operation)

    def _evaluate_and_report(self) -> None:
        row = self._run_collective(self._record_evaluation)
        self._reset_training_metrics()
        if self.world.process == 0:
            self.report(telemetry.format_evaluation_line(row))
            if not self._has_diverged:
                for note in notes_on_divergence(self.folder.rows, self.nodes, self.config, self.algorithm):
                    self.report(f"note: {note}")
            for observe in self.observers:
                observe(dict(self.folder.rows[-1]))

    def _reset_training_metrics(self) -> None:
        self.nodes.losses = Losses()
        self.nodes.contraction = None

    def _record_evaluation(self) -> Metrics:
        """Evaluate the nodes and their averages, and record the metrics. All ranks must call this."""
        nodes = self.nodes
        step = self.progress.step
        self._wait_for_idle_ranks("evaluate")
        averages = self.algorithm.averages(nodes)
        num_models = sum(self.world.gather(nodes.stacks.rows))
        if step == self._last_step:
            sizes = FULL_TEST_SET
        else:
            sizes = self.evaluator.sample_sizes_at(step, self.config, num_models, len(averages))
        teams = dict(self.evaluator(averages, sizes))
        broken = set(teams) if self._has_diverged else self._finite.broken
        for name in broken:  # a model of NaN still has an accuracy
            teams[name] = teams[name] | dict.fromkeys(teams[name].keys() - {STEPS_TO_TARGET}, nan)
        best = min(teams, key=lambda name: telemetry.evaluation_sort_key(teams[name]))
        own_sums = {"loss": float(nodes.losses.total), "losses": nodes.losses.count, "wire": nodes.exchange.bytes_sent}
        sums_by_rank = self.world.gather(own_sums | asdict(nodes.counts))
        total = {name: sum(sums[name] for sums in sums_by_rank) for name in sums_by_rank[0]}
        rounds = self.algorithm.rounds(step)
        row: Metrics = {
            "step": step,
            "round": rounds,
            "epoch": step * self.algorithm.activity(self.schedule) / nodes.batches.batches_per_epoch,
            "train_loss": total["loss"] / total["losses"] if total["losses"] else None,
            **teams[best],
            "lr": nodes.optimizer.lr,
            "contraction": nodes.contraction,
            **self._predicted_contraction(rounds - 1),
            "bytes_sent_per_node": round(nodes.bytes_per_node + total["bytes"] / nodes.living),
            "bytes_on_the_wire": total["wire"],
            "model_bytes": nodes.stacks.bytes_per_node,
            "seconds": self.progress.seconds,
            **self.algorithm.figures(),
            "estimated": "nodes" if self.config.split_eval else sizes.estimated,
        }
        if self.algorithm.packs:
            row |= {
                "bytes_packed_per_node": round(total["packed"] / nodes.living),
                "messages_per_node": total["messages"] / nodes.living,
                "silent_per_node": total["silent"] / nodes.living,
            }
        if len(teams) > 1:
            row |= {"best": best, "teams": teams}
            if self.evaluator.own is not None or self.config.validate:
                self.evaluator.load_average(averages[best])
        if self.recovery is not None:
            row["living"] = nodes.living
            self.folder.truncate(step - 1)  # the evaluation is repeated if a rank is lost during it
        if best not in broken:
            row |= self.evaluator.validation_and_user_metrics(row, sizes)
        elif self.folder.rows:  # the user's function may fail on such a model
            row |= {name: None for name in self.folder.rows[0] if name not in row}
        if self._has_diverged:
            row[DIVERGED] = self._describe_divergence()
        # With recovery, every rank keeps the metrics, because any rank may have to replace rank 0 as their writer.
        if self.world.process == 0 or self.recovery is not None:
            self.folder.add(row)
        return row

    def _describe_divergence(self) -> str:
        rows = self.folder.rows
        symptom = f"its parameters are not finite after step {self.progress.step}"
        last_good_step = self._finite.last_good_step
        if self._finite.is_finite:
            symptom = f"its loss is not finite after step {self.progress.step}"
            last_good_step = last_finite_evaluation(rows)
        advice = advice_on_divergence(rows, self.nodes, self.config, self.algorithm)
        checkpoints = StoredRun(self.config.out).checkpoints() if self.config.out else []
        return describe_divergence(symptom, last_good_step, advice, checkpoints)

    def _wait_for_idle_ranks(self, purpose: str) -> None:
        """If the algorithm lets ranks idle, wait for all ranks without a timeout before a collective operation."""
        if self.algorithm.idles:
            self.world.store_barrier(f"{purpose} {self.progress.step}")

    def _predicted_contraction(self, round_number: int) -> Metrics:
        """Return the predicted contraction of a round, if it was measured and is linear."""
        nodes = self.nodes
        if nodes.contraction is None or self.world.process != 0 or self.algorithm.packs or nodes.roundings:
            return {"contraction_bound": None, "contraction_expected": None}
        return predicted_contraction(nodes.matrix(round_number))

    def _save_checkpoint(self) -> None:
        if not self.checkpoints:
            return
        with self._stall_limit.saving():
            self._wait_for_idle_ranks("save")
            self._state_check.check_present_state()
            self.progress.longest_seconds = self._stall_limit.longest
            self.checkpoints.save(self.nodes, self.progress, self._averaged_model())

    def _averaged_model(self) -> nn.Module:
        """Return the averaged model. If there are several, pick the one that was best when last evaluated."""
        averages = self.algorithm.averages(self.nodes)
        best = ""
        if self.folder.rows:  # only rank 0 has the evaluations
            best = self.folder.rows[-1].get("best", "")
        if len(averages) > 1:
            best = self.world.in_process_order().value_of_rank_0(best)
        usable = [name for name in averages if name not in self._finite.broken] or list(averages)
        self.evaluator.load_average(averages[best if best in usable else usable[0]])
        return self.evaluator.average

    def _save_results(self) -> None:
        """Save the averaged model and the summary. All ranks must call this."""
        self._wait_for_idle_ranks("finish")
        model = self._averaged_model()
        if self.nodes.stacks.followed and not self.nodes.agree() and self.world.process == 0:
            self.nodes.stacks.warn_of_misfit()
        out = self.config.out
        if out is not None and self.world.process == 0:
            if not self._has_diverged:
                write_state_dict(out / AVERAGED_MODEL_FILE, full_state_dict(model))
            summary = {"finished": not self._has_diverged, "engine": self.engine_reason, "ranks": self.world.size}
            summary |= self.folder.rows[-1]
            summary["loss_function"] = self._assembly.loss_name
            if self.recovery is not None:
                summary["lost"] = self.lost
            telemetry.write_json(out / SUMMARY_FILE, summary)
        # Send rank 0's evaluations to all ranks. This also makes them wait until rank 0 has written the run's folder.
        self.folder.rows = self.world.in_process_order().value_of_rank_0(self.folder.rows)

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
        rank_of = self._first_world.split(self.schedule.nodes).rank_of.tolist()
        ranks = tuple(sorted({self._first_world.process_of(rank_of[node]) for node in nodes}))
        self.lost.append({"step": step, "ranks": ranks, "nodes": nodes, "seconds": seconds, "sentence": sentence})
        who = " and ".join(f"rank {rank}" for rank in ranks)
        verb = "was" if len(ranks) == 1 else "were"
        self.report(f"note: {who} {verb} lost in step {step}; the others continued after {seconds:.2f} s; {sentence}")
