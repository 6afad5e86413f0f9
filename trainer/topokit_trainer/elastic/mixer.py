"""`ElasticMixer`: outer steps among the sites that are present. The module `participant` implements the protocol."""

from __future__ import annotations

import os
import time
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from numbers import Integral
from pathlib import Path
from typing import Any, Self
from uuid import uuid4

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

from topokit.errors import InputError, count
from topokit.network import Network
from topokit_trainer.agreement import Description
from topokit_trainer.elastic.access import Access
from topokit_trainer.elastic.arguments import (
    check_arguments,
    only_joins,
    require_none_awaited,
    site_name,
)
from topokit_trainer.elastic.averagings import QuorumAveragings
from topokit_trainer.elastic.batches import BatchQueue, IndexBatches
from topokit_trainer.elastic.description import (
    describe_checkpoint,
    describe_site,
    mixer_settings,
    require_fitting_checkpoint,
)
from topokit_trainer.elastic.lighthouse import PATIENCE, Lighthouse
from topokit_trainer.elastic.loaders import Source, hash_of, source_of
from topokit_trainer.elastic.log import LogFile
from topokit_trainer.elastic.members import QuorumMembers
from topokit_trainer.elastic.messages import print_message
from topokit_trainer.elastic.participant import Participant
from topokit_trainer.elastic.quorum import PROTOCOL, Quorum, SiteReport
from topokit_trainer.elastic.replay import REPLAY, Replay
from topokit_trainer.elastic.site import SiteRanks
from topokit_trainer.elastic.state import RunState
from topokit_trainer.outer import OuterStep
from topokit_trainer.parameters.loaded_weights import LoadedWeights
from topokit_trainer.parameters.master_weights import MasterWeights, UndoneRounds, masters_of
from topokit_trainer.parameters.model_tensors import ModelTensors
from topokit_trainer.parameters.rows import mixing_device
from topokit_trainer.parameters.schedule_free import refuse_schedule_free
from topokit_trainer.parameters.state_dicts import full_state_dict, write_state_dict
from topokit_trainer.rounds import LOCAL_STEPS, Round


class ElasticMixer:
    """Outer steps between sites that join and leave. ``with`` joins the run; call `mix` at the end of every step.

    A site is one process, or the ranks of one process group with DDP or FSDP2.

    Parameters
    ----------
    model : Module
    topology : str
        The name of a topology, which is built for the current number of sites. ``"tree-packing"`` computes the exact
        mean along trees.
    state : sequence
        What a joining site needs besides the model: the optimizer, the scheduler, or any object with a ``state_dict``.
    every : int
        Local steps between two outer steps.
    outer : OuterStep or str
        As for `GossipMixer`.
    compressor : str, optional
        As for `GossipMixer`, such as ``"int:4"``. With any compressor except ``"bf16"``, every outer
        method uses the exact mean.
    master_weights : optional
        As for `GossipMixer`.
    seconds : float, optional
        A site ends its local steps this long after the last quorum, even if it has run fewer than `every`.
    invite : str or Path, optional
        The invitation that ``topokit lighthouse --invite HOST`` prints, or a file that holds it. All connections are
        then encrypted and authenticated. Default: ``TOPOKIT_INVITE``.
    lighthouse : str, optional
        HOST:PORT, for a run without an invitation, or to override the invitation's address. Default:
        ``TORCHFT_LIGHTHOUSE``. Without a lighthouse and without an invitation, the site trains alone.
    port : int, optional
        Rank r listens at ``port + r``. Default: ``TOPOKIT_PORT``, or a free port.
    public_address : str, optional
        HOST or HOST:PORT at which other sites can reach this one. Default: ``TOPOKIT_PUBLIC_ADDRESS``, or the address
        of the interface that leads to the lighthouse.
    site : str, optional
        The name of this site. Default: ``TOPOKIT_SITE``, or the host's name.
    min_sites : int
        The number of sites to wait for before a run begins, or resumes after all sites have stopped.
    join_only : bool, optional
        Wait for an existing run, and never begin a new run. Default: whether ``TOPOKIT_JOIN_ONLY`` is 1.
    links : str, Path or Network, optional
        A links file whose host names are the names of the sites.
    log : str or Path, optional
        The folder for ``SITE.jsonl``, which ``topokit sites`` and ``topokit replay`` read.
    timeout : float
        Seconds without data after which a message counts as lost.

    Attributes
    ----------
    model : Module
    site : str

    Raises
    ------
    InputError
        If an argument is invalid, or if the model, the settings or the checkpoint do not match the run.

    Examples
    --------
    >>> model, x = nn.Linear(4, 1), torch.ones(100, 4)
    >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    >>> with ElasticMixer(model, "one-peer-exponential", state=[optimizer], every=5) as mixer:
    ...     for batch in mixer.batches(len(x), 8, steps=20):
    ...         optimizer.zero_grad()
    ...         model(x[batch]).square().mean().backward()
    ...         optimizer.step()
    ...         done = mixer.mix()
    >>> mixer.step, mixer.rounds
    (20, 4)
    """

    def __init__(
        self,
        model: nn.Module,
        topology: str,
        *,
        state: Sequence[Any],
        every: int = LOCAL_STEPS,
        outer: OuterStep | str = "gossip-diloco",
        compressor: str | None = None,
        master_weights: MasterWeights | None = None,
        seconds: float | None = None,
        invite: str | Path | None = None,
        lighthouse: str | None = None,
        port: int | None = None,
        public_address: str | None = None,
        site: str | None = None,
        min_sites: int = 1,
        join_only: bool | None = None,
        links: str | Path | Network | None = None,
        log: str | Path | None = None,
        timeout: float = 5.0,
    ) -> None:
        check_arguments(model, topology, state, every, seconds, timeout)
        outer = outer if isinstance(outer, OuterStep) else OuterStep(outer)
        network = Network.load(links) if isinstance(links, str | Path) else links
        replayed = os.environ.get(REPLAY)
        tensors = ModelTensors(model)
        self.model = model
        self._seconds = seconds
        self._ranks = SiteRanks(tensors.parameters, PATIENCE if replayed else timeout)
        self.site = self._ranks.first(site_name(None if replayed else site))
        self._replay = Replay(Path(replayed), self.site) if replayed else None
        self._access = Access(replays=True) if replayed else Access.of(lighthouse, invite, port, public_address)
        self._address = self._access.lighthouse
        if self._address:
            refuse_schedule_free(state)
        self._lighthouse: Lighthouse | None = None
        identity = SiteReport(
            site=self.site,
            replica=self._ranks.first(f"{self.site}:{uuid4().hex[:8]}"),
            protocol=PROTOCOL,
            grouped=dist.is_initialized(),
            join_only=only_joins(join_only),
        )
        self._settings = mixer_settings(topology, int(every), outer, compressor, network)
        self._trainer_settings: dict[str, Any] = {}  # compared between sites, but not with a checkpoint
        self._described: Description | None = None  # set on joining, because it hashes all quantized weights
        if not self._address and not replayed:
            require_none_awaited(min_sites, identity.join_only)
        numbers = sum(parameter.numel() for parameter in tensors.parameters if parameter.requires_grad)
        outer.check(int(every))
        if self._replay and not self._replay.has_used(network):
            network = None
        averagings = QuorumAveragings(topology, outer, compressor, network, numbers // outer.fragments)
        device = mixing_device(tensors.parameters[0].device if tensors.parameters else torch.device("cpu"))
        alone = QuorumMembers(Quorum([identity]), self.site, self._ranks, device, None)
        masters = masters_of(master_weights, tensors.parameters)
        self._state = RunState(tensors, masters, state, outer, int(every), averagings.of(alone, 1))
        writes_log = not replayed and not self._ranks.rank
        self._participant = Participant(
            identity,
            alone,
            self._state,
            averagings,
            self._ask,
            replay=self._replay,
            log=LogFile(Path(log, f"{self.site}.jsonl") if log and writes_log else None),
            min_sites=min_sites,
            announce=bool(self._address) and not self._ranks.rank,
        )
        self._undone = UndoneRounds([slot.parameter for slot in self._state.rows.slots], every_step=every == 1)
        self._queue = BatchQueue(self._state, self.site, self._ranks)
        self._indices: IndexBatches | None = None
        self._training = False
        self._reported_bytes = 0
        self._stepped_batches = 0  # the number of batches in the current round's completed steps

    @property
    def step(self) -> int:
        """The run's step count: the fastest site's steps in each past round, plus this site's steps since then."""
        return self._state.position.step

    @property
    def rounds(self) -> int:
        """The number of rounds of the run, including those before this site joined."""
        return self._state.position.rounds

    @property
    def sites(self) -> list[str]:
        """The names of the sites in the last quorum."""
        return list(self._state.shares.dealt)

    @property
    def bytes_sent(self) -> int:
        """All bytes that this rank has sent to other sites: messages, states for joiners, and averaged models."""
        return self._ranks.endpoint.bytes_sent if hasattr(self._ranks, "endpoint") else 0

    def __enter__(self) -> Self:
        """Join the run at its next round, or begin a new run if there is none."""
        if not self._address and not self._replay and not self._ranks.rank:
            print_message(f"{self.site} trains alone: neither TOPOKIT_INVITE nor TORCHFT_LIGHTHOUSE is set")
        state = self._state
        if not state.history:  # weights may have been loaded since the mixer was created
            state.outer.follow(state.stacks())
        self._described = describe_checkpoint(state, self._ranks, self._settings)
        if self._address:
            described = self._described.with_settings(self._trainer_settings)
            self._participant.admission.describe(describe_site(described, state, self._ranks))
        with ExitStack() as self._open:
            identity = self._participant.identity
            connected = self._ranks.connected(self._access, identity, state.frozen_tensors)
            identity.addresses = self._open.enter_context(connected)
            self._open.callback(self._disconnect)
            self._participant.round()
            self._open = self._open.pop_all()
        self._loaded = LoadedWeights(state.rows, self.model)
        self._reported_bytes = 0
        self._stepped_batches = state.position.used_batches
        self._training = True
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        """Leave the run at the next quorum. Peers receive this site's last steps, or its error message."""
        self._training = False
        with self._open:
            if error is None:
                self._share_last_steps()
                self._participant.leave()
                if self._indices is not None:
                    self._indices.require_mixed()
            elif isinstance(error, Exception) and self._address:  # no collectives: other ranks may be blocked in one
                reason = f"{type(error).__name__}: {error}"[:300]
                print_message(f"{self.site} leaves at the next quorum: {reason}")
                self._ranks.outbox.end()
                replica = self._participant.identity.replica
                report = SiteReport(site=self.site, replica=replica, protocol=PROTOCOL, leaves=reason)
                self._participant.admission.ask(report)

    def _share_last_steps(self) -> None:
        """Run an early round if this site has steps that its peers lack. Do nothing if there are no peers."""
        steps = self._state.position.local_steps
        needed = self._replay.closes(steps) if self._replay else steps > 0 and len(self.sites) > 1
        if needed:
            self._follow_loaded_weights()
            self._round(closing=True)

    def _ask(self, report: SiteReport) -> list[SiteReport]:
        if self._address and self._lighthouse is None:
            registration = self._ranks.endpoint.registration
            self._lighthouse = Lighthouse(self._address, report.replica, self._ranks.timeout, registration)
        return self._lighthouse.quorum(report) if self._lighthouse else [report]

    def _disconnect(self) -> None:
        self._participant.members.close()
        if self._lighthouse is not None:
            self._lighthouse.close()
            self._lighthouse = None

    def batches(self, samples: int, batch_size: int, *, steps: int, accumulation: int = 1) -> Iterator[list[int]]:
        """Yield this rank's sample indices for each batch, until the run has reached step `steps`.

        The result can be the ``batch_sampler`` of a DataLoader, with or without workers.

        Parameters
        ----------
        samples : int
            Length of the dataset, which must be the same on all sites.
        batch_size : int
            Samples per batch of one site. Its ranks split each batch.
        steps : int
            The total number of steps of the run. A round follows the last step.
        accumulation : int
            Batches per call of `mix`, for gradient accumulation.
        """
        self._require_training()
        if samples < 1 or batch_size < 1 or batch_size % self._ranks.size:
            raise InputError(
                "batches() needs at least 1 sample, and a positive multiple of the site's "
                f"{count(self._ranks.size, 'rank')} as batch size; got {samples} and {batch_size}"
            )
        if not isinstance(accumulation, Integral) or accumulation < 1:
            raise InputError(f"accumulation is {accumulation!r}; it must be a number of batches per step, at least 1")
        self._queue.restart([samples, batch_size])
        self._participant.last_step = steps
        self._indices = IndexBatches(self._queue, accumulation, steps)
        yield from self._indices.indices(samples, batch_size)

    def loader(self, loader: DataLoader[Any], *, steps: int) -> Iterator[Any]:
        """Yield this rank's share of a DataLoader's batches, until the run has reached step `steps`.

        The loop may use any number of batches per call of `mix`. Each rank of a site gets whole batches.

        Parameters
        ----------
        loader : DataLoader
            With the same dataset and batch size on all sites, and no custom sampler. An iterable dataset must yield
            the same order on all sites: each site reads all of it, and skips the batches of the others.
        steps : int
            The total number of steps of the run. A round follows the last step.

        Examples
        --------
        >>> model = nn.Linear(4, 1)
        >>> with ElasticMixer(model, "tree-packing", state=[], every=5) as mixer:
        ...     for x in mixer.loader(DataLoader(torch.ones(100, 4), batch_size=8), steps=10):
        ...         done = mixer.mix()
        >>> mixer.step
        10
        """
        self._require_training()
        self._participant.last_step = steps
        self._indices = None
        with closing(self.batches_of(source_of(loader))) as batches:
            while self.step < steps:
                yield next(batches)

    def mix(self) -> Round:
        """Count a step, and average if a round is due. Call this after the optimizer and the scheduler have stepped."""
        self._require_training()
        began = time.monotonic()
        self._undone.after_step()
        if self._indices is not None:
            if self._indices.undo_surplus_step():
                return Round(self.rounds)
            self._indices.end_step()
        self._follow_loaded_weights()
        self._state.position.local_steps += 1
        is_due = self._is_due() or self.step == self._participant.last_step
        if is_due:
            self._round()
        self._participant.advance_exchange()
        self._stepped_batches = self._state.position.used_batches
        sent = self.bytes_sent - self._reported_bytes
        self._reported_bytes += sent
        return Round(self.rounds, time.monotonic() - began, sent, replaced=is_due and self._participant.guard.discarded)

    def report(self, *, loss: torch.Tensor | float) -> None:
        """Record the loss of a step, so that ``topokit sites`` can show it. Call this before `mix`.

        Parameters
        ----------
        loss : Tensor or float
            One number. A tensor stays on its device until the round ends, so this call does not wait for a GPU. The
            log gets the mean over the round's calls on all ranks of the site.
        """
        self._participant.activity.add_loss(loss)

    def _is_due(self) -> bool:
        steps = self._state.position.local_steps
        if steps == self._state.outer.pace:
            return True
        if self._replay:
            return self._replay.is_due(steps)
        elapsed = time.monotonic() - self._participant.began
        return self._seconds is not None and self._ranks.first(elapsed >= self._seconds)

    def _round(self, closing: bool = False) -> None:
        rows = self._state.rows
        self._undone.before_round()
        self._participant.round(closing=closing)
        self._undone.after_round()
        if self._state.rows is not rows:  # a layer was unfrozen
            self._loaded = LoadedWeights(self._state.rows, self.model)
        self._loaded.take()
        if self._indices is not None:
            self._indices.after_round()

    def _follow_loaded_weights(self) -> None:
        """If the script has loaded weights, copy them to the slow weights, so that the change is no outer gradient."""
        stacks = self._loaded.take()
        if stacks is not None:
            self._state.outer.follow(stacks)
            self._participant.stale = True

    def _require_training(self) -> None:
        if not self._training:
            raise InputError("use the mixer inside 'with ElasticMixer(...) as mixer:', and outside averaged()")

    # The averaged model, and checkpoints

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Within this context, set the model to the mean of its weights and the other sites' last-round weights.

        The other sites need not call this method.
        """
        self._require_training()
        state = self._state
        state.outer.wait_for_messages()  # a peer may need this site's messages before it can publish its model
        own = [x.clone() for x in (*state.stacks(), *state.buffers())]
        mean = self._participant.model.mean(own)
        self._training = False
        self._loaded.suspended = True
        try:
            state.put(mean)
            yield
        finally:
            state.put(own)
            self._loaded.suspended = False
            self._training = True

    def save_average(self, path: str | Path, *, frozen: bool = True) -> None:
        """Write the averaged model to a file: as safetensors if `path` has that suffix, else with ``torch.save``.

        If this site has run steps since the last round, it first waits for the others and runs a round with them,
        so that the file has the steps of all sites. With ``frozen=False``, parameters that were never trained are
        left out; load the file with ``strict=False``.
        """
        self._require_training()
        self._share_last_steps()
        left_out = set() if frozen else set(self._state.still_frozen())
        with self.averaged():
            named = self.model.named_parameters(remove_duplicate=False)
            state = full_state_dict(self.model, without=[name for name, parameter in named if parameter in left_out])
        if not self._ranks.rank:
            write_state_dict(path, state)

    def state_dict(self, *, frozen: bool = True) -> dict[str, Any]:
        """Return a checkpoint that includes the model and ``state``. With FSDP, it has only this rank's shards.

        With ``frozen=False``, the checkpoint stores only fingerprints of the frozen parameters. It can then be loaded
        only into a model that has the same frozen parameters.
        """
        if self._training and self._loaded.peek() is not None:
            self._follow_loaded_weights()
        position = self._state.position
        used = position.used_batches
        position.used_batches = min(used, self._stepped_batches)  # gradients that are only accumulated are not saved
        try:
            checkpoint = {
                **self._state.saved(),
                **self._participant.saved(training=self._training),
                "frozen": self._state.saved_frozen(whole=frozen),
                "description": self._description().model_dump(),
            }
        finally:
            position.used_batches = used
        copy: dict[str, Any] = self._ranks.copy_of(checkpoint)
        return copy

    def _description(self) -> Description:
        return self._described or describe_checkpoint(self._state, self._ranks, self._settings)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a checkpoint that `state_dict` returned on any site of the run. Call this before the ``with`` block."""
        if self._training or not {"description", "settings"} & state.keys():
            raise InputError("load the state_dict() of an ElasticMixer with the same model and settings, before 'with'")
        require_fitting_checkpoint(state, self._description(), self.model)
        if self._replay:
            return
        self._state.load_frozen(state["frozen"])
        self._participant.load(state)
        self._stepped_batches = self._state.position.used_batches

    # For trainer callbacks

    def declare(self, last_step: int, settings: Mapping[str, Any], source: Source | None) -> None:
        """Set the run's last step, and the settings and data that all sites must share. Call this before joining."""
        self._trainer_settings = dict(settings)
        self._participant.last_step = last_step
        if source is not None:
            self._queue.restart(source.data)  # refuse a different dataset before the download

    def skip_to(self, steps: int) -> None:
        """Set the step at which the run starts if this site begins it. Call this before joining."""
        self._state.position.earlier_steps = steps

    def batches_of(self, source: Source) -> Generator[Any]:
        """Yield this rank's share of the batches of `source` indefinitely."""
        return source.batches(self._queue)

    def report_batch(self, batch: Any) -> dict[str, str]:
        """Report the hash of a round's first batch to the other sites. Return each site's hash of the last round."""
        activity = self._participant.activity
        activity.first_batch = activity.first_batch or hash_of(batch)
        return {site: report.first_batch for site, report in self._participant.members.quorum.current.items()}

    def advance_schedulers(self) -> None:
        """Step the learning-rate schedulers once. Call this if the trainer skipped their step."""
        self._state.advance_schedulers(1)

    def load_average(self) -> None:
        """Share this site's last steps, and keep the mean of all sites' models. Call this just before leaving."""
        self._share_last_steps()
        with self.averaged():
            mean = [x.clone() for x in (*self._state.stacks(), *self._state.buffers())]
        self._state.put(mean)
