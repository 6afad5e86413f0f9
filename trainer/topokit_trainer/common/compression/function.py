"""Use a user's function as a compressor. It returns what the receiver gets, and the bits that this would need."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import nullcontext
from inspect import signature
from math import ceil, inf
from numbers import Real

import torch
from torch import Tensor

from topokit.errors import InputError
from topokit_trainer.common.compression.plain import Cast
from topokit_trainer.common.messages import warn
from topokit_trainer.common.mixing.finite import finite_rows
from topokit_trainer.common.seeding import generator_states, import_with_fixed_seed, seeded_global_rngs
from topokit_trainer.common.specs import name_of_function

EXAMPLE = "as in `return x.sign() * x.abs().mean(), x.numel() + 32`"
# The changes of a model are small, and some functions, such as signs without a scale, contract only larger values.
SMALL_SCALE = 1e-3
MIN_SAMPLED_VALUES = 1024  # a contraction is believed after this many random values,
MAX_SAMPLES = 32  # and its absence after this many random tensors


class CompressorFunction:
    """The user's function ``package.module:name``, as a `CompressorFactory`. Call `check` before the first round.

    Attributes
    ----------
    is_random : bool
        Whether the function takes a generator, or `check` has seen it draw from a global one.
    """

    def __init__(self, path: str, option: str) -> None:
        self.name = f"the compressor {name_of_function(path)}"
        self._function = import_with_fixed_seed(path, option)
        if not callable(self._function) or isinstance(self._function, type):
            raise InputError(f"{option} {path} must be a function or a callable object, not {self._function!r}")
        self._takes_generator = self._check_signature()
        self._uses_global_generators = False
        self._has_warned = False
        self.is_random = self._takes_generator

    def _check_signature(self) -> bool:
        """Raise `InputError` if the function needs further arguments. Return whether it takes a generator."""
        function = self._function
        try:
            accepted = signature(function.forward if isinstance(function, torch.nn.Module) else function)
        except ValueError:  # compiled functions have no signature
            return False
        keywords = {"generator": None} if "generator" in accepted.parameters else {}
        try:
            accepted.bind(None, **keywords)
        except TypeError as error:
            raise InputError(
                f"{self.name} must take a tensor and optionally `generator`, and have defaults for all other "
                f"parameters: {error}"
            ) from None
        return bool(keywords)

    def __call__(self, shape: Sequence[int], dtype: torch.dtype) -> FunctionCompressor:
        """Return the compressor for one shape and dtype."""
        return FunctionCompressor(shape, dtype, self)

    def compress(self, x: Tensor, seed: int) -> tuple[Tensor, float]:
        """Call the function with a copy of `x`, and return its validated result."""
        keywords = {}
        if self._takes_generator:
            keywords["generator"] = torch.Generator(x.device).manual_seed(seed)
        # Seeding the global generators takes longer than most functions do.
        with seeded_global_rngs(seed + 1, x.device) if self._uses_global_generators else nullcontext():
            result = self._function(x.clone(memory_format=torch.contiguous_format), **keywords)
        if not isinstance(result, tuple | list) or len(result) != 2 or not isinstance(result[0], Tensor):
            raise InputError(f"{self.name} returned {_describe(result)}; return a tensor and its bits, {EXAMPLE}")
        values, bits = result
        if values.shape != x.shape or values.layout != torch.strided or not values.is_floating_point():
            raise InputError(
                f"{self.name} got {_describe(x)}, and returned {_describe(values)}; return what the receiver gets "
                "after decoding: a dense floating-point tensor of the same shape"
            )
        if isinstance(bits, Tensor) and bits.numel() == 1:
            bits = bits.item()
        if not isinstance(bits, Real) or not 0 <= float(bits) < inf:
            raise InputError(
                f"{self.name} returned {_describe(bits)} as its bits; return a finite number of at least 0, {EXAMPLE}"
            )
        return values.to(x), float(bits)

    @torch.no_grad()
    def check(self, kinds: Iterable[tuple[torch.Size, torch.dtype]], device: torch.device, *, warns: bool) -> None:
        """Try random tensors of each shape and dtype. Raise for a wrong result, and warn if one does not contract."""
        tried = [(shape, dtype) for shape, dtype in dict.fromkeys(kinds) if shape.numel()]
        with seeded_global_rngs(0, device):
            before = generator_states(device)
            faults = [self._describe_missing_contraction(shape, dtype, device) for shape, dtype in tried]
            if generator_states(device) != before:
                self._uses_global_generators = self.is_random = True
        if warns and any(faults):
            warn(
                f"{self.name} does not contract: {next(filter(None, faults))}. Unless this is below 1, the nodes may "
                "diverge or never agree. Scale the result to fit x; divide an unbiased compressor by 1 plus this ratio"
            )

    def _describe_missing_contraction(self, shape: torch.Size, dtype: torch.dtype, device: torch.device) -> str:
        for scale in (1.0, SMALL_SCALE):
            ratio = self._relative_error(shape, dtype, device, scale)
            only_drops_small_values = ratio == 1 and scale == SMALL_SCALE  # they are sent once they have added up
            if ratio >= 1 and not only_drops_small_values:
                return (
                    f"|x - C(x)|^2 / |x|^2 is {ratio:.3g} for random tensors of shape {tuple(shape)} and standard "
                    f"deviation {scale:g}"
                )
        return ""

    def _relative_error(self, shape: torch.Size, dtype: torch.dtype, device: torch.device, scale: float) -> float:
        """Estimate E ||x - C(x)||^2 / E ||x||^2 for Gaussian tensors."""
        generator = torch.Generator().manual_seed(0)
        squared_error = squared_norm = 0.0
        for sample in range(1, MAX_SAMPLES + 1):
            x = torch.randn(shape, generator=generator, device="cpu").mul_(scale).to(device, dtype)
            values, _ = self.compress(x, seed=sample)
            if not values.isfinite().all():
                raise InputError(f"{self.name} returned NaN or Inf for {_describe(x)}, whose values were finite")
            squared_error += float((x - values).float().square_().sum())
            squared_norm += float(x.float().square_().sum())
            if squared_error < squared_norm and sample * shape.numel() >= MIN_SAMPLED_VALUES:
                break
        return squared_error / squared_norm

    def warn_of_nonfinite_result(self) -> None:
        """Warn once that a result was dropped."""
        if not self._has_warned:
            self._has_warned = True
            warn(f"{self.name} returned NaN or Inf for a finite tensor; zeros are sent in place of such results")


class FunctionCompressor(Cast):
    """Applies a function to each row, and sends its results in full. Receivers therefore never call the function."""

    def __init__(self, shape: Sequence[int], dtype: torch.dtype, function: CompressorFunction) -> None:
        super().__init__(shape, dtype, dtype)
        self.contraction = 0.0  # no bound is known
        self.random = function.is_random
        self._function = function

    def encode(self, x: Tensor, draws: Sequence[int]) -> Tensor:
        """Return the bytes of the function's results, and set `declared_sizes`."""
        results = x.clone(memory_format=torch.contiguous_format)
        self.declared_sizes = [self.size] * len(x)
        # The function sees no NaN or Inf. Such rows are sent unchanged, so that a diverged run shows as one.
        rows = [row for row, (is_finite,) in enumerate(finite_rows([x]).tolist()) if is_finite]
        for row in rows:
            tensor = self._in_own_shape(results[row])
            values, bits = self._function.compress(tensor, draws[row])
            tensor.copy_(values)
            self.declared_sizes[row] = ceil(bits / 8)  # built-in compressors also fill each tensor's last byte
        is_finite = finite_rows([results]).flatten().tolist()
        for row in rows:
            if not is_finite[row]:  # it would stay in all copies of the public estimate
                results[row] = 0
                if x[row].any():  # many functions divide by the norm, and C(0) is 0 for every contraction
                    self._function.warn_of_nonfinite_result()
        return results.view(torch.uint8)

    def _in_own_shape(self, row: Tensor) -> Tensor:
        if self.strides is None:
            return row.view(self.shape)
        return row.as_strided(self.shape, self.strides)


def _describe(value: object) -> str:
    if isinstance(value, Tensor):
        sparse = "" if value.layout == torch.strided else "sparse "
        return f"a {sparse}tensor of shape {tuple(value.shape)} in {str(value.dtype).removeprefix('torch.')}"
    if isinstance(value, tuple | list):
        return f"({', '.join(type(item).__name__ for item in value[:4])})"
    if isinstance(value, Real | None):
        return str(value)
    return f"a value of type {type(value).__name__}"
