"""Links files in elastic runs: in the checkpoints of topokit 0.1."""

import pytest
import torch

from topokit.errors import InputError
from topokit.network import Network
from topokit_trainer.elastic import ElasticMixer

from support.released import runs

pytestmark = pytest.mark.integration

EACH_PAIR_ONCE = """from,to,bandwidth,latency
a,b,1Mbit/s,1ms
a,c,1Gbit/s,2ms
a,d,2Gbit/s,1ms
b,c,3Gbit/s,1ms
b,d,1Gbit/s,1ms
c,d,1Gbit/s,5ms
"""
RELEASED_DIGEST = "07ac376b5474de03"  # of EACH_PAIR_ONCE, as 7966dce stores it


@pytest.fixture
def stored(tmp_path):
    return runs.unpack(runs.THIRD, tmp_path) / "elastic"


def test_a_released_checkpoint_resumes_if_its_links_file_lists_each_pair_once(stored):
    expected = runs.run_site("exact", stored / "exact.pt", site="a")
    checkpoint = torch.load(stored / "exact.pt")
    checkpoint["settings"]["links file"] = RELEASED_DIGEST
    torch.save(checkpoint, stored / "with-links.pt")
    with pytest.warns(RuntimeWarning, match="resumes with the current links"):
        result = runs.run_site("exact", stored / "with-links.pt", site="a", links=Network.loads(EACH_PAIR_ONCE))
    assert result == expected
    with pytest.raises(InputError, match="links file"):
        runs.run_site("exact", stored / "with-links.pt", site="a")


def mixer_with(links):
    return ElasticMixer(torch.nn.Linear(1000, 1000), "ring", state=[], links=Network.loads(links), site="a")


def test_a_new_checkpoint_is_refused_with_other_links():
    checkpoint = mixer_with(EACH_PAIR_ONCE).state_dict()
    with pytest.raises(InputError, match="links file"):
        mixer_with(EACH_PAIR_ONCE.replace("3Gbit", "4Gbit")).load_state_dict(checkpoint)
