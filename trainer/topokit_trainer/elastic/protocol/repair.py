"""Keeps the outer state of all sites equal when they use an exact mean.

Such sites exchange outer gradients, not weights, so a difference in their slow weights would be permanent. The slow
weights and the momentum are therefore split into segments, and each report has a fingerprint of each segment. Before
the next exchange, a site downloads segments in which it differs from the majority:

- After a lost message, the site downloads all differing segments.
- Otherwise it downloads one segment per round, in rotation. The cause is then hardware with different rounding, which
  affects all segments in every round. No difference lasts longer than `SEGMENTS` rounds, and the download per round is
  2 / `SEGMENTS` times the size of the float32 model.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from hashlib import sha256

import torch
from torch import Tensor

from topokit_trainer.common.outer import OuterSteps
from topokit_trainer.common.ranks.raw_bytes import range_fingerprints
from topokit_trainer.elastic.protocol.members import QuorumMembers
from topokit_trainer.elastic.quorum.reports import SiteReport
from topokit_trainer.elastic.site.ranks import SiteRanks

SEGMENTS = 64
DIGITS = 6  # the number of hexadecimal digits in a segment's fingerprint


def _segment(tensors: Sequence[Tensor], number: int) -> list[Tensor]:
    return [x[:, _start(x.shape[1], number) : _start(x.shape[1], number + 1)] for x in tensors]


def _start(width: int, number: int) -> int:
    """Return the first column of a segment. It is even, as in the logs that replays follow."""
    return width if number == SEGMENTS else width * number // SEGMENTS // 2 * 2


def segment_fingerprints(outer: OuterSteps, ranks: SiteRanks) -> str:
    """Return the concatenated fingerprints of all `SEGMENTS` segments of the slow weights and outer momentum."""
    outer.wait_for_device()
    own = [b""] * SEGMENTS
    for x in (*outer.slow, *outer.kept):
        hashes = range_fingerprints(x, [_start(x.shape[1], k) for k in range(SEGMENTS + 1)])
        own = [earlier + new for earlier, new in zip(own, hashes, strict=True)]
    shards = ranks.gather(own)[: ranks.shards]
    return "".join(sha256(b"".join(parts)).hexdigest()[:DIGITS] for parts in zip(*shards, strict=True))


def _needed(report: SiteReport, reference: SiteReport) -> list[int]:
    """Return the indices of the segments that the site of `report` must download from the site of `reference`."""
    candidates = range(SEGMENTS) if report.stale or reference.stale else [report.quorums % SEGMENTS]
    spans = {k: slice(k * DIGITS, (k + 1) * DIGITS) for k in candidates}
    return [k for k, span in spans.items() if report.segments[span] != reference.segments[span]]


@torch.no_grad()
def repair(members: QuorumMembers, outer: OuterSteps, stacks: Sequence[Tensor]) -> None:
    """Make this site's slow weights and outer momentum match those of the majority, segment by segment.

    One site of the majority publishes the segments that other sites need, and those sites download them. If a download
    fails, the site marks itself as stale in its next report.
    """
    reports = members.quorum.current
    counts = Counter(report.segments for report in reports.values())
    reference = max(reports.values(), key=lambda report: (counts[report.segments], not report.stale))
    if reference.site == members.site:
        for needed in {tuple(_needed(report, reference)) for report in reports.values()} - {()}:
            members.ranks.publish(_name(needed), [(_segment(outer.slow, k), _segment(outer.kept, k)) for k in needed])
        return
    numbers = _needed(reports[members.site], reference)
    if not numbers:
        return
    own = [(_segment(outer.slow, k), _segment(outer.kept, k)) for k in numbers]
    segments = members.fetch(_name(numbers), reference.site, like=own)
    for number, (slow, kept) in zip(numbers, segments or (), strict=False):
        for fast, old, new in zip(_segment(stacks, number), _segment(outer.slow, number), slow, strict=True):
            progress = fast.to(new.dtype) - old.to(fast.device, fast.dtype)  # preserve this round's local steps
            fast.copy_(new.to(fast.device, fast.dtype) + progress)
            old.copy_(new)
        for old, new in zip(_segment(outer.kept, number), kept, strict=True):
            old.copy_(new)


def _name(numbers: Sequence[int]) -> str:
    return f"segments-{sum(1 << number for number in numbers):x}"
