"""An invited run as users start it: sites behind NAT, one of two ranks, and a lighthouse that is restarted."""

import os
import re
import subprocess
import sys
from contextlib import ExitStack

import pytest

from topokit_trainer.elastic.quorum.log import read_log

from support.processes.hosts import Nat, network_hosts

SCRIPT = """
import hashlib, os, sys
import torch, torch.distributed as dist
from topokit_trainer.elastic import ElasticMixer

torch.manual_seed(0)
x, model = torch.randn(256, 200), torch.nn.Linear(200, 200)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
forward = model
if "RANK" in os.environ:
    dist.init_process_group("gloo")
    forward = torch.nn.parallel.DistributedDataParallel(model)
options = {"every": 2, "outer": "average", "min_sites": 3, "log": "run", "timeout": 30}
with ElasticMixer(model, "tree-packing", state=[optimizer], **options) as mixer:
    for batch in mixer.batches(len(x), 8, steps=12):
        optimizer.zero_grad()
        forward(x[batch]).square().mean().backward()
        optimizer.step()
        if mixer.site == "b" and mixer.step == 6:
            print("halfway", flush=True)
            sys.stdin.readline()
        mixer.mix()
print("weights", hashlib.sha256(model.weight.detach().numpy()).hexdigest())
"""
TORCHRUN = ["-m", "torch.distributed.run", "--master-addr=127.0.0.1", "--nproc-per-node=2"]


def read_until(process, last_line):
    said = ""
    for line in iter(process.stdout.readline, ""):
        if line == last_line:
            return said
        said += line
    raise AssertionError(f"the site ended early:\n{said}")


@pytest.mark.slow
@pytest.mark.namespaces
@pytest.mark.timeout(900)
@pytest.mark.parametrize("relay", ["", "a"], ids=["the lighthouse relays", "a site relays"])
def test_sites_behind_nat_train_together(tmp_path, relay):
    (tmp_path / "train.py").write_text(SCRIPT)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}

    def start(host, *words, **environment):
        line = hosts.command(host, sys.executable, *words)
        environment = os.environ | {"XDG_STATE_HOME": str(tmp_path), "GLOO_SOCKET_IFNAME": "eth0"} | environment
        process = stack.enter_context(subprocess.Popen(line, env=environment, cwd=tmp_path, text=True, **pipes))
        stack.callback(process.terminate)
        return process

    def start_lighthouse():
        words = ["-m", "topokit_cli", "-q", "lighthouse", "--invite", hosts.address(0), "--heartbeat-timeout", "30"]
        process = start(0, *words)
        return process, process.stdout.readline().strip().removeprefix("TOPOKIT_INVITE=")

    nats = [Nat(host, 1e7, latency=0.025) for host in ((2, 3) if relay else (1, 2, 3))]
    with network_hosts([1e9] * 4, nats=nats) as hosts, ExitStack() as stack:
        lighthouse, invitation = start_lighthouse()
        (tmp_path / "invitation").write_text(invitation)
        sites = [
            start(1, *(TORCHRUN if relay else []), "train.py", TOPOKIT_SITE="a", TOPOKIT_INVITE=invitation),
            start(2, "train.py", TOPOKIT_SITE="b", TOPOKIT_INVITE=invitation),
            start(3, "train.py", TOPOKIT_SITE="c", TOPOKIT_INVITE="invitation"),
        ]
        before = read_until(sites[1], "halfway\n")
        if relay:  # otherwise the restart could cut a relayed message, and the weights would depend on the moment
            lighthouse.kill()
            lighthouse.wait()
            assert start_lighthouse()[1] == invitation
        sites[1].stdin.write("\n")
        sites[1].stdin.flush()
        said = before + "".join(site.communicate(timeout=400)[0] for site in sites)
    assert [site.returncode for site in sites] == [0, 0, 0], said
    assert len(set(re.findall(r"weights (\w{64})", said))) == 1
    assert "got no" not in said
    reports = {report.site: report for report in read_log(tmp_path / "run")[-2].reports}
    assert reports["b"].relayed == ({"c": "a"} if relay else {"a": "", "c": ""})
    assert reports["a"].relayed == ({} if relay else {"b": "", "c": ""})
    assert invitation not in said + "".join(log.read_text() for log in (tmp_path / "run").iterdir())
