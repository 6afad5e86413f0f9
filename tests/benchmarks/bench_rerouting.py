"""A link falls to a tenth of its rate in mid-run: how soon do the trees of the exact mean avoid it?

Each site is a network namespace. A run without a links file is compared with one that has the slow link from the start,
and a links file that says so. The time of an exchange is that of the slowest site. It needs root on Linux,
and about two minutes.
"""

import argparse
import sys
import tempfile
import time
import warnings
from itertools import permutations
from pathlib import Path

import torch

sys.path.insert(0, str(Path(__file__).parents[1]))

from topokit.network import Host, Link, Network
from topokit_cli.main import main as topokit
from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.elastic.quorum.log import read_log

from support.elastic.sites import processes
from support.processes.hosts import Pair, _call, _enter, network_hosts

NUMBERS = 1 << 16  # 256 KiB of float32; links are slow, so that the load of the processor hardly matters
FALLS_AFTER = 3  # rounds
WITHIN = 5  # rounds after the fall
TARGET = 1.3
# The number of sites, the bits per second of each site's network card, and those of each link.
SCENARIOS = {"cards": (3, 2e6, 2e6), "links": (4, 100e6, 0.8e6)}


def train(host, rounds, slow_down, options):
    """Be one site. `slow_down` has the commands that throttle its link, which it runs after `FALLS_AFTER` rounds."""
    _enter(host)
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", "this elastic run is neither encrypted")  # only these namespaces reach it
    model = torch.nn.Linear(NUMBERS, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with ElasticMixer(model, "tree-packing", state=[], every=1, outer="average", timeout=60, **options) as mixer:
        while mixer.step < rounds:
            if mixer.step == FALLS_AFTER and slow_down:
                _call(*slow_down)
            model.weight.grad = torch.randn_like(model.weight)
            optimizer.step()
            mixer.mix()


def serve(host, address):
    _enter(host)
    topokit(["lighthouse", "--bind", address, "--heartbeat-timeout", "60"])


def rates_of(sites, link, slow):
    """Return the bits per second of each link; with `slow`, that between the sites 1 and 2 has a tenth."""
    return {pair: link / 10 if slow and set(pair) == {1, 2} else link for pair in permutations(range(sites), 2)}


def links_file(sites, card, link):
    hosts = tuple(Host(f"s{k}", (k,), card / 8, card / 8) for k in range(sites))
    return Network(hosts, tuple(Link(*pair, rate / 8) for pair, rate in rates_of(sites, link, slow=True).items()))


def throttle(target, rate):
    """Return the command that changes the token bucket of the link to a host."""
    place = f"dev eth0 parent 1:{0x100 + target:x}"
    return f"tc qdisc change {place} tbf rate {rate:.0f}bit burst 4096 limit 8000000".split()


def run(folder, scenario, rounds, informed):
    """Return the seconds of each exchange."""
    sites, card, link = SCENARIOS[scenario]
    pairs = [Pair(*pair, rate) for pair, rate in rates_of(sites, link, slow=informed).items()]
    address = f"10.77.0.{sites + 1}:29510"
    links = links_file(sites, card, link) if informed else None
    with network_hosts([card] * sites + [1e9], pairs=pairs) as hosts, processes() as start:
        start(serve, hosts.names[sites], address)
        running = []
        for k in range(sites):
            options = {"site": f"s{k}", "lighthouse": address, "min_sites": sites, "log": folder, "links": links}
            slow_down = throttle(3 - k, link / 10) if k in (1, 2) and not informed else None
            running.append(start(train, hosts.names[k], rounds, slow_down, options))
        deadline = time.monotonic() + 150
        for process in running:
            process.join(max(0, deadline - time.monotonic()))
        assert [process.exitcode for process in running] == [0] * sites
    # The reports of a quorum describe the exchange of the quorum before.
    return [max(report.exchange_seconds for report in entry.reports) for entry in read_log(folder)[2:]]


def compare(folder, scenario):
    """Print both runs, and return whether the target is met."""
    knowing = run(folder / "informed", scenario, 4, informed=True)
    informed = min(knowing)
    seconds = run(folder / "adapting", scenario, FALLS_AFTER + WITHIN + 1, informed=False)
    topokit(["sites", str(folder / "adapting"), "--save-links", str(folder / "links.csv")])
    print((folder / "links.csv").read_text())
    after = seconds[FALLS_AFTER:]
    ratio = max(after[WITHIN - 1 :]) / informed
    print(f"{scenario}: seconds of trees that knew it", *(f"{value:.2f}" for value in knowing))
    print(f"{scenario}: seconds before the fall", *(f"{value:.2f}" for value in seconds[:FALLS_AFTER]))
    print(f"{scenario}: seconds after the fall ", *(f"{value:.2f}" for value in after))
    print(f"{scenario}: from round {WITHIN} on, at most {ratio:.2f} times the {informed:.2f} s of trees that knew it")
    return ratio <= TARGET


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scenario", choices=SCENARIOS, help="what limits the rates; default: both")
    chosen = parser.parse_args().scenario
    with tempfile.TemporaryDirectory() as name:
        met = [compare(Path(name, scenario), scenario) for scenario in SCENARIOS if chosen in (None, scenario)]
    sys.exit(0 if all(met) else f"the target of {TARGET} is missed")


if __name__ == "__main__":
    main()
