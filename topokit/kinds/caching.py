"""A cache for small results that take long to compute, and depend only on a schedule's rounds."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Hashable
from functools import wraps
from typing import Any, Concatenate, ParamSpec, TypeVar

from topokit.kinds.kind import Kind, round_definition
from topokit.matrix import MixingMatrix

MAX_CACHED_RESULTS = 4096
MAX_HASHED_ROUNDS = 3000  # a longer trace can take more time to hash than to simulate
RESULT_CACHE: dict[Hashable, Any] = {}

Arguments = ParamSpec("Arguments")
Result = TypeVar("Result")


def cached_by_rounds(
    function: Callable[Concatenate[Kind, Arguments], Result],
) -> Callable[Concatenate[Kind, Arguments], Result]:
    """Compute a function once for equal rules, such as those that the runs of a sweep load from one file.

    The other arguments must be hashable, and the result immutable. The cache keeps no rule alive.

    Examples
    --------
    >>> from topokit import design
    >>> show_size = cached_by_rounds(lambda rule: print(rule.nodes))
    >>> for nodes in (4, 5, 4):
    ...     show_size(design("ring", nodes).rule)
    4
    5
    """

    @wraps(function)
    def cached(rule: Kind, /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
        if not rule.can_be_saved or (rule.without_failures.period or 0) > MAX_HASHED_ROUNDS:
            return function(rule, *args, **kwargs)
        key = (function, _hash_rule(rule), args, tuple(kwargs.items()))
        result: Result
        if key in RESULT_CACHE:
            result = RESULT_CACHE[key]
            return result
        result = function(rule, *args, **kwargs)
        if len(RESULT_CACHE) >= MAX_CACHED_RESULTS:
            RESULT_CACHE.clear()
        RESULT_CACHE[key] = result
        return result

    return cached


def _hash_rule(rule: Kind) -> bytes:
    content = (type(rule), rule.nodes, rule.mixing, rule.content(_hash_round))
    return hashlib.sha256(repr(content).encode()).digest()


def _hash_round(W: MixingMatrix) -> dict[str, Any]:
    """Hash the bytes of the arrays, which is much faster than writing them as text, as the content hash does."""
    digest = hashlib.sha256()
    for array in (W.target, W.source, W.weight, W.numerator, W.denominator):
        if array is not None:
            digest.update(array.tobytes())
    return {"entries": digest.digest()} | round_definition(W)
