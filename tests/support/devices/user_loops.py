"""Models, loops and oracles for the scripts of `user_rounds`, `user_optimizers` and `user_graphs`, on four ranks.

A script yields checks instead of asserting, so that the ranks stay in step after a miss and can run the next script.
Nothing here waits for the GPU during training, because that would hide races.
"""

import gc
import warnings
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh

from topokit_trainer.gossip import GossipMixer, init_process_group

from support.devices.gpus import REAL_GPUS
from support.gossip.workers import rank

RANKS = 4
LR = 2.0**-4  # a power of two, so that a step of SGD has the same bits on all devices
ROUNDING = 2e-6  # of a round in float32, relative to the largest weight
CYCLES_PER_MILLISECOND = 1_700_000
Batch = tuple[Tensor, Tensor]


class Check(NamedTuple):
    claim: str
    holds: bool


def at_most(name: str, value: float, limit: float) -> Check:
    return Check(f"{name}, {value:.2e}, is at most {limit:.2g}", bool(value <= limit))


def equal(name: str, found: Any, expected: Any) -> Check:
    return Check(f"{name}, {found}, equals {expected}", found == expected)


def close(name: str, found: np.ndarray, expected: np.ndarray, limit: float, start: Any = 0.0) -> Check:
    """Compare two arrays, relative to the distance of the expected one from `start`."""
    error = np.linalg.norm(found - expected) / np.linalg.norm(expected - start)
    return at_most(f"the error of {name}", error, limit)


def run_scripts(backend: str, scripts: list[Callable[[], Iterator[Check]]]) -> dict[str, list[Check]]:
    """Return this rank's checks, by the name of the script."""
    init_process_group(backend)
    cpu_group()
    torch.backends.cudnn.allow_tf32 = False  # for products of matrices, it is off by default
    warnings.filterwarnings("error", ".*Triton cannot be used")  # the fallback would hide a kernel that fails
    checks = {}
    for script in scripts:
        checks[script.__name__] = list(script())
        torch.cuda.synchronize()
        gc.collect()  # ends the script's mixers
    dist.barrier(cpu_group())
    return checks


# Values of all ranks


@cache
def cpu_group() -> dist.ProcessGroup:
    return dist.new_group(backend="gloo")


@cache
def cpu_mesh() -> DeviceMesh:
    """Return a mesh for models on the CPU, for which NCCL's default group has no backend."""
    return DeviceMesh.from_group(dist.new_group(backend="gloo"), "cpu")


def from_all_ranks(value: Any) -> list[Any]:
    values = [None] * RANKS
    dist.all_gather_object(values, value, group=cpu_group())
    return values


def as_array(tensor: Tensor) -> np.ndarray:
    return tensor.detach().cpu().double().numpy()


def gathered(tensor: Tensor) -> np.ndarray:
    return np.stack(from_all_ranks(as_array(tensor)))


def same_on_all_ranks(name: str, tensor: Tensor) -> Check:
    values = gathered(tensor)
    return at_most(f"the ranks' difference in {name}", np.abs(values - values[0]).max(), 0)


# Models and data


class Layers(nn.Sequential):
    def forward(self, x: Tensor) -> Tensor:  # `Module.compile` may skip a forward method of PyTorch itself
        for layer in self:
            x = layer(x)
        return x


def mlp(device: str = "cuda") -> nn.Module:
    torch.manual_seed(0)
    return Layers(nn.Linear(33, 48), nn.Tanh(), nn.Linear(48, 35), nn.Tanh(), nn.Linear(35, 10)).to(device)


def weights_of(model: nn.Module) -> Tensor:
    """Return a copy of all parameters as one vector on the GPU, or on the CPU if the model begins there."""
    device = next(model.parameters()).device
    return torch.cat([parameter.detach().flatten().to(device) for parameter in model.parameters()])


def initial_weights() -> np.ndarray:
    return as_array(weights_of(mlp("cpu")))


def noise(*shape: int, seed: int) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def batches(steps: int, device: str = "cuda", shape: tuple[int, ...] = (33,)) -> list[Batch]:
    """Return this rank's batches. Each rank has its own classes."""
    labels = torch.arange(16) % 3 + 2 * rank()
    inputs = noise(steps, 16, *shape, seed=rank())
    return [(x.to(device), labels.to(device)) for x in inputs]


def cross_entropy(model: nn.Module, batch: Batch) -> Tensor:
    inputs, labels = batch
    return nn.functional.cross_entropy(model(inputs).float(), labels)


def slopes(steps: int, seed: int) -> Tensor:
    """Return gradients for `linear_loss`. They do not depend on the weights, so rounding errors cannot grow."""
    size = len(initial_weights())
    return (noise(steps, size, seed=50 + seed) + noise(1, size, seed=90 + seed)) / 8


def linear_loss(model: nn.Module, slope: Tensor) -> Tensor:
    return (nn.utils.parameters_to_vector(model.parameters()) * slope).sum()


# Training


def sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=LR, momentum=0.9)


def adamw(model: nn.Module, **options: Any) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), lr=2.0**-8, **options)


def take_step(optimizer: torch.optim.Optimizer, loss: Tensor) -> None:
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def delay_gpu(milliseconds: float = 10) -> None:
    """Queue a slow kernel, so that the host runs ahead. The emulated device finds races without it."""
    if REAL_GPUS:
        torch.cuda._sleep(int(milliseconds * CYCLES_PER_MILLISECOND))


def delay_one_gpu(step: int) -> None:
    """Let the ranks take turns in being the slowest."""
    delay_gpu(30 if step % RANKS == rank() else 2)


class Rounds:
    """The weights before and after each round of a mixer."""

    def __init__(self, mixer: GossipMixer, read_weights: Callable[[], Tensor]) -> None:
        self.mixer = mixer
        self.read_weights = read_weights
        self.before: list[Tensor] = []
        self.after: list[Tensor] = []

    def record_before(self) -> None:
        self.before.append(self.read_weights())

    def record_after(self) -> None:
        self.after.append(self.read_weights())

    def mix(self) -> None:
        self.record_before()
        self.mixer.mix()
        self.record_after()

    def compare_with_matrices(self, limit: float = ROUNDING) -> Iterator[Check]:
        """Compare each round with W @ X in float64, relative to the largest weight."""
        before = gathered(torch.stack(self.before))
        after = gathered(torch.stack(self.after))
        matrices = [self.mixer.schedule.round(step).to_dense() for step in range(len(self.before))]
        expected = np.einsum("tij,jtk->itk", matrices, before)
        scale = np.abs(before).max()
        yield at_most("the error of the rounds", np.abs(after - expected).max() / scale, limit)
        change = np.abs(expected - before).max() / scale
        yield Check(f"the rounds' change, {change:.1e}, is far above the tolerance", change > 5 * limit)


def train_and_mix(model: nn.Module, schedule: Any, data: list[Batch]) -> Rounds:
    optimizer = sgd(model)
    rounds = Rounds(GossipMixer(model, schedule), lambda: weights_of(model))
    for batch in data:
        delay_gpu()
        take_step(optimizer, cross_entropy(model, batch))
        rounds.mix()
    return rounds


def compare_with_cpu(train: Callable[[nn.Module, str, DeviceMesh | None], None], limit: float) -> Check:
    """Call ``train(model, device, mesh)`` on both devices, and compare the changes of the weights."""
    on_gpu = mlp("cuda")
    train(on_gpu, "cuda", None)
    on_cpu = mlp("cpu")
    train(on_cpu, "cpu", cpu_mesh())
    found = as_array(weights_of(on_gpu))
    expected = as_array(weights_of(on_cpu))
    return close("the GPU's weights", found, expected, limit, start=initial_weights())
