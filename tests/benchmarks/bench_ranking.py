"""Seconds of ``topokit design --for training``, including the start of Python.

OMP_NUM_THREADS=1 python tests/benchmarks/bench_ranking.py
"""

import subprocess
import sys
import time

if __name__ == "__main__":
    for nodes in (100, 1000):
        command = [sys.executable, "-m", "topokit_cli", "design", "--nodes", str(nodes), "--for", "training"]
        start = time.perf_counter()
        subprocess.run(command, check=True, capture_output=True)
        print(f"{nodes:5} nodes {time.perf_counter() - start:6.1f} s", flush=True)
