"""The tutorial docs/tutorials/sites.md on three network namespaces, with its own commands; needs root on Linux.

oslo has the lighthouse. bonn and lima are behind NAT, with uploads of 10 Mbit/s and 50 ms of delay each way. lima is
killed after 30 steps, and returns with an empty output folder; the base model comes from its model cache. The same
script also trains alone for the same number of steps. The benchmark fails unless

- all three sites save the same adapter,
- its held-out loss is at most 2 % above that of the single machine, and
- lima has received less than 10 adapters, and less than the base model, by the end of its first round after returning.

Run it with ``make bench NAME=sites TEXT=FOLDER``.
"""

import argparse
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from topokit.errors import InputError
from topokit_trainer.elastic.quorum.log import read_log
from topokit_trainer.elastic.quorum.roles import Quorum

from support.processes.hosts import INTERFACE, Nat, network_hosts

ROOT = Path(__file__).parents[2]
TUTORIAL = ROOT / "docs" / "tutorials" / "sites.md"
SITES = ("oslo", "bonn", "lima")
NATS = [Nat(host, upload=10e6, latency=0.05) for host in (1, 2)]
CHARACTERS = 400_000  # of the text: enough for every batch to be new, and quick to tokenize
GATE = "texts/z.txt"
ADAPTER = "run/adapter/adapter_model.safetensors"
MOST_ADAPTERS = 10


def block_with(words):
    """Return the first shell block of the tutorial that contains some words."""
    blocks = re.findall(r"^```sh\n(.*?)^```$", TUTORIAL.read_text(encoding="utf-8"), re.DOTALL | re.MULTILINE)
    return next(block.strip() for block in blocks if words in block)


class Machines:
    """Folders and shells of the machines. All processes are killed when `stack` is closed."""

    def __init__(self, folder, hosts, stack, seconds):
        self.folder = folder
        self.hosts = hosts
        self.running = {}
        self._stack = stack
        self._deadline = time.monotonic() + seconds

    def install(self, name, text):
        """Make the folder that step 1 of the tutorial ends with."""
        (self.folder / name / "texts").mkdir(parents=True)
        (self.folder / name / "texts" / "text.txt").write_text(text, encoding="utf-8")
        (self.folder / name / GATE).touch()
        shutil.copy(ROOT / "docs" / "examples" / "finetune.py", self.folder / name)

    def start(self, name, script, *, site=None, folder=None):
        """Run shell commands in a folder, on the host of a site or outside the network."""
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        environment = os.environ | {"PATH": path, "OMP_NUM_THREADS": "1", "COLUMNS": "120"}
        command = ["bash", "-ec", script]
        if site is not None:
            environment["HF_HUB_OFFLINE"] = "1"
            command = self.hosts.command(SITES.index(site), *command)
        with self.output(name).open("w") as output:
            options = {"env": environment, "stdout": output, "stderr": output, "start_new_session": True}
            self.running[name] = subprocess.Popen(command, cwd=self.folder / (folder or site), **options)
        self._stack.callback(_kill, self.running[name])

    def output(self, name):
        return self.folder / f"{name}.out"

    def kill(self, name):
        _kill(self.running.pop(name))

    def wait_until(self, what, condition):
        while not condition():
            for name, process in self.running.items():
                if process.poll():
                    raise RuntimeError(f"{name} has failed:\n{self.output(name).read_text()[-3000:]}")
            if time.monotonic() > self._deadline:
                raise TimeoutError(f"still waiting for {what}:\n{self.output('oslo').read_text()[-3000:]}")
            time.sleep(0.1)

    def wait_for_exit(self, *names):
        self.wait_until(f"the end of {names}", lambda: all(self.running[name].poll() == 0 for name in names))

    def entries(self):
        try:
            return read_log(self.folder / "oslo" / "run" / "sites")
        except InputError:
            return []

    def bytes_received(self, site):
        """Return what a host's network card has received, by the kernel's count."""
        command = self.hosts.command(SITES.index(site), "cat", f"/sys/class/net/{INTERFACE}/statistics/rx_bytes")
        return int(subprocess.run(command, check=True, capture_output=True).stdout)


def _kill(process):
    if process.poll() is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def begin(machines, text, sizes):
    """Follow steps 1 to 4, and start the single machine."""
    for name in (*SITES, "alone", "lima again"):
        machines.install(name, text)
    machines.start("alone", f"python finetune.py texts {sizes}", folder="alone")
    lighthouse = block_with("--invite oslo.example.org").replace("oslo.example.org", machines.hosts.address(0))
    machines.start("lighthouse", lighthouse, site="oslo")
    invitation = machines.folder / "oslo" / "invitation.txt"
    machines.wait_until("the invitation", invitation.exists)
    for name in (*SITES[1:], "lima again"):
        shutil.copy(invitation, machines.folder / name)
    machines.wait_until("the model in the cache", (machines.folder / "alone" / "run").exists)
    train = block_with("TOPOKIT_SITE=oslo")
    for site in SITES:
        machines.start(site, f"{train.replace('=oslo', f'={site}')} {sizes}", site=site)
    machines.start("watch", block_with("topokit sites run/sites"), site="bonn")
    # The run is short, so lima's second start imports its libraries now, and then waits for an empty text file.
    gate = machines.folder / "lima again" / GATE
    gate.unlink()
    os.mkfifo(gate)
    machines.start("lima again", f"{train.replace('=oslo', '=lima')} {sizes}", site="lima", folder="lima again")
    return gate


def lose_and_return(machines, gate):
    """Follow step 5; return the step from which lima trains again, and the bytes that it has received for that."""
    machines.wait_until("30 steps", lambda: any(entry.step >= 30 for entry in machines.entries()))
    killed = Quorum(machines.entries()[-1].reports).current["lima"].replica
    machines.kill("lima")
    before = machines.bytes_received("lima")
    subprocess.run(["tee", str(gate)], input=b"", check=True, timeout=300)  # opens and closes it

    def rounds_with_lima():
        reports = [(entry, Quorum(entry.reports).current.get("lima")) for entry in machines.entries()]
        return [entry.step - report.steps for entry, report in reports if report and report.replica != killed]

    machines.wait_until("lima's return", lambda: rounds_with_lima() or machines.running["oslo"].poll() == 0)
    if not rounds_with_lima():
        raise RuntimeError("the run has ended before lima was back; pass more --steps")
    return rounds_with_lima()[0], machines.bytes_received("lima") - before


def held_out_loss(folder, steps):
    state = json.loads((folder / "run" / f"checkpoint-{steps}" / "trainer_state.json").read_text())
    (loss,) = (entry["eval_loss"] for entry in state["log_history"] if "eval_loss" in entry and entry["step"] == steps)
    return loss


def base_bytes(model):
    from huggingface_hub import try_to_load_from_cache

    local = Path(model, "model.safetensors")
    return (local if local.exists() else Path(try_to_load_from_cache(model, "model.safetensors"))).stat().st_size


def story(folder, text, model, steps, seconds, options=""):
    """Run the tutorial, and return what it has shown. `options` are passed to its script."""
    sizes = f"--model '{model}' --steps {steps} --save-every {steps} --length 32 --batch-size 2 {options}"
    began = time.monotonic()
    with network_hosts([1e8] * len(SITES), nats=NATS) as hosts, ExitStack() as stack:
        machines = Machines(folder, hosts, stack, seconds)
        gate = begin(machines, text, sizes)
        returned_at, received = lose_and_return(machines, gate)
        machines.wait_for_exit("oslo", "bonn", "lima again", "alone", "watch")
        machines.start("sample", block_with("AutoPeftModelForCausalLM"), site="lima", folder="lima again")
        machines.wait_for_exit("sample")
    adapters = [(folder / name / ADAPTER).read_bytes() for name in ("oslo", "bonn", "lima again")]
    return {
        "different adapters": len(set(adapters)),
        "held-out loss, three sites": held_out_loss(folder / "oslo", steps),
        "held-out loss, one machine": held_out_loss(folder / "alone", steps),
        "step of lima's return": returned_at,
        "bytes of the adapter": len(adapters[0]),
        "bytes of the base": base_bytes(model),
        "bytes that lima received": received,
        "seconds": round(time.monotonic() - began),
    }


def failures(found):
    """Return the checks that a story has failed."""
    received = found["bytes that lima received"]
    checks = {
        "equal adapters": found["different adapters"] == 1,
        "same loss": found["held-out loss, three sites"] < 1.02 * found["held-out loss, one machine"],
        f"less than {MOST_ADAPTERS} adapters": received < MOST_ADAPTERS * found["bytes of the adapter"],
        "no base": received < found["bytes of the base"],
    }
    return [name for name, holds in checks.items() if not holds]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--text", type=Path, required=True, help="a folder with .txt or .md files")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name on huggingface.co, or a folder")
    parser.add_argument("--steps", type=int, default=120)
    parser.add_argument("--timeout", type=float, default=1800, help="seconds for the whole story")
    options = parser.parse_args()
    files = sorted(path for path in options.text.rglob("*") if path.suffix in (".txt", ".md"))
    text = "\n\n".join(path.read_text(encoding="utf-8") for path in files)[:CHARACTERS]
    model = str(Path(options.model).resolve()) if Path(options.model).is_dir() else options.model
    with tempfile.TemporaryDirectory() as folder:
        found = story(Path(folder), text, model, options.steps, options.timeout)
        subprocess.run([Path(sys.executable).with_name("topokit"), "sites", Path(folder, "oslo/run/sites")], check=True)
    for name, value in found.items():
        print(f"{name}: {value}")
    if failed := failures(found):
        sys.exit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
