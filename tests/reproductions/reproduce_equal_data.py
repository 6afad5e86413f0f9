"""Does the correction of the drift do harm if all nodes have the same distribution of data?

Eight simulated nodes train a CNN on Fashion-MNIST, and a GPT on the texts in --text, with and without the correction.
The rate is tuned for each, on held-out data and with the first seed. It takes about 20 minutes on one core.
"""

import argparse
from functools import cache
from math import inf
from statistics import mean

from topokit_trainer import train

TASKS = {
    "CNN": {"model": "lenet-5", "data": "fashion-mnist", "batch_size": 16, "steps": 300},
    "GPT": {"model": "gpt", "data": "text:32", "batch_size": 4, "steps": 200},
}
OPTIMIZERS = {"SGD": {"optimizer": "sgd", "momentum": 0.9}, "AdamW": {"optimizer": "adamw"}}
FIRST_RATES = {("CNN", "SGD"): 0.1, ("CNN", "AdamW"): 0.008, ("GPT", "SGD"): 0.4, ("GPT", "AdamW"): 0.008}
COMMON = {"nodes": 8, "lr_schedule": "cosine", "warmup": 20, "validate": True, "average_only": True, "device": "cpu"}
SEEDS = (0, 1)


def tuned_losses(settings, rate):
    """Double or halve the rate while that helps. Return the best rate, and the averaged model's test losses at it."""

    @cache
    def final(lr, seed):
        return train("one-peer-exponential", lr=lr, seed=seed, eval_every=settings["steps"], **COMMON, **settings).final

    while True:
        best = min((rate, rate / 2, rate * 2), key=lambda lr: final(lr, SEEDS[0]).get("validation_loss") or inf)
        if best == rate:
            return rate, [final(rate, seed)["loss"] for seed in SEEDS]
        rate = best


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--text", required=True, help="a folder of .txt or .md files")
    text = parser.parse_args().text
    for (task, optimizer), first_rate in FIRST_RATES.items():
        settings = TASKS[task] | OPTIMIZERS[optimizer]
        if task == "GPT":
            settings["data_path"] = text
        for correct_drift in (False, True):
            rate, losses = tuned_losses(settings | {"correct_drift": correct_drift}, first_rate)
            by_seed = ", ".join(f"{loss:.4f}" for loss in losses)
            print(f"{task}, {optimizer}, {correct_drift=}: {mean(losses):.4f} ({by_seed}) at {rate:g}", flush=True)


if __name__ == "__main__":
    main()
