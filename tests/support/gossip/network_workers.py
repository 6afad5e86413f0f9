"""What ranks do on hosts behind firewalls, and in sites."""

from collections.abc import Callable
from itertools import takewhile
from tempfile import TemporaryDirectory
from typing import Any

import torch
from torch import nn

from topokit.planner import Plan, plan
from topokit.schedule import Schedule
from topokit_trainer import TrainConfig, Trainer
from topokit_trainer.runner.ranks.measure import MeasureSettings, measure
from topokit_trainer.runner.ranks.process_group import open_world

CPU = TrainConfig(device="cpu")
TASK: dict[str, Any] = {"steps": 200, "eval_every": 200, "batch_size": 16, "device": "cpu", "checkpoint_every": 0}


def measure_plan_train() -> tuple[Any, Plan, float]:
    """Return the measurement, the best plan for all hosts, and its loss."""
    with open_world(CPU) as world:
        found = measure(world, MeasureSettings(repeats=1, size=20_000))
        plans = plan(world.size, network=found.network, message_bytes="104kB", step_seconds="100s")
        best = next(one for one in plans.plans if one.schedule.nodes == world.size)
        config = TrainConfig(algorithm=best.algorithm, **best.options, **TASK)
        return found, best, Trainer(best.schedule, config, world).run().final["loss"]


def connections_after(schedule: Schedule, config: TrainConfig) -> tuple[float, set[str]]:
    """Train; return the loss, and the last byte of each address that the kernel has a connection to."""
    with open_world(config) as world:
        loss = Trainer(schedule, config, world).run().final["loss"]
        with open("/proc/thread-self/net/tcp") as table:
            peers = {words[2][:2] for words in map(str.split, table) if words[3] == "01"}
        world.barrier()
    return loss, peers


def names_of(one: Plan, model: nn.Module) -> dict[str, Any]:
    """Run the lines that a plan prints for the time before the loop; return the names that they define."""
    names = {"model": model, "device": torch.device("cpu")}
    with TemporaryDirectory() as folder:
        one.schedule.save(file := f"{folder}/plan.json")
        before = takewhile(lambda line: not line.startswith(("mixer.", "for ")), one.script_lines(file))
        # The worker has its process group already.
        exec("\n".join(line for line in before if not line.startswith("init_process_group")), names)
    return names


def loop_of(one: Plan, model: nn.Module, inputs: torch.Tensor, lr: float = 1e-4) -> Callable[[int], None]:
    """Run the lines that a plan prints for a loop of one's own; return a step of that loop."""
    return _step_of(one, names_of(one, model), model, inputs, lr)


def _step_of(
    one: Plan, names: dict[str, Any], model: nn.Module, inputs: torch.Tensor, lr: float
) -> Callable[[int], None]:
    lines = one.script_lines()
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)

    def run_line(place: str) -> None:
        exec("\n".join(line for line in lines if f"# in the loop, {place}" in line), names)

    def step(_: int) -> None:
        optimizer.zero_grad()
        run_line("before the forward pass")
        names.get("forward", names["model"])(inputs).square().mean().backward()
        run_line("between the backward pass and optimizer.step()")
        optimizer.step()
        run_line("after optimizer.step()")

    return step


def weights_after_lines(one: Plan) -> list[list[float]]:
    """Train on this rank's own inputs with the lines of a plan, and then without; return both sets of weights."""
    weights = []
    with open_world(CPU) as world:
        inputs = torch.randn(4, 8, generator=torch.Generator().manual_seed(world.rank))
        for each in (one, Plan()):
            torch.manual_seed(0)
            model = nn.Sequential(*(nn.Linear(8, 8) for _ in range(3)))
            names = names_of(each, model)
            step = _step_of(each, names, model, inputs, 0.01)
            for number in range(60):
                step(number)
            if "mixer" in names:  # gloo closes a connection if the buffers of an overlapped exchange are freed
                names["mixer"].wait_for_messages()
            weights.append(nn.utils.parameters_to_vector(model.parameters()).tolist())
        world.barrier()
    return weights


def weight_after(one: Plan) -> float:
    """Train weights of 1 until the first exchange, on the input rank + 1; return one of them."""
    with open_world(CPU) as world:
        model = nn.Linear(1, 2, bias=False)
        nn.init.ones_(model.weight)
        step = loop_of(one, model, torch.tensor([[world.rank + 1.0]]), 0.01)
        for number in range(one.method.local_steps):
            step(number)
        weight = model(torch.ones(1, 1))[0, 0].item()
        world.barrier()
    return weight
