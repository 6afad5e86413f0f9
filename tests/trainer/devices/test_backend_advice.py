"""NCCL alone cannot mix a model that begins on the CPU, and the error says what can."""

import re

import pytest

from support.devices.backend_advice import mix_or_refuse
from support.processes.ranks import run_ranks

pytestmark = [pytest.mark.integration, pytest.mark.gpu, pytest.mark.dist]


def test_the_advised_backends_mix_a_model_whose_first_layer_is_on_the_cpu():
    error, _ = run_ranks(mix_or_refuse, 2, "nccl", gpus=2)
    advised = re.search(r'init_process_group\("(.+)"\)', error)[1]
    assert advised == "cpu:gloo,cuda:nccl"
    assert run_ranks(mix_or_refuse, 2, advised, gpus=2) == [[0.5, 0.5]] * 2
