"""The reports of long waits: on real ranks, and on a simulated clock."""

from threading import Thread, current_thread
from unittest import mock

import pytest
from torch.distributed import HashStore

from topokit_trainer.common.ranks.waits import Wait, WaitLog
from topokit_trainer.mixer.checks import long_waits

from support.gossip.waiting import reports
from support.processes.ranks import run_ranks

pytestmark = pytest.mark.integration


@pytest.mark.dist
def test_each_wait_names_its_call_and_the_missing_rank_and_goes_on(tmp_path):
    found, _ = run_ranks(reports, 2, tmp_path)
    calls = {"no process group": "GossipMixer", "second mixer": "GossipMixer", "round": "mix", "join": "join"}
    calls |= {"save": "save_average", "asynchronous": "average_state_dict", "hook": "mix", "split batch": "backward"}
    for case, call in calls.items():
        assert f" in {call}() (" in found[case]
        assert "waiting.py:" in found[case]


def simulate(seconds, states, thread=None):
    """Return the reports of rank 0. `states` gives for a time each rank's last progress, and the call that waits."""
    store = HashStore()
    reporters = [long_waits.Reporter(WaitLog()) for _ in states(0)]
    with mock.patch.multiple(long_waits, dist=mock.DEFAULT, time=mock.DEFAULT, logger=mock.DEFAULT) as mocks:
        mocks["dist"].get_world_size = lambda: len(reporters)
        for now in range(0, seconds, 5):
            mocks["time"].monotonic.return_value = now
            for rank, (progress, call) in reversed(list(enumerate(states(now)))):
                mocks["dist"].get_rank.return_value = rank
                reporters[rank].record.progress = progress
                reporters[rank].record.waits = {} if call is None else {0: Wait(thread or current_thread(), (), call)}
                reporters[rank]._publish_and_read(store, now)
            reporters[0].report(now)
    return [call.args[0] for call in mocks["logger"].warning.call_args_list]


def test_a_hang_is_reported_once_with_the_rank_that_does_not_wait():
    (report,) = simulate(300, lambda _: [(0, "mix()"), (0, "mix()"), (0, None)])
    assert report.startswith("rank 0 is still waiting after 30 s in mix() for rank 2. Unless")


def test_ranks_that_wait_in_different_calls_report_both_calls():
    (report,) = simulate(60, lambda _: [(0, "mix()"), (0, "GossipMixer()")])
    assert "in mix() for rank 1, while rank 1 waits in GossipMixer()" in report


def test_a_slow_link_is_reported_once_and_a_later_hang_too():
    slow, hang = simulate(700, lambda now: [(min(now - now % 50, 500), "mix()")] * 2)
    assert "a link is slow" in slow
    assert "after 90 s" in hang


def test_an_idle_rank_is_quiet_as_long_as_the_others_advance():
    (report,) = simulate(300, lambda now: [(0, "mix()"), (min(now, 200), None)])
    assert "after 215 s in mix() for rank 1" in report


def test_a_background_exchange_is_not_reported_as_a_wait():
    assert simulate(60, lambda _: [(0, ""), (0, None)], Thread(name="topokit-exchange")) == []
