"""What a stored run keeps, as plain values. `folder/` reads them, and the code that builds the nodes gets them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from topokit.matrix import IntArray
    from topokit.skew import LabelCounts


@dataclass(frozen=True)
class KeptChoices:
    """What a stored run has recorded, and keeps whatever a new run with the same arguments would choose.

    Attributes
    ----------
    defaults
        The values of settings, for a command that leaves them out.
    partition_rows
        The row of the partition's file for each node. With None, the names decide.
    tests_all_classes
        Whether the test set has those classes too that no node trains on.
    trains_frozen_norms
        Whether frozen BatchNorm layers update their statistics, even if they arrive in evaluation mode.
    has_pytorch_masks
        Whether dropout draws from PyTorch's generator, instead of `DropoutStreams`. With None, the model decides.
    """

    defaults: dict[str, Any] = field(default_factory=dict)
    partition_rows: list[int] | None = None
    tests_all_classes: bool = False
    trains_frozen_norms: bool = False
    has_pytorch_masks: bool | None = None


class Split(NamedTuple):
    """Each node's indices into the whole training set, and what they were drawn from."""

    shares: list[IntArray]
    source: str  # see `KeptSplit`
    seed: int
    samples: int  # the size of the training set


@dataclass(frozen=True)
class KeptSplit:
    """What decides how a run reads ``--partition``. A new run has only a `source`.

    Attributes
    ----------
    source
        The hash of the partition's file, or the name of a built-in partition.
    stored
        The split that the run has stored for its seed.
    choices
        Those of the stored run.
    has_begun
        Whether the run has trained already, and so has read the file before.
    read_counts
        Takes the content of the file. It returns the counts that the run began with, if today's could differ.
    """

    source: str
    stored: Split | None = None
    choices: KeptChoices = field(default_factory=KeptChoices)
    has_begun: bool = False
    read_counts: Callable[[bytes], LabelCounts | None] = lambda content: None
