"""The script for TRL and QLoRA in docs/callbacks.md, on two ranks and with a tiny model."""

import json
import os
import re
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch

from support.devices.gpus import REAL_GPUS
from support.processes.ranks import run_ranks

PAGE = Path(__file__).parents[3] / "docs" / "callbacks.md"
BLOCKS = re.findall(r"^```python\n(.*?)^```$", PAGE.read_text(), re.DOTALL | re.MULTILINE)
(SCRIPT,) = (block for block in BLOCKS if "from trl" in block)
MODEL = re.search(r'name = "(.*)"', SCRIPT)[1]

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.dist,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not all(map(find_spec, ["trl", "bitsandbytes"])), reason="needs trl and bitsandbytes"),
]


def write_model_and_chats():
    """transformers prefers a folder with the model's name to a download."""
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    words = Tokenizer(models.WordLevel({str(number): number for number in range(24)}, unk_token="0"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    template = "{% for message in messages %}{{ message.content }} {% endfor %}"
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="1", chat_template=template)
    tokenizer.save_pretrained(MODEL)
    torch.manual_seed(0)
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 1}
    LlamaForCausalLM(LlamaConfig(vocab_size=24, pad_token_id=0, eos_token_id=1, **sizes)).save_pretrained(MODEL)
    chats = [[{"role": "user", "content": f"{k} 2"}, {"role": "assistant", "content": f"{k} 1"}] for k in range(2, 24)]
    Path("chats.jsonl").write_text("\n".join(json.dumps({"messages": chat}) for chat in chats))


def fine_tune(folder):
    import datasets
    import huggingface_hub

    own = folder / os.environ["RANK"]  # as on separate machines
    own.mkdir()
    os.chdir(own)
    huggingface_hub.constants.HF_HUB_OFFLINE = datasets.config.HF_HUB_OFFLINE = True
    datasets.config.HF_DATASETS_CACHE = own / "cache"
    write_model_and_chats()
    if not REAL_GPUS:  # the emulated device cannot run TRL's own CUDA kernels
        vars(import_module("trl.kernels.chunked_logprob")).update(_TRITON_AVAILABLE=False, _MM_OUT_DTYPE=False)
    names = {}
    exec(SCRIPT.replace("max_steps=300", "max_steps=4").replace('"every": 30', '"every": 2'), names)
    parameters = dict(names["trainer"].model.named_parameters())
    quantized = [parameter.device.type for parameter in parameters.values() if hasattr(parameter, "quant_state")]
    trained = {name: parameter.tolist() for name, parameter in parameters.items() if parameter.requires_grad}
    return quantized, trained


@pytest.mark.parametrize("gpus", [0, pytest.param(2, marks=pytest.mark.gpu)])
def test_both_ranks_train_and_save_the_same_adapter_of_a_quantized_model(tmp_path, gpus):
    from safetensors.torch import load_file

    loaded = ["trl.trainer.sft_trainer", "bitsandbytes"]  # before the emulated device, which lacks its CUDA kernels
    (quantized, first), (_, second) = run_ranks(fine_tune, 2, tmp_path, loaded=loaded, timeout=500, gpus=gpus)
    assert quantized
    assert not gpus or set(quantized) == {"cuda"}
    assert first == second
    saved = load_file(tmp_path / "0" / "adapter" / "adapter_model.safetensors")
    assert {name: tensor.tolist() for name, tensor in saved.items()} == {
        name.replace(".default", ""): values for name, values in first.items()
    }
    assert all(tensor.any() for tensor in saved.values())  # half of them start at zero
