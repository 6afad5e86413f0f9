"""What a rank of asynchronous gossip learns while it waits for the others."""

from unittest import mock

import pytest
from torch.distributed import DistNetworkError

from topokit_trainer.common.ranks.world import PeerLostError
from topokit_trainer.gossip.asynchronous_meetings import Meetings


def test_only_steps_since_the_last_meeting_count_as_progress():
    """Otherwise a late heartbeat would let ranks average between two meetings without any step."""
    peers = mock.Mock(rank=0, size=2)
    peers.living.return_value = {1}
    heard = {0: {"steps": 3}, 1: {"steps": 5}}
    peers.status_of = heard.get
    coordinator = mock.Mock()
    meetings = Meetings(coordinator, peers)

    def meet(heartbeats, arrives_at):
        def answers():
            for steps in heartbeats:
                heard[1] = {"steps": steps}
                yield None
            yield ["3", str(arrives_at)]

        coordinator.collect_or_raise.side_effect = answers()
        return len(list(meetings.wait_for_all(recent_steps=3)))

    assert meet([7], arrives_at=12) == 1
    assert meet([12], arrives_at=12) == 0
    assert meet([12, 16], arrives_at=20) == 1
    coordinator.publish.assert_called_with("meeting 3", "3")


def test_living_ranks_stop_waiting_when_the_launcher_has_exited():
    peers = mock.Mock(rank=0, size=2, status_of=lambda _: {}, living=lambda: {1}, ended=set)
    coordinator = mock.Mock()
    coordinator.collect_or_raise.side_effect = DistNetworkError("Broken pipe")
    with pytest.raises(PeerLostError, match="a meeting of all ranks"):
        list(Meetings(coordinator, peers).wait_for_all(recent_steps=3))
