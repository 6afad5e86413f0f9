"""A small GPT on sites that come and go, beside the undisturbed run, and its replay; needs root on Linux.

Each site is a network namespace. Steps of the disturbed run are padded to a fixed time, as if each site had its own
accelerator. Sites are forked with PyTorch loaded. The lighthouse is killed and started again once.

With --gigabytes, two sites train a model of that size over loopback instead, and must stay joined at the default
time-outs. This needs no root and no text, and about 14 times the model in memory.

Run it with ``make bench NAME=elastic TEXT=FOLDER``.
"""

import argparse
import json
import math
import os
import signal
import sys
import tempfile
import threading
import time
from itertools import pairwise
from pathlib import Path

import torch
from torch.nn.functional import cross_entropy

sys.path.insert(0, str(Path(__file__).parents[1]))

from topokit_cli.main import main as topokit
from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.elastic.quorum.log import read_log
from topokit_trainer.elastic.quorum.replay import REPLAY
from topokit_trainer.elastic.quorum.roles import Quorum
from topokit_trainer.runner.local.gpt import GPT
from topokit_trainer.runner.local.text import read_texts

from support.elastic.sites import CONTEXT, kill, processes, reserved_address
from support.processes.hosts import _enter, _ip, network_hosts

FAULTS = ("kill -9", "cable pulled", "stopped", "disk full")
LENGTH, BATCH, EVERY, AWAY, TIMEOUT = 32, 8, 10, 15, 1.0  # AWAY: steps from a departure to the return


def train(folder, pace=0.0, progress=None, **options):
    (x, y), (test_x, test_y), vocabulary, steps, seed, method = torch.load(folder.parent / "data.pt", mmap=True)
    torch.manual_seed(seed)
    model = GPT(vocabulary, LENGTH, layers=2, width=48)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3, betas=(0.9, 0.95), fused=True)
    scheduler = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda t: min((t + 1) * 20 / steps, 0.5 + 0.5 * math.cos(math.pi * t / steps))
    )
    mixer = ElasticMixer(model, "one-peer-exponential", state=[optimizer, scheduler], every=EVERY, **method, **options)
    with mixer:
        for batch in mixer.batches(len(x), BATCH, steps=steps):
            began, step = time.time(), mixer.step
            optimizer.zero_grad()
            loss = cross_entropy(model(x[batch]).transpose(1, 2), y[batch])
            loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
            note(folder / f"{mixer.site}.losses", step, loss.item())
            time.sleep(max(0, began + pace - time.time()))
            note(folder / f"{mixer.site}.waits", time.time(), mixer.mix().waited)
            if progress is not None:
                progress.value = max(progress.value, mixer.step)
            if (folder / f"{mixer.site}.full").exists():
                Path("/dev/full").write_text("a checkpoint")
        if mixer.site == mixer.sites[0]:
            with mixer.averaged(), torch.no_grad():
                note(folder / "validation", cross_entropy(model(test_x).transpose(1, 2), test_y).item())


def note(path, *values):
    with path.open("a") as file:
        file.write(json.dumps(values) + "\n")


def notes(folder, pattern):
    return [(path.stem, *json.loads(line)) for path in folder.glob(pattern) for line in path.read_text().splitlines()]


def on_host(host, folder, function, arguments, options):
    _enter(host)
    torch.set_num_threads(1)
    with (folder / "output").open("a", buffering=1) as sys.stdout:
        os.dup2(sys.stdout.fileno(), 2)
        function(*arguments, **options)


def run(folder, size, steps, departures, pace, timeout):
    """Train; return each outage as what, where, and when it began and ended."""
    folder.mkdir()
    progress, address, outages = CONTEXT.RawValue("i", 0), f"10.77.0.{size + 1}:29510", []

    def site(k):
        options = {"site": f"s{k}", "lighthouse": address, "min_sites": size, "log": folder, "timeout": timeout}
        return start(on_host, hosts.names[k], folder, train, (folder, pace, progress), options)

    def lighthouse():
        words = ["lighthouse", "--bind", address, "--heartbeat-timeout", str(timeout)]
        return start(on_host, hosts.names[size], folder, topokit, (words,), {})

    def until(step):
        deadline = time.monotonic() + 300
        while progress.value < step:
            assert time.monotonic() < deadline, (folder / "output").read_text()
            time.sleep(0.01)
        return time.time()

    with network_hosts([1e9] * (size + 1)) as hosts, processes() as start:
        server, running = lighthouse(), [site(k) for k in range(size)]
        switch, apart = hosts.names[0].removesuffix("h0") + "s", steps / (departures + 2)
        for number in range(departures):
            fault, k = FAULTS[number % 4], (number + number // 4) % size
            began = until((number + 1) * apart)
            if fault == "cable pulled":
                _ip([f"link set port{k} down"], switch)
            elif fault == "disk full":
                (folder / f"s{k}.full").touch()
            else:
                os.kill(running[k].pid, signal.SIGSTOP if fault == "stopped" else signal.SIGKILL)
            outages.append((fault, f"s{k}", began, until((number + 1) * apart + AWAY)))
            if fault == "cable pulled":
                _ip([f"link set port{k} up"], switch)
            elif fault == "stopped":
                os.kill(running[k].pid, signal.SIGCONT)
            else:
                (folder / f"s{k}.full").unlink(missing_ok=True)
                running[k] = site(k)
        if departures:
            began = until((departures + 1) * apart)
            kill(server)
            lighthouse()
            outages.append(("lighthouse killed", "", began, began))
        until(steps)
        for process in running:
            process.join(120)
            assert process.exitcode == 0, (folder / "output").read_text()
    return outages


def show(folder, outages, size, pace):
    """Print what the disturbances have cost; return the steps whose result was kept."""
    entries, waits = read_log(folder)[:-1], notes(folder, "*.waits")
    print(f"{'event':18} site  longest wait of another site  back after its return  in the log")
    for (fault, site, began, ended), end in zip(outages, [*(o[2] for o in outages[1:]), math.inf], strict=True):
        idle = max(waited for who, at, waited in waits if who != site and began <= at + waited < end)
        told = [(e.time, what) for e in entries for who, what in e.events if who == site and e.time > began]
        back = next((f"{at - ended:.2f} s" for at, what in told if what.startswith("joined")), "")
        print(f"{fault:18} {site:4} {idle:27.2f} s {back:>22}  {told[0][1] if told else ''}")
    rounds = [(e.step, Quorum(e.reports).current) for e in entries]
    kept = {(site, step - 1 - k) for step, current in rounds for site, r in current.items() for k in range(r.steps)}
    seconds, down = size * (entries[-1].time - entries[0].time), sum(ended - began for *_, began, ended in outages)
    print(f"departures in the log: {sum(what.startswith('left') for e in entries for _, what in e.events)}")
    print(f"steps kept: {len(kept)} of {size * entries[-1].step}")
    print(f"goodput: {len(kept) * pace / seconds:.1%}; without downtime {len(kept) * pace / (seconds - down):.1%}")
    return kept


def train_large(folder, site, address, gigabytes, method):
    """Take five rounds with random steps, and note the longest time for which no other thread could run."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    matrices = max(1, round(gigabytes * 1e9 / (4 * 512 * 2048)))
    model = torch.nn.ParameterList([torch.randn(512, 2048) for _ in range(matrices)])
    options = {"site": site, "lighthouse": address, "min_sites": 2, "log": folder, **method}
    mixer = ElasticMixer(model, "one-peer-exponential", state=[], every=2, **options)
    pauses = [0.0]

    def watch():
        while True:
            began = time.monotonic()
            time.sleep(0.01)
            pauses[0] = max(pauses[0], time.monotonic() - began)

    threading.Thread(target=watch, daemon=True).start()
    with mixer:
        while mixer.rounds < 5:
            mixer.mix()
            for parameter in model.parameters():
                parameter.data.add_(torch.randn_like(parameter), alpha=1e-3)
            mixer.mix()
    note(folder / f"{site}.large", pauses[0], mixer.bytes_sent)


def large_model(folder, gigabytes, method):
    with reserved_address() as address, processes() as start:
        start(topokit, ["lighthouse", "--bind", address])
        running = [start(train_large, folder, site, address, gigabytes, method) for site in "ab"]
        for process in running:
            process.join()
            assert process.exitcode == 0
    entries = read_log(folder)
    for entry, following in pairwise(entries):
        sites = ", ".join(Quorum(entry.reports).current)
        print(f"round {entry.round} of {sites}; the next one ends {following.time - entry.time:.1f} s later")
    for site, pause, sent in sorted(notes(folder, "*.large")):
        print(f"{site}: sent {sent / 1e9:.2f} GB; longest pause of its threads {pause:.2f} s")
    faults = [what for entry in entries for _, what in entry.events if what.startswith(("left", "got no"))]
    print(f"departures and lost messages: {len(faults)}")
    assert not faults
    assert len(Quorum(entries[-2].reports).current) == 2


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--text", type=Path, help="folder with text files")
    parser.add_argument("--outer", default="isoloco")
    parser.add_argument("--compressor", default="int:4", help="or none")
    parser.add_argument("--gigabytes", type=float, help="two sites with a model of this size, instead of the GPT")
    defaults = {"sites": 8, "steps": 1000, "departures": 12, "step-seconds": 0.25, "timeout": TIMEOUT, "seed": 0}
    for name, default in defaults.items():
        parser.add_argument(f"--{name}", type=type(default), default=default)
    o = parser.parse_args()
    if o.text is None and o.gigabytes is None:
        parser.error("pass --text FOLDER, or --gigabytes")
    method = {"outer": o.outer, "compressor": None if o.compressor == "none" else o.compressor}
    with tempfile.TemporaryDirectory() as name:
        if o.gigabytes is not None:
            large_model(Path(name), o.gigabytes, method)
            return
        calm, disturbed, again = (Path(name, part) for part in ("undisturbed", "disturbed", "replayed"))
        data, test = read_texts(o.text, LENGTH)
        torch.save([data.tensors, test.tensors, len(data.vocabulary), o.steps, o.seed, method], Path(name, "data.pt"))
        run(calm, o.sites, o.steps, 0, 0.0, 30.0)
        outages = run(disturbed, o.sites, o.steps, o.departures, o.step_seconds, o.timeout)
        kept = show(disturbed, outages, o.sites, o.step_seconds)
        again.mkdir()
        assert topokit(["replay", str(disturbed), __file__, str(again)]) == 0
        first, second = ({(site, t): loss for site, t, loss in notes(f, "*.losses")} for f in (disturbed, again))
        print(f"equal losses in the replay: {sum(first[key] == second[key] for key in kept)} of {len(kept)}")
        a, b, c = (notes(folder, "validation")[0][1] for folder in (calm, disturbed, again))
        print(f"validation loss: undisturbed {a:.5f}, disturbed {b:.5f} ({b / a - 1:+.2%}), replayed {c:.5f}")


if __name__ == "__main__":
    if REPLAY in os.environ:
        train(Path(sys.argv[1]))
    else:
        main()
