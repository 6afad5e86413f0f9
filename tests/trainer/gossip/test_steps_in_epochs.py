"""The total of `GossipMixer.steps` counts from the start of the run, and a loop that overlooks this gets a warning."""

import pytest
from torch import nn

from topokit_trainer.gossip import GossipMixer

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("error:this loop")]


def epoch(mixer, total):
    numbers = []
    for number in mixer.steps(total):
        mixer.mix()
        numbers.append(number)
    return numbers


@pytest.mark.parametrize("total", [1, 2])
def test_a_total_that_has_not_grown_warns_at_the_loop(total):
    mixer = GossipMixer(nn.Linear(2, 1), "pairwise")
    assert epoch(mixer, 2) == [0, 1]
    with pytest.warns(RuntimeWarning, match="trains nothing.*growing total") as caught:
        assert epoch(mixer, total) == []
    assert [warning.filename for warning in caught] == [__file__]


def test_resumed_runs_and_rollbacks_do_not_warn():
    mixer = GossipMixer(nn.Linear(2, 1), "pairwise")
    epoch(mixer, 2)
    state = mixer.state_dict()
    resumed = GossipMixer(mixer.model, "pairwise")
    resumed.load_state_dict(state)
    assert [epoch(resumed, total) for total in (1, 2, 3)] == [[], [], [2]]
    resumed.load_state_dict(state)
    assert epoch(resumed, 3) == [2]
