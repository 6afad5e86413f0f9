"""Plain products of many rounds in decimals of 400 digits, from the weights' fractions."""

from decimal import Decimal, localcontext

import numpy as np

DIGITS = 400


def _product(rounds):
    product = np.eye(rounds[0].nodes, dtype=object)
    for W in rounds:
        following = np.zeros_like(product)
        for i, j, weight in zip(W.target, W.source, W.fractions(), strict=True):
            following[i] += product[j] * Decimal(weight.numerator) / weight.denominator
        product = following
    return product


def _root(error, size, rounds):
    scale = np.abs(error).max()
    assert scale.adjusted() > 30 - DIGITS, "the oracle needs more digits"
    return float(np.exp((float(scale.ln()) + np.log(size((error / scale).astype(float)))) / len(rounds)))


def norm_per_round(rounds, copies=1):
    """The root of ||P - J||, or with two copies of the first block row of P minus [J, 0]."""
    nodes = rounds[0].nodes // copies
    with localcontext(prec=DIGITS):
        error = _product(rounds)[:nodes]
        error[:, :nodes] -= Decimal(1) / nodes
        return _root(error, lambda E: np.linalg.norm(E, 2), rounds)


def modulus_per_round(rounds, mixing):
    """The root of |lambda_2(P)|. Wielandt's deflation removes the eigenvalue 1."""
    with localcontext(prec=DIGITS):
        product = _product(rounds) if mixing == "row-stochastic" else _product(rounds).T
        return _root(product - product[0], lambda E: np.abs(np.linalg.eigvals(E)).max(), rounds)
