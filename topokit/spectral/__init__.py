"""Spectra of mixing matrices and graphs of any size. Every result comes with a lower and an upper bound.

`one_matrix` computes the SLEM and beta of a mixing matrix, `laplacians` the ends of a graph's Laplacian spectrum,
`periods` products of rounds, and `products` long ones. They use Fourier transforms (`groups`), dense decompositions, or
else `lanczos`. Only the SLEM of a matrix that is not normal has an estimated error instead (`not_normal`).
"""

from topokit.spectral.intervals import DENSE_LIMIT as DENSE_LIMIT
from topokit.spectral.intervals import Bounds as Bounds
from topokit.spectral.intervals import Interval as Interval
from topokit.spectral.intervals import Spectrum as Spectrum
from topokit.spectral.laplacians import LaplacianBounds as LaplacianBounds
from topokit.spectral.laplacians import fiedler_value as fiedler_value
from topokit.spectral.laplacians import laplacian_bounds as laplacian_bounds
from topokit.spectral.one_matrix import beta as beta
from topokit.spectral.one_matrix import is_normal as is_normal
from topokit.spectral.one_matrix import is_symmetric as is_symmetric
from topokit.spectral.one_matrix import slem as slem
from topokit.spectral.one_matrix import spectrum as spectrum
from topokit.spectral.periods import centred as centred
from topokit.spectral.periods import iterative_norm as iterative_norm
from topokit.spectral.periods import period_product as period_product
from topokit.spectral.periods import require_rounds as require_rounds
from topokit.spectral.products import eigenvalues as eigenvalues
