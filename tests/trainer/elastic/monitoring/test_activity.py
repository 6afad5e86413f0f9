"""What sites report of their losses, their time and their transfers."""

import json
import math
import time

import pytest
import torch

from topokit.errors import InputError
from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.elastic.quorum.log import read_log

from support.elastic.threads import EVERY, run_sites, two_layers

pytestmark = pytest.mark.integration


def test_the_log_has_losses_seconds_and_bytes(tmp_path):
    def hook(site):
        if site.name == "a":
            site.mixer.report(loss=torch.tensor([float(site.step)], requires_grad=True))
        elif site.name == "b":
            time.sleep(0.01)
            site.mixer.report(loss=math.nan if site.step else 1)

    sites = run_sites("abc", steps=2 * EVERY, hook=hook, log=tmp_path, outer="diloco")
    start, first, second, _ = (entry.reports for entry in read_log(tmp_path))
    assert [report.step_seconds for report in start] == [0, 0, 0]
    assert (first[0].loss, second[0].loss, first[2].loss) == (1.5, 5.5, None)
    assert math.isnan(first[1].loss)
    assert first[1].step_seconds >= 0.01 * EVERY
    assert first[0].quorum_seconds == 0  # the wait for the run to begin does not count
    # Each site gets a third of the row from each peer, once to sum it and once as a mean: four rows in all.
    assert [sorted(report.received) for report in second] == [["b", "c"], ["a", "c"], ["a", "b"]]
    (row,) = sites["a"].mixer._state.replica.stacks()
    assert sum(transfer.size for report in second for transfer in report.received.values()) == 4 * row.nbytes
    for line in (tmp_path / "a.jsonl").read_text().splitlines():
        json.loads(line, parse_constant=pytest.fail)


@pytest.mark.parametrize("loss", [torch.ones(2), "0.5", None, torch.tensor(1j)])
def test_a_loss_is_one_real_number(loss):
    mixer = ElasticMixer(two_layers(), "tree-packing", state=[])
    with pytest.raises(InputError, match="the loss must be a real number"):
        mixer.report(loss=loss)
