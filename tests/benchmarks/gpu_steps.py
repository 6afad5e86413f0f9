"""Time a step of simulated nodes beside loops by hand, as a part of `bench_gpu`."""

import gc
import sys
import traceback
import warnings
from argparse import Namespace
from itertools import product

from gpu_loops import CAPTURED_LOOPS, LR, MOMENTUM, ORDINARY_LOOPS, Nodes
from gpu_machine import start_device
from gpu_report import against_target, error_cell, print_header, print_row
from gpu_tasks import TASKS, Task
from gpu_timing import steps_in_stretch, time_loop, time_training

# The most that topokit's step should take, over that of the fastest loop of a kind
ORDINARY_TARGET, CAPTURED_TARGET = 0.5, 1.2
WAYS = ["topokit", *ORDINARY_LOOPS, *CAPTURED_LOOPS]


class Measurement:
    """The seconds of a step of one task, by way. A way that fails has an error instead."""

    def __init__(self, task: Task, nodes: int, device: str) -> None:
        self.task = task
        self.nodes = nodes
        self.device = device
        self.seconds: dict[str, float] = {}
        self.errors: dict[str, str] = {}
        self.engine = ""

    def add_loop(self, way: str, make_step) -> None:
        gc.collect()  # frees the graph of the previous way
        try:
            step = make_step(Nodes(self.task, self.nodes, self.device))
            self.seconds[way] = time_loop(step, self.device)
        except Exception as error:  # the other ways are still of use
            self._record_error(way, error)

    def add_topokit(self, gradients: str) -> None:
        gc.collect()
        stretch = steps_in_stretch(self.fastest(ORDINARY_LOOPS) or 1.0)
        settings = {"model": self.task.make_model, "data": self.task.datasets(self.nodes), "gradients": gradients}
        settings |= {"nodes": self.nodes, "batch_size": self.task.batch_size, "lr": LR, "momentum": MOMENTUM}
        try:
            self.seconds["topokit"], self.engine = time_training("ring", self.device, stretch, **settings)
        except Exception as error:
            self._record_error("topokit", error)

    def _record_error(self, way: str, error: Exception) -> None:
        traceback.print_exception(error)
        self.errors[way] = error_cell(error)

    def fastest(self, ways) -> float | None:
        return min((self.seconds[way] for way in ways if way in self.seconds), default=None)

    def time_cell(self, way: str) -> str:
        if way in self.seconds:
            return f"{1e3 * self.seconds[way]:.2f}"
        return self.errors.get(way, "")

    def ratio_cell(self, ways, target: float | None) -> str:
        fastest = self.fastest(ways)
        if fastest is None or "topokit" not in self.seconds:
            return ""
        ratio = self.seconds["topokit"] / fastest
        return f"{ratio:.2f}" if target is None else against_target(ratio, target)


def measure(options: Namespace) -> bool:
    is_emulated = options.device == "emulated"
    is_real_gpu = options.device == "cuda"
    names = options.tasks or (["mlp"] if is_emulated else list(TASKS))
    node_counts = options.nodes or ([4] if is_emulated else [16, 64])
    unknown = [name for name in names if name not in TASKS]
    if unknown:
        sys.exit(f"--tasks: there is no {', '.join(unknown)}; choose from {', '.join(TASKS)}")
    device = start_device(options.device)
    warnings.filterwarnings("ignore", "There is a performance drop")  # vmap by hand loops over some operators

    print("Milliseconds per step. The ratios compare topokit with the faster of two loops.")
    if is_real_gpu:
        print(f"Their targets are {ORDINARY_TARGET} and {CAPTURED_TARGET}.")
    print()
    print_header("task", "nodes", *WAYS, "over loop or vmap", "over a graph", "engine")
    loops = ORDINARY_LOOPS | CAPTURED_LOOPS if is_real_gpu else ORDINARY_LOOPS
    is_right = True
    for nodes, name in product(node_counts, names):
        measurement = Measurement(TASKS[name], nodes, device)
        for way, make_step in loops.items():
            measurement.add_loop(way, make_step)
        measurement.add_topokit(options.gradients)
        times = [measurement.time_cell(way) for way in WAYS]
        over_ordinary = measurement.ratio_cell(ORDINARY_LOOPS, ORDINARY_TARGET if is_real_gpu else None)
        over_captured = measurement.ratio_cell(CAPTURED_LOOPS, CAPTURED_TARGET)
        print_row(name, nodes, *times, over_ordinary, over_captured, measurement.engine)
        if measurement.errors:
            is_right = False
    return is_right
