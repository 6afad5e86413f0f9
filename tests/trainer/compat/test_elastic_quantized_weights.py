"""Released checkpoints have the codes of 4-bit weights, but not their scales."""

from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from topokit.errors import InputError

from support.released import runs


def test_a_released_checkpoint_is_refused_with_other_codes(tmp_path):
    path = runs.unpack(runs.FOURTH, tmp_path) / "elastic" / "exact.pt"
    expected = runs.run_site("exact", path, site="a")
    checkpoint = torch.load(path)
    checkpoint["frozen"][0] += 1
    torch.save(checkpoint, tmp_path / "other.pt")
    # The frozen bias stands for a weight of bitsandbytes, which is recognized by this attribute.
    layer = torch.nn.Linear(4, 3, dtype=torch.float64)
    layer.bias.quant_state = SimpleNamespace(quant_type="nf4", shape=(3,), blocksize=64, nested=False, as_dict=dict)
    with mock.patch.object(runs.nn, "Linear", return_value=layer):
        assert runs.run_site("exact", path, site="a") == expected
        with pytest.raises(InputError, match="other quantized weights than this model"):
            runs.run_site("exact", tmp_path / "other.pt", site="a")
