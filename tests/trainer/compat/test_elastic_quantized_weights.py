"""Released checkpoints have the codes of quantized weights, but not their scales."""

from importlib.util import find_spec
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from topokit.errors import InputError

from support.released import qlora, runs

pytestmark = pytest.mark.integration


def test_a_released_checkpoint_is_refused_with_other_codes(tmp_path):
    path = runs.unpack(runs.FOURTH, tmp_path) / "elastic" / "exact.pt"
    expected = runs.run_site("exact", path, site="a")
    checkpoint = torch.load(path)
    checkpoint["frozen"][0] += 1
    torch.save(checkpoint, tmp_path / "other.pt")
    # The frozen bias stands for a weight of bitsandbytes, which is recognized by this attribute.
    layer = torch.nn.Linear(4, 3, dtype=torch.float64)
    layer.bias.quant_state = SimpleNamespace(quant_type="nf4", shape=(3,), blocksize=64, nested=False)
    vars(layer.bias.quant_state).update(absmax=torch.ones(1), code=torch.arange(16.0))
    with mock.patch.object(runs.nn, "Linear", return_value=layer):
        assert runs.run_site("exact", path, site="a") == expected
        with pytest.raises(InputError, match="other quantized weights than this model"):
            runs.run_site("exact", tmp_path / "other.pt", site="a")


@pytest.mark.slow
@pytest.mark.skipif(not find_spec("bitsandbytes"), reason="needs bitsandbytes")
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
@pytest.mark.parametrize("has_codes", [True, False])
def test_a_checkpoint_of_0_3_resumes_on_other_hardware_but_not_with_another_base(has_codes):
    checkpoint = torch.load(qlora.FILE)[0 if has_codes else 1]
    model = qlora.qlora_model()
    model.four.quant_state.state2.absmax *= 1 + 2e-7  # as after a sum in another order
    if has_codes:
        model.eight.data[0, 0] += 1
    mixer = qlora.qlora_mixer(model)
    mixer.load_state_dict(checkpoint)
    with mixer:
        assert (mixer.step, model.adapter.tolist()) == (3, [3, 3, 3, 3])
    with pytest.raises(InputError, match="other quantized weights than this model"):
        qlora.qlora_mixer(qlora.qlora_model(seed=1)).load_state_dict(checkpoint)
