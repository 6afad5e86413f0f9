"""Reports that are too long for one quorum, and requests for a quorum that keep failing."""

from contextlib import closing
from importlib.util import find_spec
from unittest import mock

import numpy as np
import pytest

from topokit.errors import TopokitError
from topokit_trainer.elastic.connections.connection import in_background
from topokit_trainer.elastic.connections.delegation import TorchftClient
from topokit_trainer.elastic.connections.host_port import joined_address
from topokit_trainer.elastic.quorum import lighthouse
from topokit_trainer.elastic.quorum.lighthouse import Lighthouse, ReportExchange, ReportPart
from topokit_trainer.elastic.quorum.reports import PROTOCOL, SiteReport
from topokit_trainer.elastic.quorum.roles import Quorum
from topokit_trainer.mixer.agreement import Description

from support.elastic.invited import WAIT, run_of
from support.elastic.threads import Meeting

pytestmark = pytest.mark.integration

needs_torchft = pytest.mark.skipif(not find_spec("torchft"), reason="needs the extra elastic")
LIMIT = 1 << 16  # stands for `ALL_REPORTS`


def report_of(site, size=0):
    """Return a report with `size` bytes that cannot be compressed."""
    settings = {"noise": np.random.default_rng(size).bytes(size).hex()}
    return SiteReport(site=site, replica=site, protocol=PROTOCOL, settings=settings)


class Sites:
    """Sites that exchange their reports at a `Meeting`. `before` is called with each site and its quorum's number."""

    def __init__(self, before=lambda *_: None):
        self.meeting = Meeting()
        self.sizes = []
        self._before = before
        self._results = {}

    def start(self, *reports):
        self.meeting.expect(*(report.site for report in reports))
        for report in reports:
            self._results[report.site] = in_background(lambda report=report: self._exchange(report))

    def _exchange(self, report):
        sent = []

        def meet(short):
            self._before(report.site, len(sent))
            sent.append(short)
            reports = self.meeting.quorum(short)
            self.sizes.append(sum(len(r.model_dump_json()) for r in reports))
            return reports

        try:
            return sorted(ReportExchange(meet).exchange(report), key=lambda r: r.site)
        finally:
            self.meeting.forget(report.site)

    def result(self, site):
        return self._results[site].result(WAIT)


@pytest.fixture
def small_limit(monkeypatch):
    monkeypatch.setattr(lighthouse, "ALL_REPORTS", LIMIT)


def test_short_reports_take_one_quorum():
    sites = Sites()
    sites.start(report_of("a"), report_of("b"))
    assert sites.result("a") == sites.result("b") == [report_of("a"), report_of("b")]
    assert len(sites.sizes) == 2


@pytest.mark.usefixtures("small_limit")
@pytest.mark.parametrize("sizes", [[0, LIMIT], [LIMIT, 9000, 0], [4000] * 20])
def test_all_sites_get_all_reports_whole(sizes):
    reports = [report_of(f"site-{number:02}", size) for number, size in enumerate(sizes)]
    sites = Sites()
    sites.start(*reports)
    assert all(sites.result(report.site) == reports for report in reports)
    assert max(sites.sizes) <= LIMIT


@pytest.mark.usefixtures("small_limit")
@pytest.mark.parametrize("size", [0, 9000])
def test_a_site_arrives_and_another_dies_between_the_parts(size):
    def before(site, number):
        if (site, number) == ("a", 2):
            sites.start(report_of("c", size))
        if (site, number) == ("b", 5):
            raise OSError

    sites = Sites(before)
    sites.start(report_of("a", 9000), report_of("b", 20_000))
    assert sites.result("a") == sites.result("c") == [report_of("a", 9000), report_of("c", size)]


@pytest.mark.usefixtures("small_limit")
def test_a_site_of_another_protocol_reads_a_part_as_a_report_and_does_not_hold_up_the_others():
    old = SiteReport(site="old", replica="old", protocol=4, run="run", live=True, quorums=1)
    read = []

    def meet(part):
        read.append(SiteReport.model_validate_json(part.model_dump_json()))
        return [part, old]

    assert ReportExchange(meet).exchange(report_of("a", 9000)) == [old, report_of("a", 9000)]
    assert f"protocol version is {PROTOCOL}, and must be 4" in Quorum([old, read[0]]).refused["a"].reason


def test_parts_that_are_no_report_are_skipped():
    wrong = ReportPart(site="b", replica="b", protocol=PROTOCOL, text="no report", rest=0, heard="")
    assert ReportExchange(lambda own: [own, wrong]).exchange(report_of("a")) == [report_of("a")]


def client_of(run, site, invited):
    registration = run.add(site)[0].registration if invited else None
    return run.enter_context(closing(Lighthouse(joined_address(run.plain_lighthouse), site, WAIT, registration)))


@needs_torchft
def test_descriptions_above_the_limit_of_torchft_arrive_and_their_first_difference_is_named():
    tensors = {f"parameter {'model.layers.experts.' * 10}{number}": "float32" for number in range(10_000)}
    reports = []
    for site, last in {"a": "float32", "b": "bfloat16"}.items():
        description = Description(tensors=tensors | {"parameter last": last})
        reports.append(report_of(site).model_copy(update={"described": site, "description": description}))
    assert sum(len(report.model_dump_json()) for report in reports) > 1 << 22
    with run_of(2) as run:
        first, second = (client_of(run, site, invited=site == "a") for site in "ab")
        asked = in_background(lambda: first.quorum(reports[0]))
        assert second.quorum(reports[1]) == asked.result(WAIT) == reports
    assert Quorum(reports).dispute == "the parameter last is bfloat16 on b, and float32 on a"


@needs_torchft
@pytest.mark.parametrize("invited", [True, False])
def test_a_quorum_above_the_limit_of_torchft_raises_an_error(invited):
    """Sites of 0.3.0 send long reports whole."""
    with run_of(3) as run:
        for site in "bc":
            client = TorchftClient(run.plain_lighthouse, site, WAIT)
            asked = in_background(lambda client=client: client.quorum(0, "x" * (1 << 21)))
            run.callback(asked.exception, WAIT)
        with pytest.raises(TopokitError, match="exceed the 4 MiB that the lighthouse can send"):
            client_of(run, "a", invited).quorum(report_of("a"))


@needs_torchft
def test_requests_that_keep_failing_are_told_and_then_end_the_site(monkeypatch):
    said = []
    monkeypatch.setattr(lighthouse.logger, "info", said.append)
    monkeypatch.setattr(lighthouse, "GRACE", 0)
    monkeypatch.setattr(lighthouse, "HEARTBEAT", 0.01)
    monkeypatch.setattr(lighthouse, "FAILURES_TO_END", 5)
    monkeypatch.setattr(TorchftClient, "quorum", mock.Mock(side_effect=ConnectionError("it broke")))
    with run_of(1) as run, pytest.raises(TopokitError, match=r"last 5 requests .* \(last attempt: it broke\); check"):
        client_of(run, "a", invited=False).quorum(report_of("a"))
    (told,) = said
    assert "its last 3 requests for a quorum have failed" in told
