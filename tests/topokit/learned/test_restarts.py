"""Searches that know nothing of each other: how they share work, end, and are interrupted."""

import math
import multiprocessing
import queue
import time

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from topokit.errors import GraphError
from topokit.learned.restarts import Restarts, _run_worker

from support.cases.numbered_searches import Listed, unmet

pytestmark = pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")  # Python 3.12: forks beside threads


def run_searches(restart, count, report=None, at_most=-math.inf, deadline=math.inf, workers=1):
    restarts = Restarts(count, at_most, deadline, report)
    restarts.run(restart, workers)
    return restarts.cost and restarts.best, restarts.stopped


@pytest.fixture
def forked(monkeypatch):
    """Start processes that have loaded everything. The test of `learn` with workers starts them as users do."""
    if "fork" not in multiprocessing.get_all_start_methods():
        pytest.skip("this system cannot fork")
    context = multiprocessing.get_context("fork")
    monkeypatch.setattr(multiprocessing, "get_context", lambda method: context)


def expected_winner(costs, at_most):
    """What searches find one after the other: the first of the best, and no search after the bound is met."""
    best = None
    for number, found in enumerate(costs):
        for k, cost in enumerate(found):
            if best is None or cost < best[0]:
                best = (cost, number, k)
        if best is not None and best[0] <= at_most:
            break
    return best


@settings(max_examples=12, deadline=None)
@given(st.lists(st.lists(st.integers(0, 6), max_size=4), min_size=1, max_size=6), st.integers(-1, 4))
def test_sequential_restarts_return_the_best_result_and_report_improvements(costs, at_most):
    heard = []
    search = Listed(tuple(map(tuple, costs)), (0,) * len(costs))
    best, stopped = run_searches(search, len(costs), report=heard.append, at_most=at_most)
    expected = expected_winner(costs, at_most)
    if expected is None:
        assert (best, stopped) == (None, "end")
        return
    assert (best.cost, best.number, best.solution[1]) == expected
    assert stopped == ("bound" if best.cost <= at_most else "end")
    told = [found.cost for found in heard]
    assert told == sorted(set(told), reverse=True)
    assert heard[-1] == best


@pytest.mark.dist
@pytest.mark.parametrize(
    ("costs", "seconds", "at_most"),
    [
        # The second search meets the bound at once, the first one later and not as well: the first counts.
        (((5.0, 2.0), (1.0,), (0.5,)), (0.3, 0.0, 0.0), 2.0),
        # A later search is best while it lasts, and does not count once an earlier one has met the bound.
        (((9.0,), (8.0, 1.5), (3.0, 2.0), (0.1,)), (0.4, 0.4, 0.0, 0.6), 2.0),
        # Equal costs: the first search, although it is slow.
        (((4.0,), (4.0,), (4.0,)), (0.3, 0.0, 0.0), -math.inf),
        # The best found before the bound in the same search, and after.
        (((7.0, 3.0, 1.0, 0.5), (0.2,)), (0.1, 0.0), 3.0),
    ],
)
@pytest.mark.integration
def test_two_processes_find_what_one_finds(forked, costs, seconds, at_most):
    search = Listed(costs, seconds)
    alone = run_searches(search, len(costs), at_most=at_most)
    assert run_searches(search, len(costs), at_most=at_most, workers=2) == alone
    expected = expected_winner(costs, at_most)
    assert (alone[0].cost, alone[0].number, alone[0].solution[1]) == expected


def test_a_worker_past_its_deadline_reports_that_it_has_finished(monkeypatch):
    monkeypatch.setattr("signal.signal", lambda *_: None)
    monkeypatch.setattr("topokit.learned.restarts._exit_with_parent", lambda: None)  # this process is no worker
    answers = queue.SimpleQueue()
    _run_worker(Listed((), ()), range(1, 10**9, 2), answers, seconds_left=0.0, order=0)
    assert answers.get_nowait() == 10**9 - 1
    assert answers.empty()


def test_costs_that_differ_by_rounding_are_equal():
    for costs, best in (((0.3, 0.3 - 1e-15), 0), ((0.3, 0.2999), 1)):
        assert run_searches(Listed(tuple(zip(costs)), (0, 0)), 2)[0].number == best


@pytest.mark.dist
@pytest.mark.parametrize("workers", [1, 2])
def test_errors_of_workers_are_raised_in_the_caller(forked, workers):
    with pytest.raises(GraphError, match="there is none"):
        run_searches(unmet, 2, workers=workers)


@pytest.mark.dist
@pytest.mark.parametrize(("workers", "seconds"), [(1, 0.3), pytest.param(2, 1.0, marks=pytest.mark.slow)])
@pytest.mark.timed
def test_searches_end_on_time(workers, seconds):
    search = Listed(((1.0,), *[(2.0,) * 100 + (0.5,)] * 5), (0.0, *[0.1] * 5))  # they would find 0.5 after 10 s
    best, stopped = run_searches(search, 6, deadline=time.monotonic() + seconds, workers=workers)
    assert stopped == "time"
    assert best is None or best.cost == 1.0


@pytest.mark.dist
@pytest.mark.parametrize("workers", [1, 2])
def test_an_interrupt_keeps_what_was_found(forked, workers):
    def interrupt(found):
        raise KeyboardInterrupt

    search = Listed(((3.0, 2.0), (1.0,)), (0.0, 30.0))
    best, stopped = run_searches(search, 2, report=interrupt, workers=workers)
    assert (best.cost, stopped) == (3.0, "interrupt")


def test_an_interrupt_before_the_first_result_is_reraised():
    def interrupted(number, deadline, report):
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run_searches(interrupted, 3)
