"""Send reports that are too long for one quorum in parts, over several quorums.

torchft's client accepts at most 4 MiB for all reports of a quorum together, and a report that describes a large model
has more than that. If any site sends a part, all sites send their compressed reports in parts, until all are complete.

Each part has a hash of the parts that its site has received so far. If these hashes differ, because a site has just
arrived or has missed a quorum, all sites begin again. All sites therefore end with the same reports.
"""

from __future__ import annotations

import zlib
from base64 import b64decode, b64encode
from collections.abc import Callable, Sequence

from pydantic import ValidationError

from topokit_trainer.elastic.quorum.reports import SiteReport
from topokit_trainer.mixer.agreement import short_hash

ALL_REPORTS = 1 << 21  # bytes per quorum; half of torchft's limit, because it escapes the quotation marks of JSON
FEWEST_SITES = 32  # the size of a quorum is not known beforehand, so leave room for at least this many sites
LONGEST_REPORT = 1 << 28  # bytes, after decompression


class ReportPart(SiteReport):
    """A part of a compressed report. Sites of other protocols read it as a report, and learn that versions differ."""

    text: str
    rest: int  # the length of the text that is still to come
    heard: str  # a hash of the parts that the sender has received


def parse_report(text: str) -> SiteReport:
    """Parse a report, or a part of one. Raise `ValidationError` if it is neither."""
    try:
        return ReportPart.model_validate_json(text)
    except ValidationError:
        return SiteReport.model_validate_json(text)


class ReportExchange:
    """Exchanges reports of any length.

    Parameters
    ----------
    meet : callable
        Sends a short report, and returns the reports of the next quorum.
    """

    def __init__(self, meet: Callable[[SiteReport], list[SiteReport]]) -> None:
        self._meet = meet
        self._allowed = ALL_REPORTS // FEWEST_SITES

    def exchange(self, report: SiteReport) -> list[SiteReport]:
        """Send this site's report, and return the whole reports of all sites."""
        text = report.model_dump_json().encode()
        if len(text) <= self._allowed:
            reports = self._attend(report)
            if not _parts_in(reports, report.protocol):
                return reports
        packed = b64encode(zlib.compress(text)).decode()
        while True:
            if whole := self._send_parts(report, packed):
                return whole

    def _attend(self, report: SiteReport) -> list[SiteReport]:
        reports = self._meet(report)
        self._allowed = ALL_REPORTS // max(len(reports), FEWEST_SITES)
        return reports

    def _send_parts(self, report: SiteReport, unsent: str) -> list[SiteReport] | None:
        """Return the whole reports, or None if the sites have to begin again."""
        sender = report.model_dump(include={"site", "replica", "protocol", "leaves"})
        received: dict[str, list[str]] = {}
        heard = ""
        while True:
            text = unsent[: self._allowed]
            unsent = unsent[len(text) :]
            reports = self._attend(ReportPart(**sender, text=text, rest=len(unsent), heard=heard))
            others = [r for r in reports if r.protocol != report.protocol]
            parts = [r for r in _parts_in(reports, report.protocol) if r.heard == heard]
            if len(parts) + len(others) < len(reports):
                return None
            for part in parts:
                received.setdefault(part.replica, []).append(part.text)
            if not any(part.rest for part in parts):
                return others + [whole for part in parts if (whole := _joined(received[part.replica]))]
            heard = short_hash(heard + repr(sorted((part.replica, part.text) for part in parts)))


def _parts_in(reports: Sequence[SiteReport], protocol: int) -> list[ReportPart]:
    return [r for r in reports if isinstance(r, ReportPart) and r.protocol == protocol]


def _joined(texts: Sequence[str]) -> SiteReport | None:
    """Return the report that the parts hold. None if it is invalid; every site then skips it."""
    try:
        return SiteReport.model_validate_json(
            zlib.decompressobj().decompress(b64decode("".join(texts)), LONGEST_REPORT)
        )
    except (ValueError, zlib.error):
        return None
