"""Models with a cache: a non-persistent buffer that goes with a plain attribute."""

import torch
from torch import nn


class Cached(nn.Module):
    """Multiplies its inputs by 10 if there are many of them, and by 1 otherwise. It caches that factor."""

    def __init__(self, features=4, classes=2, many=8, in_place=False):
        super().__init__()
        self.layer = nn.Linear(features, classes)
        self.register_buffer("factor", torch.ones(()), persistent=False)
        self.register_buffer("original", torch.ones(()), persistent=False)
        self.cached_for = 1
        self.many = many
        self.in_place = in_place

    def factor_for(self, count):
        wanted = 10 if count >= self.many else 1
        if wanted != self.cached_for:
            self.cached_for = wanted
            new = self.original if wanted == 1 else wanted * self.original
            if self.in_place:
                self.factor.copy_(new)
            else:  # as dynamic RoPE does, which makes the cache an alias of the constant
                self.factor = new
        return self.factor.item()

    def forward(self, x):
        return self.layer(x * self.factor_for(len(x)))
