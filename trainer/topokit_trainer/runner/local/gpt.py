"""A small character-level GPT-2. It has no dropout."""

from __future__ import annotations

from math import sqrt

from torch import Tensor, nn
from torch.nn.functional import scaled_dot_product_attention


class Block(nn.Module):
    """Causal self-attention followed by an MLP, each with pre-normalization and a residual connection."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.before_attention = nn.LayerNorm(width)
        self.before_mlp = nn.LayerNorm(width)
        self.queries_keys_values = nn.Linear(width, 3 * width)
        self.attended = nn.Linear(width, width)
        self.mlp = nn.Sequential(nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))

    def forward(self, x: Tensor) -> Tensor:
        """Transform vectors of shape (batch, length, width)."""
        split = self.queries_keys_values(self.before_attention(x)).unflatten(-1, (3, self.heads, -1))
        queries, keys, values = split.permute(2, 0, 3, 1, 4)  # each (batch, heads, length, width of a head)
        heads = scaled_dot_product_attention(queries, keys, values, is_causal=True)
        x = x + self.attended(heads.transpose(1, 2).flatten(2))
        transformed: Tensor = x + self.mlp(self.before_mlp(x))
        return transformed


class GPT(nn.Module):
    """A model that predicts the next token at every position. The output layer is tied to the token embedding."""

    def __init__(self, vocabulary: int, context: int, layers: int = 3, heads: int = 4, width: int = 64) -> None:
        super().__init__()
        self.tokens = nn.Embedding(vocabulary, width)
        self.positions = nn.Embedding(context, width)
        self.blocks = nn.Sequential(*(Block(width, heads) for _ in range(layers)))
        self.norm = nn.LayerNorm(width)
        self.head = nn.Linear(width, vocabulary, bias=False)
        self.head.weight = self.tokens.weight
        for name, parameter in self.named_parameters():
            if parameter.ndim == 2:
                # Each block adds two terms to the residual stream; scaling them keeps its variance constant.
                added = name.endswith(("attended.weight", "mlp.2.weight"))
                std = 0.02 / sqrt(2 * layers) if added else 0.02
                nn.init.normal_(parameter, std=std)
            elif name.endswith("bias"):
                nn.init.zeros_(parameter)

    def forward(self, tokens: Tensor) -> Tensor:
        """Return logits of shape (batch, length, vocabulary) for tokens of shape (batch, length)."""
        x = self.tokens(tokens) + self.positions.weight[: tokens.shape[1]]
        x = self.blocks(x)
        x = self.norm(x)
        logits: Tensor = self.head(x)
        return logits
