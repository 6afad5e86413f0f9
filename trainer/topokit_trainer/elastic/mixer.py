"""`ElasticMixer`: outer steps by gossip among the sites that are there.

A round begins with a quorum. Each current site then publishes its message and fetches those of its peers; the weight of
one that does not arrive stays with the receiver. A joiner fetches its donor's state from before the round, and computes
the donor's round, too. Nothing is voted on or rolled back.
"""

from __future__ import annotations

import os
import pickle
import re
import socket
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from dataclasses import asdict
from hashlib import sha256
from pathlib import Path
from typing import Any, Self
from uuid import uuid4

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from topokit.errors import InputError, TopokitError, count
from topokit.files import write_text
from topokit.network import Network
from topokit_trainer.elastic.lighthouse import HEARTBEAT, PATIENCE, Lighthouse, host_and_port
from topokit_trainer.elastic.plans import Plans
from topokit_trainer.elastic.quorum import FINISHED, NAME, Entry, Quorum, Report
from topokit_trainer.elastic.replay import REPLAY, Replay
from topokit_trainer.elastic.shares import Shares, samples_of
from topokit_trainer.elastic.site import Site
from topokit_trainer.elastic.transport import Outbox
from topokit_trainer.gossip.averaged import full_state_dict, write_state_dict
from topokit_trainer.gossip.engine import Changes
from topokit_trainer.gossip.finite import finite_rows
from topokit_trainer.gossip.layout import Layout
from topokit_trainer.gossip.mixer import LOCAL_STEPS, Round
from topokit_trainer.gossip.outer import OuterStep, OuterSteps
from topokit_trainer.gossip.parameters import ParameterRows, local_part, writable
from topokit_trainer.ranks.interfaces import own_host
from topokit_trainer.ranks.raw_bytes import fingerprint


class ElasticMixer:
    """Gossip between sites that join and leave. ``with`` joins the run; call `mix` at the end of every step.

    A site is one process, or the ranks of one process group with DDP or FSDP2.

    Parameters
    ----------
    model : Module
    topology : str
        A name; each number of sites gets its schedule.
    state : sequence
        What a joiner needs besides the model: optimizer, scheduler, and whatever else has a ``state_dict``.
    every : int
        Local steps between two outer steps.
    outer : OuterStep or str
        As for `GossipMixer`, except isoloco and gossip-isoloco.
    seconds : float, optional
        A site ends its local steps so long after the last quorum, also if it has taken fewer.
    lighthouse : str, optional
        HOST:PORT. Default: ``TORCHFT_LIGHTHOUSE``; without it the site trains alone.
    site : str, optional
        The name of this site. Default: ``TOPOKIT_SITE``, or the host's name.
    min_sites : int
        Sites to wait for before a new run begins.
    links : str, Path or Network, optional
        A links file whose hosts are called like the sites.
    log : str or Path, optional
        The folder for ``SITE.jsonl``, which ``topokit sites`` and ``topokit replay`` read.
    timeout : float
        Seconds of silence after which a message is given up.

    Attributes
    ----------
    site : str
    rounds : int
        Rounds of the run, also those before this site joined.

    Raises
    ------
    InputError
        If an argument cannot be used, or the model or the settings are not those of the run.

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
        seconds: float | None = None,
        lighthouse: str | None = None,
        site: str | None = None,
        min_sites: int = 1,
        links: str | Path | Network | None = None,
        log: str | Path | None = None,
        timeout: float = 5.0,
    ) -> None:
        replayed, named = os.environ.get(REPLAY), os.environ.get("TOPOKIT_SITE")
        if not isinstance(model, nn.Module) or not isinstance(topology, str):
            raise InputError("ElasticMixer takes a model and the name of a topology, such as 'one-peer-exponential'")
        if not isinstance(every, int) or every < 1:
            raise InputError(f"every is {every!r}; it is a number of steps, at least 1")
        if not (timeout >= 0.5 and (seconds is None or seconds > 0)):
            raise InputError(f"timeout must be at least 0.5, and seconds above 0; got {timeout} and {seconds}")
        if int(os.environ.get("WORLD_SIZE", "1")) > 1 and not dist.is_initialized():
            raise InputError("the ranks of one launcher are one site: apply DDP or fully_shard before the mixer")
        self.model, self._state, self._seconds, self._min_sites = model, state, seconds, min_sites
        self._ranks, self._rows = Site(list(model.parameters())), ParameterRows(model.parameters())
        self._frozen = [p for p in model.parameters() if not p.requires_grad]
        self.site = self._ranks.first((named if replayed else site or named) or socket.gethostname())
        if not re.fullmatch(NAME, self.site):
            raise InputError(f"the site is called {self.site!r}; take letters and digits, then also '.', '_' and '-'")
        try:
            self._ranks.loads(self._ranks.dumps([one.state_dict() for one in state]))
        except (AttributeError, TypeError, pickle.PickleError) as error:
            raise InputError(
                "state is a list such as [optimizer, scheduler], whose state_dict() hold only tensors and Python's own "
                "numbers, strings and containers"
            ) from error
        outer = outer if isinstance(outer, OuterStep) else OuterStep(outer)
        if outer.averages_gradients:
            raise InputError(f"with {outer.method}, one lost message would keep sites apart for good; take isotropic")
        layout = Layout.of_rows(self._rows, model)
        self._outer = OuterSteps(outer, every, self._rows.gather(), self._start_round, layout)
        network = Network.load(links) if isinstance(links, str | Path) else links
        size = sum(p.numel() for p in model.parameters())
        self._plans = Plans("complete" if outer.all_reduces else topology, network, 4 * size // outer.fragments)
        shapes = _digest([(x.shape, x.dtype, x.requires_grad) for x in (*model.parameters(), *model.buffers())])
        self._settings = {
            "model": f"{size} parameters in {count(self._ranks.shards, 'shard')} (layout {shapes})",
            "topology": topology,
            "number of local steps": str(every),
            "outer step": str({name: value for name, value in asdict(outer).items() if name != "offload"}),
            "state": str([type(one).__name__ for one in state]),
            "links file": _digest(network) if network else "none",
        }
        self._replay = Replay(Path(replayed), self.site) if replayed else None
        self._address = None if replayed else lighthouse or os.environ.get("TORCHFT_LIGHTHOUSE")
        self._timeout = PATIENCE if replayed else timeout
        self._log = Path(log, f"{self.site}.jsonl") if log and not replayed and not self._ranks.rank else None
        self._replica = self._head = self._ranks.first(f"{self.site}:{uuid4().hex[:8]}")
        self._lighthouse: Lighthouse | None = None
        self._history: list[str] = []
        self._fetched: dict[str, dict[str, bool]] = {}
        self._shares, self._seed, self._training = Shares(), torch.initial_seed(), False
        self.rounds = self._before = self._local = self._end = self._told = self._written = 0
        self._data: list[int] = []  # the number of samples and the batch size

    @property
    def step(self) -> int:
        """Steps of the run: those of the fastest site in each round, and this site's since the last one."""
        return self._before + self._local

    @property
    def sites(self) -> list[str]:
        """The names of the sites in the last quorum."""
        return list(self._shares.dealt)

    def __enter__(self) -> Self:
        """Join the run at its next round, or begin it."""
        try:
            host = own_host(host_and_port(self._address)[0]) if self._address else "127.0.0.1"
        except OSError as error:
            raise InputError(f"there is no route to the lighthouse {self._address}: {error.strerror}") from None
        with ExitStack() as self._open:
            self._ranks.outbox = self._open.enter_context(Outbox(host))
            self._open.callback(self._ranks.outbox.shutdown)
            self._addresses = self._ranks.gather(self._ranks.outbox.address)
            self._round()
            self._open, self._training = self._open.pop_all(), True
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        """Leave at the next quorum, so that peers get their last messages, and the reason of an error."""
        self._training = False
        with self._open:
            if error is None:
                quorum = self._meet(FINISHED)
                if quorum.leader.head == self._head:
                    self._record(quorum)
            elif isinstance(error, Exception) and self._address:  # this rank alone: the others may be in a collective
                reason = f"{type(error).__name__}: {error}"[:300]
                print(f"{self.site} leaves at the next quorum: {reason}", file=sys.stderr)
                self._ranks.outbox.complete = True
                self._ask(Report(site=self.site, replica=self._replica, leaves=reason))

    def batches(self, samples: int, batch_size: int, *, steps: int) -> Iterator[list[int]]:
        """Yield this rank's sample indices for each step, until the run has taken so many steps.

        Parameters
        ----------
        samples : int
            Length of the data set, which all sites have.
        batch_size : int
            Samples in a step of one site; its ranks share them.
        steps : int
            The last one ends with a round.
        """
        self._require_training()
        if samples < 1 or batch_size < 1 or batch_size % self._ranks.size:
            raise InputError(
                f"batches needs at least 1 sample, and a positive multiple of the site's "
                f"{count(self._ranks.size, 'rank')} as batch size; got {samples} and {batch_size}"
            )
        if self._data not in ([], [samples, batch_size]):
            raise InputError(f"samples and batch size are {[samples, batch_size]}, and must be the run's: {self._data}")
        self._data, self._end = [samples, batch_size], steps
        while self.step < steps:
            before, batch = (self._head, self._local), self._shares.dealt[self.site][self._local]
            yield samples_of(batch, batch_size, samples)[self._ranks.rank :: self._ranks.size]
            if before == (self._head, self._local):
                raise InputError("call mix() once after each batch: the next one depends on it, and is not prefetched")

    def mix(self) -> Round:
        """Count a step, and gossip if a round is due; call it after the steps of the optimizer and the scheduler."""
        self._require_training()
        self._local += 1
        now = time.monotonic()
        if self._replay:
            late = self._replay.is_due(self._local)
        else:
            late = self._seconds is not None and self._ranks.first(now - self._began >= self._seconds)
        if late or self._local == self._outer.pace or self.step == self._end:
            self._round()
        if self._local >= self._outer.step.overlap or self.step == self._end:
            self._finish()
        told, self._told = self._told, self._ranks.outbox.bytes_sent
        return Round(self.rounds, time.monotonic() - now, self._told - told)

    def _require_training(self) -> None:
        if not self._training:
            raise InputError("use the mixer inside 'with ElasticMixer(...) as mixer:', and outside averaged()")

    # Rounds

    def _round(self) -> None:
        """Go to quorums until this site has the run's state, and steps to take."""
        refused = False
        while True:
            quorum = self._meet()
            if why := quorum.refused.get(self._replica):
                if refused or self.site not in quorum.members:  # a namesake may be this site before its restart
                    raise InputError(f"{self.site} cannot join: {why}")
                refused = True
            elif self._address and not quorum.leader.quorums and len(quorum.members) < self._min_sites:
                time.sleep(HEARTBEAT)
            elif self._take_part(quorum) and not (self._replay and self._replay.is_due(0)):
                return

    def _meet(self, leaves: str = "") -> Quorum:
        self._finish()
        self._ranks.outbox.complete = True
        stacks = self._rows.gather()
        prints = self._ranks.gather([fingerprint(x) for x in stacks] if finite_rows(stacks).all() else None)
        if None in prints:
            raise TopokitError(f"the parameters of {self.site} are not finite at step {self.step}")
        report = Report(
            site=self.site,
            replica=self._replica,
            addresses=self._addresses,
            grouped=dist.is_initialized(),
            threads=torch.get_num_threads(),
            settings=self._settings | ({"data (samples, batch size)": str(self._data)} if self._data else {}),
            quorums=len(self._history),
            head=self._head,
            steps=self._local,
            fetched=self._fetched,
            fingerprint=_digest(prints),
            leaves=leaves,
        )
        if self._replay:
            return Quorum(self._replay.quorum(report))
        return Quorum(self._ranks.first([] if self._ranks.rank else self._ask(report)))

    def _ask(self, report: Report) -> list[Report]:
        if self._address and self._lighthouse is None:
            self._lighthouse = Lighthouse(self._address, self._replica, self._timeout)
            self._open.callback(self._lighthouse.close)
        return self._lighthouse.quorum(report) if self._lighthouse else [report]

    def _take_part(self, quorum: Quorum) -> bool:
        """Do the round of a quorum; return False if the donor's state did not arrive."""
        if not quorum.leader.quorums and not self._written and self._log and self._log.exists():
            raise InputError(f"a new run would replace {self._log}; take another log folder, or load a checkpoint")
        self._quorum, self._fetched, self._began = quorum, {}, time.monotonic()
        self._ranks.outbox.begin(quorum.digest)
        if donor := quorum.donors.get(self.site):
            if not (got := self._fetch("state", [donor])()):
                print(f"{self.site} got no state from {donor} at {quorum.members[donor].addresses[0]}", file=sys.stderr)
                return False
            self._load(got[donor])
        elif self.site in quorum.donors.values():
            self._ranks.publish("state", self._saved())
        for one in self._state:
            if isinstance(one, LRScheduler) and not isinstance(one, ReduceLROnPlateau):
                one.optimizer._opt_called = True  # type: ignore[attr-defined]  # a joiner's has stepped at its donor
                for _ in range(quorum.steps - self._local):
                    one.step()
        self._head, self._before, self._local = quorum.digest, self._before + quorum.steps, 0
        if quorum.steps:
            self.rounds += 1
            self._outer.after(self.rounds * self._outer.pace, self._rows.gather())
            self._rows.scatter()
        self._ranks.publish("model", self._tensors())
        self._record(quorum)
        self._shares.deal(quorum, self._outer.pace)
        # Dropout must differ between sites, and must not depend on steps that were lost.
        torch.manual_seed(int(_digest((self._seed, self.site, self._ranks.rank, self.step)), 16))
        return True

    def _start_round(self, number: int, sent: list[Tensor]) -> Changes:
        self._ranks.publish("message", sent)
        steps = {site: report.steps for site, report in self._quorum.current.items()}
        weights = self._plans.weights(number, self._quorum.donors.get(self.site, self.site), steps)
        return _Exchange(sent, weights, self._fetch("message", weights))

    def _finish(self) -> None:
        if self._outer.under_way:
            self._outer.finish(self._rows.gather())
            self._rows.scatter()

    def _fetch(self, what: str, peers: Iterable[str]) -> Callable[[], dict[str, Any]]:
        """Begin to fetch; return a function that waits, and notes what has arrived."""
        recorded = ahead.fetched.get(what, {}) if self._replay and (ahead := self._replay.ahead) else {}
        addresses = {peer: self._quorum.members[peer].addresses for peer in peers if recorded.get(peer, True)}
        coming = self._ranks.fetch(what, addresses, self._timeout)

        def wait() -> dict[str, Any]:
            got = coming()
            self._fetched.setdefault(what, {}).update({peer: peer in got for peer in addresses})
            return got

        return wait

    def _record(self, quorum: Quorum) -> None:
        events = quorum.events(self.sites)
        entry = Entry(time=time.time(), round=self.rounds, step=self.step, events=events, reports=quorum.reports)
        self._history.append(entry.model_dump_json(exclude_defaults=True) + "\n")
        if self._lighthouse and events:
            print("\n".join(entry.sentences()), file=sys.stderr)
        if self._log and self._written:
            with self._log.open("a", encoding="utf-8") as file:
                file.write(self._history[-1])
        elif self._log:
            self._log.parent.mkdir(parents=True, exist_ok=True)
            write_text(self._log, "".join(self._history))
        self._written = len(self._history)

    # The averaged model, and checkpoints

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Inside, the model is the mean of the sites' models at the last round. Other sites need not call it."""
        self._require_training()
        own, sites = [x.clone() for x in self._tensors()], 0
        sums = [torch.zeros_like(x, dtype=torch.promote_types(x.dtype, torch.float32), device="cpu") for x in own]
        for site in self._quorum.current:
            for tensors in self._fetch("model", [site])().values():
                torch._foreach_add_(sums, tensors)
                sites += 1
        self._put([total / sites if sites and x.is_floating_point() else x for total, x in zip(sums, own, strict=True)])
        self._training = False
        try:
            yield
        finally:
            self._put(own)
            self._training = True

    def save_average(self, path: str | Path) -> None:
        """Write the averaged model to a file: as safetensors by that suffix, else with ``torch.save``."""
        with self.averaged():
            state = full_state_dict(self.model)
        if not self._ranks.rank:
            write_state_dict(path, state)

    def _tensors(self) -> list[Tensor]:
        return [*self._rows.gather(), *(writable(local_part(x)) for x in self.model.buffers())]

    def _put(self, values: Sequence[Tensor]) -> None:
        for module in self.model.modules():  # after an evaluation, FSDP would go on with the gathered parameters
            getattr(module, "reshard", lambda: None)()
        for tensor, value in zip(self._tensors(), values, strict=True):
            tensor.copy_(value)
        self._rows.scatter()

    def state_dict(self) -> dict[str, Any]:
        """Return a checkpoint with all that a joiner gets, model and ``state`` included; with FSDP, of this rank."""
        return deepcopy(self._saved())

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a checkpoint of any site, before ``with``. Where the run is further on, the site joins it there."""
        if self._training or state.get("settings") != self._settings:
            raise InputError("load the state_dict() of an ElasticMixer with the same model and settings, before 'with'")
        if self._replay:
            return
        self._load(state)
        self._fetched = state["fetched"]
        if state["site"] == self.site:
            self._head = state["head"]
        else:  # this site takes the other's place
            for held in (self._shares.dealt, self._shares.unshared):
                held[self.site], held[state["site"]] = held.get(state["site"], []), held.get(self.site, [])
            swap = {self.site: state["site"]}
            self._fetched = {what: {swap.get(p, p): x for p, x in of.items()} for what, of in self._fetched.items()}

    def _saved(self) -> dict[str, Any]:
        return {
            "model": self._tensors(),
            "frozen": [writable(local_part(p)) for p in self._frozen],
            "outer": self._outer.state_dict(),
            "state": [one.state_dict() for one in self._state],
            "shares": asdict(self._shares),
            "position": [self.rounds, self._before, self._local, self._seed, self._data],
            "history": self._history,
            "settings": self._settings,
            "site": self.site,
            "head": self._head,
            "fetched": self._fetched,
        }

    def _load(self, state: dict[str, Any]) -> None:
        self._put(state["model"])
        for parameter, value in zip(self._frozen, state["frozen"], strict=True):
            writable(local_part(parameter)).copy_(value)
        for one, saved in zip((self._outer, *self._state), (state["outer"], *state["state"]), strict=True):
            one.load_state_dict(saved)
        self.rounds, self._before, self._local, self._seed, data = state["position"]
        self._shares, self._history = Shares(**deepcopy(state["shares"])), list(state["history"])
        self._data, self._written = data or self._data, 0


class _Exchange(Changes):
    """The messages of a round under way."""

    def __init__(self, sent: list[Tensor], weights: dict[str, float], wait: Callable[[], dict[str, Any]]) -> None:
        self._sent, self._weights, self._wait = sent, weights, wait

    def __enter__(self) -> Self:
        self._received = self._wait()
        return self

    def of(self, number: int, columns: slice = slice(None)) -> Tensor:
        own = self._sent[number][:, columns]
        change = torch.zeros_like(own)
        for peer, message in self._received.items():
            change.add_(message[number][:, columns].to(own.device) - own, alpha=self._weights[peer])
        return change


def _digest(value: object) -> str:
    return sha256(repr(value).encode()).hexdigest()[:16]
