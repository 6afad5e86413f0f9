"""A synthetic text for small language models."""

import numpy as np

VOCABULARY = 200


def chain_of_words(length):
    """Return the numbers of a text's words. Each word is followed by one of three others, so more text teaches more."""
    random = np.random.default_rng(0)
    followers = random.integers(VOCABULARY, size=(VOCABULARY, 3))
    numbers = [0]
    for choice in random.integers(3, size=length):
        numbers.append(int(followers[numbers[-1], choice]))
    return numbers
