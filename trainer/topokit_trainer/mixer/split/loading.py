"""Load a rank's share of each step from a user's DataLoader."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from math import ceil
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from topokit.errors import InputError
from topokit_trainer.common.messages import warn
from topokit_trainer.mixer.sampling import IndexedLoader, indices_at
from topokit_trainer.mixer.settings import positive
from topokit_trainer.mixer.split.plan import evenly
from topokit_trainer.mixer.split.share import Share

FINE = 4  # with fewer samples per batch, making batches smaller cannot divide them well
SPLIT = "split"  # marks `SplitSource.data`
WITHOUT_SPLIT = "Otherwise, remove split_batch=True"


class SplitSource:
    """Loads the samples that a `Share` assigns to each step, in batches no larger than those of the user's DataLoader.

    Parameters
    ----------
    accumulation : int
        The script's batches per step. Times the DataLoader's batch size, this is the batch of the whole run.
    pads : bool
        Whether a step may have fewer batches; `batches` then yields an empty dict for each one that is left out.
        Otherwise, batches only become smaller.
    own_data : bool
        Whether the dataset may differ between sites.

    Attributes
    ----------
    data : list
        A description of the dataset and the batch size, which must be equal everywhere.
    batches_per_epoch : int
        The number of items that `batches` yields while the whole run reads the dataset once.
    """

    def __init__(self, loader: Any, accumulation: int, *, pads: bool = False, own_data: bool = False) -> None:
        if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
            found = "an iterable dataset" if isinstance(loader, DataLoader) else f"a {type(loader).__name__}"
            raise InputError(
                f"split_batch=True picks samples by index, so it needs one DataLoader of a map-style dataset, not "
                f"{found}. {WITHOUT_SPLIT}"
            )
        self._loader = IndexedLoader(loader, WITHOUT_SPLIT)
        self._accumulation = positive("accumulation", accumulation, "batches per step")
        self._pads = pads
        if not pads and self._accumulation > 1 and self._loader.batch_size < FINE:
            warn(
                f"a share of the split batch cannot be smaller than {self._accumulation} batches of one sample, and "
                f"the whole batch has only {self._loader.batch_size} samples in each of them, so more machines help "
                "little; use a larger batch size with less gradient accumulation"
            )
        self._batch = self._loader.batch_size * self._accumulation
        # A site reads only its own places of the run's order. Without shuffling, it could always miss the same samples.
        self._shuffle = self._loader.shuffle or own_data
        self.batches_per_epoch = ceil(self._loader.samples / self._batch) * self._accumulation
        self.data: list[int | str] = ["own data" if own_data else self._loader.samples, self._batch, SPLIT]
        if not self._shuffle:
            self.data.append("not shuffled")

    def batches(self, share: Share) -> Generator[Any]:
        """Yield `accumulation` items for each step, indefinitely."""
        smallest = min(share.least_per_batch, self._loader.batch_size)
        share.declare(self._batch, smallest if self._pads else smallest * self._accumulation, self.data)
        # The DataLoader reads this list anew in each round, so its workers never load ahead of the known shares.
        planned: list[list[int]] = []
        loader = self._loader.of(planned, persistent=True)
        try:
            while True:
                number, taken = share.position
                steps = [self._batches_of(places, smallest) for places in share.steps()[taken:]]
                planned[:] = [batch for batches in steps for batch in batches]
                loaded = iter(loader)
                for batches in steps:
                    share.begin_step(sum(map(len, batches)))
                    # The last batch is never left out, because DDP averages the gradients during its backward pass.
                    yield from ({} for _ in range(self._accumulation - len(batches)))
                    yield from (next(loaded) for _ in batches)
                    if share.position[0] != number:
                        break
        finally:
            share.cancel_step()

    def _batches_of(self, places: Sequence[int], smallest: int) -> list[list[int]]:
        indices = indices_at(places, self._loader.samples, shuffle=self._shuffle)
        count = ceil(len(indices) / self._loader.batch_size) if self._pads else self._accumulation
        return [list(batch) for batch in evenly(indices, min(count, max(len(indices) // smallest, 1)))]
