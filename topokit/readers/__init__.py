"""Read users' graphs, matrices and traces."""

from typing import TYPE_CHECKING

from topokit.system.lazy import attach_lazily

if TYPE_CHECKING:
    from topokit.readers import edge_tables as edge_tables
    from topokit.readers import edges_or_matrix as edges_or_matrix
    from topokit.readers import matrix_files as matrix_files
    from topokit.readers import objects as objects
    from topokit.readers import rate_matrices as rate_matrices
    from topokit.readers import rates as rates
else:
    __getattr__, __dir__ = attach_lazily(__name__)
