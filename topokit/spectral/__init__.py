"""Spectra of mixing matrices and graphs of any size. Every result comes with a lower and an upper bound.

`one_matrix` computes the SLEM and beta of a mixing matrix, `laplacians` the ends of a graph's Laplacian spectrum,
`periods` products of rounds, and `products` long ones. They use Fourier transforms (`groups`), dense decompositions, or
else `lanczos`. Only the SLEM of a matrix that is not normal has an estimated error instead (`not_normal`, `repeated`).
"""

from topokit.spectral.bounds import DENSE_LIMIT, Bounds, Interval, Spectrum
from topokit.spectral.laplacians import LaplacianBounds, fiedler_value, laplacian_bounds, laplacian_extremes
from topokit.spectral.one_matrix import beta, is_normal, is_symmetric, slem, spectral_gap, spectrum
from topokit.spectral.periods import centred, iterative_norm, period_product, require_rounds
from topokit.spectral.products import eigenvalues

__all__ = [
    "Bounds",
    "DENSE_LIMIT",
    "Interval",
    "LaplacianBounds",
    "Spectrum",
    "beta",
    "centred",
    "eigenvalues",
    "fiedler_value",
    "is_normal",
    "is_symmetric",
    "iterative_norm",
    "laplacian_bounds",
    "laplacian_extremes",
    "period_product",
    "require_rounds",
    "slem",
    "spectral_gap",
    "spectrum",
]
