"""CPU time to read the links of 316 hosts, as a multiple of that of `pandas.read_csv`. It takes half a minute.

python tests/benchmarks/bench_links_file.py [--hosts N] [--turns N]

pandas only splits the file and converts its numbers. topokit also checks it, and creates an object for each link.
"""

import argparse
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median

import numpy as np
import pandas as pd

from topokit.network import Network


def write_files(folder: Path, hosts: int) -> dict[Path, dict[str, object]]:
    """Write the same pairs in several forms. Return the arguments that pandas needs for each file."""
    random = np.random.default_rng(0)
    names = np.array([f"host-{k}" for k in range(hosts)])
    source, target = np.nonzero(~np.eye(hosts, dtype=bool))
    rates = random.uniform(10, 10_000, len(source))
    times = random.uniform(0.1, 200, len(source))
    exact = pd.DataFrame(
        {"source": names[source], "target": names[target], "bandwidth_mbps": rates, "latency_ms": times}
    )
    table = exact.round(2)
    table.to_csv(folder / "rounded.csv", index=False)
    exact.to_csv(folder / "all-digits.csv")
    table.assign(source=source, target=target).to_csv(folder / "numbered.tsv", sep="\t", index=False)
    table.to_csv(folder / "semicolons.csv", sep=";", decimal=",", index=False)
    cloud = table.rename(columns={"source": "src_region", "target": "dst_region", "latency_ms": "avg RTT [ms]"})
    cloud.insert(2, "tier", "premium")
    cloud.loc[random.random(len(cloud)) < 0.02, "bandwidth_mbps"] = np.nan
    cloud.to_csv(folder / "cloud-with-failures.csv", index=False)
    Network.load(folder / "rounded.csv").save(folder / "saved.csv")
    matrix = table.pivot(index="source", columns="target", values="bandwidth_mbps")
    matrix.rename_axis("Mbit/s").to_csv(folder / "matrix.csv")
    arguments = {
        "numbered.tsv": {"sep": "\t"},
        "semicolons.csv": {"sep": ";", "decimal": ","},
        "saved.csv": {"skiprows": hosts + 2},
    }
    return {file: arguments.get(file.name, {}) for file in sorted(folder.iterdir())}


def cpu_seconds(read: Callable[[], object]) -> float:
    """Time a call, without freeing its result."""
    start = time.process_time()
    result = read()
    seconds = time.process_time() - start
    del result
    return seconds


def main() -> None:
    """Print a line for each file."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hosts", type=int, default=316)
    parser.add_argument("--turns", type=int, default=5, help="medians are over so many (%(default)s)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        for file, arguments in write_files(Path(folder), options.hosts).items():
            ours, theirs = [], []
            for _ in range(options.turns):
                ours.append(cpu_seconds(partial(Network.load, file)))
                theirs.append(cpu_seconds(partial(pd.read_csv, file, **arguments)))
            ratio = median(np.divide(ours, theirs))
            print(f"{file.name:24}{median(ours):7.3f} s   pandas{median(theirs):7.3f} s{ratio:7.1f} times", flush=True)


if __name__ == "__main__":
    main()
