"""The example as users start it: hosts with networks of their own, two torchrun agents, and a script with a bug."""

import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from support.processes.hosts import network_hosts

EXAMPLE = Path(__file__).parents[2] / "docs" / "examples" / "elastic.py"
TORCHRUN = ["-m", "torch.distributed.run", "--master-addr=127.0.0.1", "--nproc-per-node=2"]
TOPOKIT = ["-m", "topokit_cli"]


@pytest.mark.slow
@pytest.mark.namespaces
@pytest.mark.timeout(900)
def test_a_site_with_a_bug_is_named_and_the_others_go_on(tmp_path):
    text = EXAMPLE.read_text().replace("every=500, seconds=1", "every=20, min_sites=3, timeout=30")
    (tmp_path / "good.py").write_text(text)
    (tmp_path / "bad.py").write_text(
        text.replace("mixer.mix()", "mixer.mix(); 1 / (mixer.step * dist.get_rank() - 50)")
    )
    pipes = {"cwd": tmp_path, "text": True, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}

    def start(k, *words):
        own = {"TORCHFT_LIGHTHOUSE": "10.77.0.1:29510", "TOPOKIT_SITE": "abc"[k], "GLOO_SOCKET_IFNAME": "eth0"}
        line = ["ip", "netns", "exec", hosts.names[k], sys.executable, *words]
        process = stack.enter_context(subprocess.Popen(line, env=os.environ | own, **pipes))
        stack.callback(process.terminate)
        return process

    with network_hosts([1e9, 1e9, 1e7]) as hosts, ExitStack() as stack:
        start(0, *TOPOKIT, "lighthouse", "--bind", "0.0.0.0:29510", "--heartbeat-timeout", "30")
        sites = [
            start(0, *TORCHRUN, "good.py", "200"),
            start(1, *TORCHRUN, "bad.py", "200"),
            start(2, "good.py", "200"),
        ]
        said = [site.communicate(timeout=400)[0] for site in sites]
    assert [site.returncode for site in sites] == [0, 1, 0], said
    again = subprocess.run([sys.executable, *TOPOKIT, "replay", "run", "good.py", "200"], timeout=400, **pipes)
    assert again.returncode == 0, again.stdout
    for output in said[::2]:
        assert "round 3: b left: ZeroDivisionError: division by zero" in output
        found = re.search(r"[ac]: accuracy (\d\.\d+)", output)
        assert float(found[1]) > 0.8
        assert found[0] in again.stdout
