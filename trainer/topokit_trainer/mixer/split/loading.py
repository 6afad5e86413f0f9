"""`SplitSource`, which turns a user's DataLoader into this rank's batches, for each kind of training loop."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from inspect import GEN_CLOSED, getgeneratorstate
from math import ceil
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from topokit.errors import InputError
from topokit_trainer.common.messages import logger, warn
from topokit_trainer.mixer.sampling import IndexedLoader, reads_in_order
from topokit_trainer.mixer.settings import positive
from topokit_trainer.mixer.split.backward import after_backward
from topokit_trainer.mixer.split.conditions import NEW_LENGTH
from topokit_trainer.mixer.split.micro_batches import Cutter
from topokit_trainer.mixer.split.order import FixedOrder, ScriptOrder, batch_sampler_of
from topokit_trainer.mixer.split.reader import Reader
from topokit_trainer.mixer.split.share import BatchShare, Load
from topokit_trainer.mixer.split.step import Step

FINE = 4  # with fewer samples per batch, making batches smaller cannot divide them well
SPLIT = "split"  # marks `SplitSource.data`
WITHOUT_SPLIT = "Otherwise, remove split_batch=True"


class SplitSource:
    """Loads a rank's part of each step, in batches no larger than those of the user's DataLoader.

    Parameters
    ----------
    accumulation : int
        The script's batches per step. Times the DataLoader's batch size, this is the batch of the whole run.
    pads : bool
        Whether a step may have fewer micro-batches, or none. Otherwise it has `accumulation` smaller ones.
    own_data : bool
        Whether the dataset may differ between sites.
    has_fixed_order : bool
        Whether to ignore the DataLoader's seed, and fill the last batch of an epoch.
    ends_epochs : bool
        Whether an epoch ends with a step, as in a trainer.

    Attributes
    ----------
    data : list
        A description of the dataset and the batch size, which must be equal everywhere.
    length : int
        The script's batches per epoch. A trainer that limits them sets this before the first batch.
    step : Step or None
        The current step of `batches` with `pads`. The trainer calls its `begin_micro_batch` and `finish`.
    profile : callable
        Set by a trainer that uses `pads`: runs a forward and a backward pass on a batch.
    loss_scale : callable or None
        Set by a trainer that uses a gradient scaler: returns its scale.
    counts_tokens : bool
        Set by a trainer that divides the loss by the tokens of a whole step; see `Step.load_others`.
    """

    profile: Callable[[Any], object]

    def __init__(
        self,
        loader: Any,
        accumulation: int,
        *,
        pads: bool = True,
        own_data: bool = False,
        has_fixed_order: bool = False,
        ends_epochs: bool = False,
    ) -> None:
        if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
            found = "an iterable dataset" if isinstance(loader, DataLoader) else f"a {type(loader).__name__}"
            raise InputError(
                f"split_batch=True picks samples by index, so it needs one DataLoader of a map-style dataset, not "
                f"{found}. {WITHOUT_SPLIT}"
            )
        self.original = loader
        self.indexed = IndexedLoader(loader, WITHOUT_SPLIT)
        self.accumulation = positive("accumulation", accumulation, "batches per step")
        self.pads = pads
        self.step: Step | None = None
        self.loss_scale: Callable[[], float] | None = None
        self.counts_tokens = False
        self._has_fixed_order = has_fixed_order or own_data
        self._ends_epochs = ends_epochs
        self._order: FixedOrder | ScriptOrder | None = None
        if own_data:
            self.indexed.require_plain_sampler()
        size = self.indexed.batch_size
        self.length = ceil(self.indexed.samples / size) if self._has_fixed_order else _length_of(loader)
        # A site reads only its own places of the run's order. Without shuffling, it could always miss the same samples.
        self._shuffle = own_data or not reads_in_order(loader)
        self.data: list[int | str] = ["own data" if own_data else self.indexed.samples, size * self.accumulation, SPLIT]
        if not self._shuffle:
            self.data.append("not shuffled")

    @property
    def batches_per_epoch(self) -> int:
        """The number of items that `batches` yields while the whole run reads the dataset once."""
        return ceil(self.length / self.accumulation) * self.accumulation

    def order(self, share: BatchShare) -> FixedOrder | ScriptOrder:
        """Return the order of the run's samples."""
        if self._order is not None:
            return self._order
        if self._has_fixed_order:
            indexed = self.indexed
            self._order = FixedOrder(indexed.samples, indexed.batch_size, self.accumulation, shuffle=self._shuffle)
        else:
            states = share.random_states
            assert states is not None
            self._order = ScriptOrder(
                self.original, states, self.length, self.accumulation, ends_epochs=self._ends_epochs
            )
        return self._order

    def batches(self, share: BatchShare) -> Generator[Any]:
        """Yield `accumulation` items for each step. With `pads`, empty dicts come first, for those left out."""
        with closing(self._reader(share, self.pads)) as reader:
            yield from self._padded(reader) if self.pads else self._plain(reader)

    def steps(self, share: BatchShare) -> Generator[Iterator[Any]]:
        """Yield an iterator for each step. It yields the step's batches, and then completes the gradients."""
        with closing(self._reader(share, is_flexible=True)) as reader:
            while True:
                batches = self._micro_batches(reader)
                yield batches
                if getgeneratorstate(batches) != GEN_CLOSED:
                    raise InputError("with by_step=True, loop over all batches of a step before you begin the next")

    def _reader(self, share: BatchShare, is_flexible: bool) -> Reader:
        """Tell the run what this rank's loop loads, and return the reader of its steps."""
        size = self.indexed.batch_size
        least = min(share.least_per_batch, size)
        least_per_step = least if is_flexible else least * self.accumulation
        share.declare(Load(size * self.accumulation, size, least_per_step, is_flexible, self.data))
        if self.loss_scale is not None:
            share.sync.loss_scale = self.loss_scale
        share.compare_order(self.order(share))
        self._check_length(share)
        cutter = Cutter(size, least, self.accumulation, is_flexible)
        return Reader(share, self.indexed, self.order(share), cutter, counts_tokens=lambda: self.counts_tokens)

    def _check_length(self, share: BatchShare) -> None:
        """Check that data of a new length begins with an epoch. The order assumes that all epochs had that length."""
        before = share.epoch_length
        share.epoch_length = self.length
        order = self.order(share)
        begins_epoch = order.epoch_of(share.step) != order.epoch_of(share.step - 1)
        if before in (0, self.length) or begins_epoch or isinstance(order, FixedOrder):
            return
        if self._ends_epochs and share.sync.is_on:
            raise InputError(
                f"an epoch had {before} batches and now has {self.length}, so split_batch=True would repeat some "
                "samples and miss others; with reload_dataloaders_every_n_epochs, keep the number of batches, for "
                f"example with limit_train_batches. {WITHOUT_SPLIT}"
            )
        share.sync.conditions.report(NEW_LENGTH)

    @staticmethod
    def _micro_batches(reader: Reader) -> Generator[Any]:
        yield from reader.prepare(within_step=True)
        step = reader.begin_step()
        for batch in step.load():
            step.begin_micro_batch()
            yield batch
        step.finish()

    def _padded(self, reader: Reader) -> Iterator[Any]:
        while True:
            self.step = None
            for batch in reader.prepare():
                self.profile(batch)
            self.step = reader.begin_step()
            yield from ({} for _ in range(self.accumulation - self.step.micro_batches))
            yield from self.step.load()

    def _plain(self, reader: Reader) -> Iterator[Any]:
        """Yield the batches of a loop that tells nothing but its backward passes."""
        share = reader.share
        if self.accumulation > 1 and share.has_peers:
            self._advise_by_step(share.tensors.device.type)
        while True:
            yield from reader.prepare()
            if share.has_finished:
                return
            step = reader.begin_step()
            for batch in step.load():
                step.begin_micro_batch()
                if step.is_last_micro_batch and share.sync.is_on and (share.has_peers or share.ranks > 1):
                    with after_backward(step.finish, before=step.resume_micro_batch):
                        yield batch
                else:
                    yield batch

    def _advise_by_step(self, device_type: str) -> None:
        """Tell a loop with gradient accumulation where smaller batches help less than fewer batches would."""
        if self.indexed.batch_size < FINE:
            warn(
                f"a local batch cannot be smaller than {self.accumulation} batches of one sample, and "
                f"the whole batch has only {self.indexed.batch_size} samples in each of them, so more machines help "
                "little; pass by_step=True to loader(), or use a larger batch size with less gradient accumulation"
            )
        elif device_type != "cpu":  # such a loop cannot measure the fixed cost of a micro-batch
            logger.info(
                f"split batch: this machine computes {self.accumulation} smaller batches in each step. On a GPU, fewer "
                "whole batches are usually faster; pass by_step=True to loader() for that"
            )


def _length_of(loader: DataLoader[Any]) -> int:
    sampler = batch_sampler_of(loader)
    try:
        length = len(sampler)
    except TypeError:
        raise InputError(
            f"split_batch=True needs the number of batches per epoch; give {type(sampler).__name__} a __len__. "
            f"{WITHOUT_SPLIT}"
        ) from None
    if not length:
        raise InputError("the DataLoader has no batch; with drop_last=True, the dataset needs a whole one")
    return length
