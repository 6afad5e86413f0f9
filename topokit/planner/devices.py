"""What compression costs on each kind of device.

Work is counted in passes: the time to multiply the trained parameters by a number, in place.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from topokit.errors import InputError
from topokit.network.strategies import COMPRESSOR

LAUNCH_SECONDS = 10e-6  # assumed, for one kernel on a GPU
GPU_BANDWIDTH = 1e12  # assumed, in bytes per second; a pass both reads and writes


class Device(NamedTuple):
    """The costs of one kind of device."""

    pass_seconds: float  # per byte
    hook_passes: Mapping[str | None, float]  # of topokit's hook, by its compressor
    bucket_seconds: float  # that the hook takes for each bucket, however small it is
    int8_passes: float  # of gossip in 8 bits
    launch_seconds: float
    caveat: str = ""


DEVICES = {
    # From the CPU time of two ranks with a transformer of 5 million parameters, as in `make bench NAME=step`.
    "cpu": Device(
        pass_seconds=1e-10, hook_passes={None: 4, COMPRESSOR: 9}, bucket_seconds=1.5e-3, int8_passes=3, launch_seconds=0
    ),
    # The budgets of the Triton kernels, which the tests enforce on an emulated device.
    "cuda": Device(
        pass_seconds=2 / GPU_BANDWIDTH,
        hook_passes={None: 1, COMPRESSOR: 6},
        bucket_seconds=16 * LAUNCH_SECONDS,
        int8_passes=6,
        launch_seconds=LAUNCH_SECONDS,
        caveat=(
            "never measured on a GPU: the costs of topokit's hook and of 8-bit gossip are counted on an emulated "
            f"device with Triton, at an assumed {1e6 * LAUNCH_SECONDS:g} us per launch; PyTorch's hooks and outer "
            "steps are charged the passes of a CPU"
        ),
    ),
}


def device_named(name: str) -> Device:
    """Return the costs of ``"cpu"`` or ``"cuda"``. An index, as in ``"cuda:0"``, is ignored."""
    kind = str(name).partition(":")[0]
    if kind not in DEVICES:
        raise InputError(f"the device is {name!r}; expected {' or '.join(DEVICES)}")
    return DEVICES[kind]
