"""Train language_model.py on four ranks, once with outer steps and once with DDP, and plot both losses.

python compare_language_model.py FOLDER RESULTS
"""

import re
import subprocess
import sys
from pathlib import Path

from matplotlib.figure import Figure

LINE = re.compile(r"step (\d+)  loss ([\d.]+)  (\d+) s  sent ([\d.]+) MB")


def train(folder, *options):
    """Launch four ranks, print their output, and return (steps, losses, seconds, megabytes)."""
    script = Path(__file__).with_name("language_model.py")
    ranks = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "4"]
    lines = []
    with subprocess.Popen([*ranks, script, folder, *options], stdout=subprocess.PIPE, text=True) as process:
        for line in process.stdout:
            print(line, end="", flush=True)
            lines.append(line)
    if process.returncode:
        sys.exit(process.returncode)
    return [list(map(float, column)) for column in zip(*LINE.findall("".join(lines)))]


def main():
    folder, results = sys.argv[1], Path(sys.argv[2])
    axes = (figure := Figure(figsize=(7, 4))).add_subplot(xlabel="steps", ylabel="validation loss")
    for name, options in (("DDP", ["--ddp"]), ("outer step every 30 steps", [])):
        print(f"\n{name}\n")
        steps, losses, seconds, sent = train(folder, "--steps", "300", *options)
        axes.plot(steps, losses, "o-", label=f"{name}: {sent[-1]:.1f} MB sent per rank, {seconds[-1]:.0f} s")
    axes.legend()
    results.mkdir(parents=True, exist_ok=True)
    figure.savefig(results / "losses.png", dpi=150, bbox_inches="tight")
    print(f"\nthe losses are in {results / 'losses.png'}")


if __name__ == "__main__":
    main()
