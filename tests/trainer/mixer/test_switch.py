"""The checks of a script end with the last mixer, and TOPOKIT_CHECKS=0 turns them off without changing a result."""

from functools import partial

import pytest
from numpy.testing import assert_array_equal
from torch import nn
from torch.optim import SGD

from topokit.errors import InputError
from topokit_trainer.gossip import GossipMixer

from support.gossip.overlapped import pulled_apart
from support.gossip.untrained_state import noting_warnings
from support.gossip.workers import equal_steps, run_all, said
from support.mixer import checked_loops as loops
from support.mixer.installed import deleted_inside_a_hook, set_switch, with_and_after_a_mixer

pytestmark = [pytest.mark.dist, pytest.mark.integration]

CALLS = {
    "beside other hooks": (deleted_inside_a_hook,),
    "plain": (with_and_after_a_mixer, {}),
    "outer": (with_and_after_a_mixer, {"outer": "diloco"}),
    "undone": (pulled_apart, SGD, True, True, 0.1),
    "equal": (equal_steps, False, 5),
    "missed": (noting_warnings, loops.seldom_mixed, 50, 100),
    "unmixed": (said, partial(loops.train, loops.LossParameters, "mix")),
    "critic": (loops.train, loops.Critic, "mix"),
    "resting": (loops.freezing, {"outer": "diloco"}, "optimizer"),
}


@pytest.fixture(scope="module")
def on_and_off():
    runs = [run_all(2, {"": (set_switch, value)} | CALLS, timeout=120) for value in "10"]
    return {name: [run[name][0] for run in runs] for name in CALLS}


def test_nothing_stays_installed(on_and_off):
    nothing = (0, 0, 0)
    assert on_and_off["plain"] == [((1, 2, 1), nothing), (nothing, nothing)]
    assert [after for _, after in on_and_off["outer"]] == [nothing, nothing]
    assert on_and_off["beside other hooks"] == [2, 2]


def test_the_switch_silences_the_warnings(on_and_off):
    for name in ("undone", "equal", "unmixed"):
        assert [len(told) for told in on_and_off[name]] == [1, 0]
    assert [len(told) for _, told in on_and_off["missed"]] == [1, 0]


def test_the_switch_changes_no_result(on_and_off):
    assert_array_equal(*(weights for _, weights in on_and_off["critic"]))
    assert_array_equal(*on_and_off["resting"])


def test_another_value_is_refused(monkeypatch):
    monkeypatch.setenv("TOPOKIT_CHECKS", "off")
    with pytest.raises(InputError, match="set it to 0"):
        GossipMixer(nn.Linear(2, 2), "ring")
