"""The mixers refuse a new run that is known to diverge, and continue a stored one."""

from unittest import mock

import numpy as np
import pytest
from torch import nn

from topokit.errors import InputError
from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.elastic.routing import schedules

from support.gossip.diverging import first_step
from support.gossip.workers import run_all

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore:single rounds")]

RANKS = 4
CHEBYSHEV = "chebyshev:graph=path"
# With equal weights, a directed ring needs more ranks to diverge.
DIRECTED_RING = 0.1 * np.eye(RANKS) + 0.9 * np.roll(np.eye(RANKS), 1, axis=1)
QUASI_GLOBAL = {"momentum_mixing": "quasi-global"}
DOUBLES = "can more than double the differences"
GROWS = "quasi-global momentum can diverge"
REFUSED = {
    "every": (DOUBLES, CHEBYSHEV, {"every": 2}),
    "one round": (DOUBLES, CHEBYSHEV, {"rounds_per_step": 1}),
    "outer": (DOUBLES, CHEBYSHEV, {"outer": "gossip-diloco"}),
    "unscaled overlap": (DOUBLES, CHEBYSHEV, {"rounds_per_step": 1, "scale_weights": False}, None, True),
    "momentum": (GROWS, DIRECTED_RING, QUASI_GLOBAL),
    "momentum, overlapped": (GROWS, DIRECTED_RING, QUASI_GLOBAL | {"scale_weights": False}, None, True),
    "momentum after resuming without it": (GROWS, DIRECTED_RING, QUASI_GLOBAL, {}),
}
ACCEPTED = {
    "whole period": (CHEBYSHEV, {}),
    "compressed": (CHEBYSHEV, {"compressor": "sign", "consensus_step": 0.1}),
    "stored rounds": (CHEBYSHEV, {"every": 2}, {"every": 2}),
    "stored momentum": (DIRECTED_RING, QUASI_GLOBAL, QUASI_GLOBAL),
    "local momentum": (DIRECTED_RING, {}),
    "undirected": ("ring", QUASI_GLOBAL),
}


@pytest.fixture(scope="module")
def found():
    calls = {name: (first_step, *case[1:]) for name, case in REFUSED.items()}
    return run_all(RANKS, calls | {name: (first_step, *case) for name, case in ACCEPTED.items()})


@pytest.mark.dist
@pytest.mark.parametrize("name", REFUSED)
def test_all_ranks_refuse_the_first_step_before_they_send(found, name):
    for error, has_sent in found[name]:
        assert REFUSED[name][0] in error
        assert not has_sent


@pytest.mark.dist
@pytest.mark.parametrize("name", ACCEPTED)
def test_stable_and_stored_runs_go_on(found, name):
    assert [error for error, _ in found[name]] == [""] * RANKS


@mock.patch.object(schedules, "PREPARED", RANKS)
def test_sites_refuse_only_a_new_run():
    def site():
        return ElasticMixer(nn.Linear(2, 2), CHEBYSHEV, state=[], site="a", outer="gossip-diloco", every=1)

    with pytest.raises(InputError, match=DOUBLES), site():
        pass
    with mock.patch.object(schedules, "why_steps_diverge", return_value=""), site() as earlier:
        earlier.mix()
        state = earlier.state_dict()
    resumed = site()
    resumed.load_state_dict(state)
    with resumed:
        assert resumed.mix().number == 2
