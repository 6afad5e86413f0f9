"""Seconds of a LoRA fine-tuning with a split batch on unequal sites, against the fastest alone; needs root on Linux.

The sites are network namespaces with uploads of 40, 20 and 10 Mbit/s, 30 ms apart one way; the last two are behind NAT.
Each runs unequal_site.py. Seconds count from the call of ``train`` until the last site has saved the adapter. In the
run "faults", one site is killed and another slows to a third, and the run is replayed from its log. The runs mostly
sleep, so those of one batch in `TOGETHER` run at the same time.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from functools import partial
from multiprocessing import Manager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from topokit.planner import split_batch_seconds
from topokit_trainer.elastic.quorum.entries import read_log
from topokit_trainer.elastic.quorum.roles import Quorum
from topokit_trainer.mixer.settings import SPLIT_LOCAL_STEPS

from support.processes.hosts import Nat, Uplink, network_hosts

MODEL = "distilbert/distilgpt2"
SCRIPT = str(Path(__file__).with_name("unequal_site.py"))
TOPOKIT = str(Path(sys.executable).with_name("topokit"))
SITES = ("oslo", "bonn", "lima")
UPLOADS = (40e6, 20e6, 10e6)
DOWNLOAD = 100e6
LATENCY = 0.03
LENGTH = 4  # tokens per sample; the time of a sample is padded, and its real work must fit into that
ADAPTER = "adapter/adapter_model.safetensors"
RUNS = {
    "alone": (1,),
    "1:0.01": (1, 0.01),
    "1:0.1": (1, 0.1),
    "1:0.5:0.15": (1, 0.5, 0.15),
    "1:1:1": (1, 1, 1),
    "faults": (1, 1, 1),
}
TOGETHER = (("alone", "1:0.01", "1:0.1", "1:0.5:0.15"), ("1:1:1", "faults"))


def tokens_of(folder, samples):
    import torch
    from transformers import AutoTokenizer

    files = sorted(path for path in folder.rglob("*") if path.suffix in (".txt", ".md"))
    text = " ".join(" ".join(path.read_text(encoding="utf-8") for path in files).split())[: 8 * LENGTH * samples]
    tokens = torch.tensor(AutoTokenizer.from_pretrained(MODEL)(text, verbose=False).input_ids)
    rows = tokens.unfold(0, LENGTH, LENGTH)[:samples]
    return rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]


def sites_of(name, steps):
    sites = {site: {"speed": speed} for site, speed in zip(SITES, RUNS[name], strict=False)}
    if name == "faults":
        sites["lima"]["killed at"] = steps // 3
        sites["bonn"]["slows at"] = 2 * steps // 3
    return sites


def wait_for(paths, processes, folder):
    while not all(path.exists() for path in paths):
        if any((process.poll() or 0) > 0 for process in processes):
            raise RuntimeError("\n".join(path.read_text()[-2000:] for path in folder.glob("*.out")))
        time.sleep(0.1)


def train(folder, sites, loaded):
    """Run the sites until those that survive have written their results, and return the time at which they began."""
    count = len(sites)
    uplink = Uplink((0,), UPLOADS[0], DOWNLOAD, LATENCY / 2)
    nats = [Nat(host, UPLOADS[host], DOWNLOAD, LATENCY / 2) for host in range(1, count)]
    with network_hosts([1e9] * count, [uplink], nats=nats) as hosts, ExitStack() as stack:

        def start(name, host, *command, **environment):
            output = stack.enter_context((folder / f"{name}.out").open("w"))
            options = {"env": os.environ | environment, "stdout": output, "stderr": output}
            process = stack.enter_context(subprocess.Popen(hosts.command(host, *command), **options))
            stack.callback(process.kill)
            return process

        invitation = folder / "invitation.txt"
        lighthouse = ["lighthouse", "--invite", hosts.address(0), "--invitation-file", str(invitation)]
        wait_for([invitation], [start("lighthouse", 0, TOPOKIT, *lighthouse)], folder)
        run = partial(start, TOPOKIT_INVITE=str(invitation), HF_HUB_OFFLINE="1")
        processes = [
            run(site, k, sys.executable, SCRIPT, str(folder), TOPOKIT_SITE=site) for k, site in enumerate(sites)
        ]
        wait_for([folder / f"{site}.ready" for site in sites], processes, folder)
        loaded.wait(timeout=600)  # no run is timed while another one imports its libraries
        (folder / "go").touch()
        began = time.time()
        wait_for([folder / site / "result.json" for site in survivors(sites)], processes, folder)
    return began


def survivors(sites):
    return [site for site, own in sites.items() if "killed at" not in own]


def rounds_until(entries, step, shares):
    """Count the rounds after a step until one has these shares of the samples, within 0.03; that one included."""
    later = [Quorum(entry.reports).current for entry in entries if entry.step > step]
    for number, reports in enumerate(later, 1):
        total = sum(report.samples for report in reports.values())
        if set(reports) == set(shares) and all(
            abs(reports[site].samples / total - shares[site]) < 0.03 for site in shares
        ):
            return number
    return None


def after_faults(folder, sites):
    entries = read_log(folder / "oslo")
    replay = [TOPOKIT, "replay", str(folder / "oslo"), SCRIPT, "--", str(folder)]
    subprocess.run(replay, check=True, env=os.environ | {"HF_HUB_OFFLINE": "1"}, stdout=subprocess.DEVNULL)
    adapters = {(folder / name / ADAPTER).read_bytes() for name in ("oslo", "oslo replayed")}
    return {
        "round with new shares after the kill": rounds_until(
            entries, sites["lima"]["killed at"], {"oslo": 0.5, "bonn": 0.5}
        ),
        "after the slowdown": rounds_until(entries, sites["bonn"]["slows at"], {"oslo": 0.75, "bonn": 0.25}),
        "replay is equal": len(adapters) == 1,
    }


def measure(name, folder, settings, loaded):
    """Perform one of `RUNS` in a folder that has the tokens."""
    sites = sites_of(name, settings["steps"])
    (folder / "settings.json").write_text(json.dumps(settings | {"sites": sites}))
    began = train(folder, sites, loaded)
    results = [json.loads((folder / site / "result.json").read_text()) for site in survivors(sites)]
    found = results[0] | {"seconds": max(result["saved"] for result in results) - began}
    found["adapters"] = len({(folder / site / ADAPTER).read_bytes() for site in survivors(sites)})
    overrun = max(result["overrun"] for result in results)
    print(f"{name}: {found['seconds']:.1f} s, loss {found['loss']:.4f}, {overrun:.1f} s over the padding", flush=True)
    return found | {"faults": after_faults(folder, sites)} if name == "faults" else found


def row(name, found, alone, steps, batch):
    speeds = RUNS[name]
    speed_up = alone["seconds"] / found["seconds"]
    cells = [name, f"{found['seconds']:.0f}", f"{speed_up:.2f}", "", "", f"{found['loss']:.3f}", found["adapters"]]
    if name not in ("alone", "faults"):
        network = {
            "upload": [f"{rate:.0f}bit/s" for rate in UPLOADS[: len(speeds)]],
            "download": f"{DOWNLOAD:.0f}bit/s",
        }
        run = {
            "step_seconds": alone["seconds"] / steps,
            "steps": steps,
            "every": SPLIT_LOCAL_STEPS,
            "batch_size": batch,
        }
        predicted = split_batch_seconds(speeds, message_bytes=found["bytes"], latency=LATENCY, **run, **network)
        cells[3:5] = f"{speed_up / sum(speeds):.2f}", f"{predicted:.0f}"
    return f"| {' | '.join(map(str, cells))} |"


def main():
    import torch

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--text", type=Path, required=True, help="a folder with .txt or .md files")
    parser.add_argument("--runs", nargs="+", choices=list(RUNS)[1:], default=list(RUNS)[1:])
    parser.add_argument("--steps", type=int, default=150)
    parser.add_argument("--batch", type=int, default=24)
    parser.add_argument("--sample-seconds", type=float, default=0.1, help="the time of a sample at speed 1")
    parser.add_argument("--keep", type=Path, help="a new folder that keeps the logs")
    options = parser.parse_args()
    settings = {
        "model": MODEL,
        "steps": options.steps,
        "batch": options.batch,
        "sample seconds": options.sample_seconds,
    }
    tokens = tokens_of(options.text, options.steps * options.batch + 256)
    names = ["alone", *options.runs]
    found = {}
    with tempfile.TemporaryDirectory() as temporary, Manager() as manager, ProcessPoolExecutor(len(RUNS)) as pool:
        for together in TOGETHER:
            batch = [name for name in together if name in names]
            folders = [(options.keep or Path(temporary)).resolve() / name for name in batch]
            for folder in folders:
                folder.mkdir(parents=True)
                torch.save(tokens, folder / "tokens.pt")
            run = partial(measure, settings=settings, loaded=manager.Barrier(max(len(batch), 1)))
            found |= zip(batch, pool.map(run, batch, folders), strict=True)
    print("| speeds | seconds | speed-up | / summed speed | planner's seconds | held-out loss | different adapters |")
    for name in names:
        print(row(name, found[name], found["alone"], options.steps, options.batch))
    for what, value in found.get("faults", {}).get("faults", {}).items():
        print(f"{what}: {value}")


if __name__ == "__main__":
    main()
