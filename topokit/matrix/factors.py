"""Integer factorisation, used by topologies and proofs."""

from __future__ import annotations

from functools import lru_cache
from math import isqrt, prod

from topokit.errors import InputError


@lru_cache(maxsize=1024, typed=True)  # every proof tests the same numbers for primes
def prime_factors(number: int) -> tuple[int, ...]:
    """Return the prime factors of a positive integer in ascending order, with multiplicity."""
    factors = []
    candidate = 2
    while candidate * candidate <= number:
        while number % candidate == 0:
            factors.append(candidate)
            number //= candidate
        candidate += 1
    if number > 1:
        factors.append(number)
    return tuple(factors)


def divisors(number: int) -> list[int]:
    """Return the divisors above 1, in ascending order."""
    small_divisors = [d for d in range(1, isqrt(number) + 1) if number % d == 0]
    return sorted({*small_divisors, *(number // d for d in small_divisors)})[1:]


def floor_log(number: int, base: int) -> int:
    """Return floor(log_base number) in integer arithmetic, as floating-point logarithms can round down wrongly."""
    if number < base:
        return 0
    return 1 + floor_log(number // base, base)


def largest_smooth_divisor(number: int, largest: int) -> int:
    """Return the largest divisor of a number that has no prime factor above a bound."""
    return prod(p for p in prime_factors(number) if p <= largest)


def shortest_factorisation(number: int, largest: int) -> tuple[int, ...]:
    """Write a number as the product of as few factors from 2 to `largest` as possible, in ascending order.

    Among the shortest products it returns the one with the smallest sum, which in a hyper-hypercube means the fewest
    messages. Dividing by the largest possible factor first would not work: 216 = 8 * 3 * 3 * 3 = 6 * 6 * 6.
    """
    candidates = divisors(number)
    best: dict[int, tuple[int, ...]] = {1: ()}
    for divisor in candidates:
        products = [
            tuple(sorted((*best[divisor // factor], factor)))
            for factor in candidates
            if factor <= largest and divisor % factor == 0 and divisor // factor in best
        ]
        if products:
            best[divisor] = min(products, key=lambda factors: (len(factors), sum(factors), factors))
    if number not in best:
        raise InputError(f"{number} has a prime factor above {largest}: it is not a product of factors up to {largest}")
    return best[number]
