"""`train` in a notebook."""

import re
import sys

import pytest

from topokit.errors import InputError
from topokit_trainer import sweep, train

CELLS = [
    "from topokit_trainer import train\n"
    "from topokit_trainer.runner.record import progress\n"
    "settings = dict(nodes=4, steps=5, problem='quadratic', lr=0.001)\n"
    "progress.NOTEBOOK_DELAY_SECONDS = 3600\n"
    "result = train('ring', **settings)",
    "progress.NOTEBOOK_DELAY_SECONDS = 0\nresult = train('ring', **settings)",
    "result = train('ring', on_step=lambda step: None, **settings)",
]


@pytest.mark.integration
def test_only_a_long_run_shows_its_progress_in_a_real_kernel():
    manager = pytest.importorskip("jupyter_client.manager")
    pytest.importorskip("ipykernel")
    kernel = manager.KernelManager()
    kernel.kernel_spec.argv[0] = sys.executable
    kernel.start_kernel()
    client = kernel.blocking_client()
    outputs = []
    try:
        client.start_channels()
        client.wait_for_ready(timeout=200)
        for cell in CELLS:
            messages = []
            reply = client.execute_interactive(cell, output_hook=messages.append, timeout=200)
            assert reply["content"]["status"] == "ok"
            outputs.append("".join(one["content"]["text"] for one in messages if one["msg_type"] == "stream"))
    finally:
        client.stop_channels()
        kernel.shutdown_kernel(now=True)
    short, long, with_own_progress = outputs
    assert "steps/s" not in short + with_own_progress
    assert re.fullmatch(r"\rstep 2 of 5 .* steps/s .* left\r.*\r +\r", long)


@pytest.mark.parametrize("function", [train, sweep])
def test_the_error_for_processes_says_how_to_use_several(function):
    with pytest.raises(InputError, match=r"torchrun --standalone --nproc-per-node 2 script\.py.*--processes 2"):
        function("ring", nodes=4, processes=2)
