"""Find the embedding tables, which neither Muon nor isotropic outer steps treat as matrices."""

from torch import Tensor, nn


def embeddings_of(model: nn.Module) -> set[Tensor]:
    """Return a model's embedding tables, which include output layers that are tied to them."""
    return {module.weight for module in model.modules() if isinstance(module, nn.Embedding | nn.EmbeddingBag)}
