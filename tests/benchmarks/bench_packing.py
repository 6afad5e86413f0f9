"""Time of encoding, and of decoding and adding, each compressed form in units of a plain copy of the row; and bytes.

    OMP_NUM_THREADS=1 python tests/benchmarks/bench_packing.py [--columns 5000000] [--json]

A link of r bytes a second takes 4 d / r for d uncompressed numbers, and as much less as there are fewer bytes; the time
of packing comes on top.
"""

from collections.abc import Sequence
from functools import partial
from itertools import count
from typing import Any

import torch
from timing import in_turns, options, over, show

from topokit_trainer.common.compression import make_compressor

COMPRESSORS = (
    "identity", "bf16", "fp16", "sign", "qsgd:1", "qsgd:4", "qsgd:15", "top-k:0.001", "top-k:0.01", "top-k:0.1",
    "top-k:0.01+sign", "top-k:0.1+sign", "top-k:0.01+qsgd:4", "rand-k:0.01", "rand-k:0.1", "low-rank:1",
)  # fmt: skip


def measure(text: str, columns: int, device: str, turns: int) -> dict[str, Any]:
    """Pack one row of float32; low rank takes it for a matrix of 1,000 columns."""
    x = torch.randn(1, columns, generator=torch.Generator().manual_seed(0)).to(device)
    target, copied, draws = torch.zeros_like(x), torch.empty_like(x), count()
    compressor = make_compressor(text)((columns // 1000, 1000), torch.float32)
    subjects = {
        "copy": partial(copied.copy_, x),
        "encode": lambda: compressor.encode(x, [next(draws)]),
        "add": partial(compressor.add_, target, None, compressor.encode(x, [0]), [0]),
    }
    times = in_turns(subjects, turns, device=device)
    return {
        "compressor": text,
        "encode over a copy": over(times, "encode", "copy"),
        "add over a copy": over(times, "add", "copy"),
        "bytes": compressor.size,
        "times fewer": 4 * columns / compressor.size,
    }


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options(__doc__, turns=11)
    parser.add_argument("--columns", type=int, default=5_000_000, help="length of the row, in thousands (%(default)s)")
    parser.add_argument("--device", default="cpu")
    given = parser.parse_args(arguments)
    show([measure(text, given.columns, given.device, given.turns) for text in COMPRESSORS], given.json)


if __name__ == "__main__":
    main()
