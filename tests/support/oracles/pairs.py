"""The second moment of pairs on Poisson clocks, from Kronecker products of their matrices.

The state is (x, y), where y is the second copy of A²CiD². Without A²CiD², it does not affect x.
"""

import numpy as np
from scipy.linalg import expm


class ExactPairs:
    def __init__(self, rule, acid):
        self.n = n = rule.nodes
        self.rates = np.array(rule.rates, dtype=float)
        edges = np.eye(n)[rule.edges[:, 0]] - np.eye(n)[rule.edges[:, 1]]
        laplacian = edges.T * self.rates @ edges
        chi1 = 1 / np.linalg.eigvalsh(laplacian)[1]
        chi2 = max(d @ np.linalg.solve(laplacian + 1, d) for d in edges) / 2
        eta, alpha_tilde = (0.5 / np.sqrt(chi1 * chi2), np.sqrt(chi1 / chi2) / 2) if acid else (0, 0.5)
        self.jumps = [np.eye(2 * n) - np.kron([[0.5, 0], [alpha_tilde, 0]], np.outer(d, d)) for d in edges]
        self.drift = np.kron([[-eta, eta], [eta, -eta]], np.eye(n))
        self.centre = np.eye(n) - 1 / n
        self.both = np.vstack([self.centre] * 2)
        self.error = np.kron(np.diag([1, 0]), self.centre)
        self.jumps_squared = sum(rate * np.kron(W, W) for rate, W in zip(self.rates, self.jumps, strict=True))
        drift_squared = np.kron(self.drift, np.eye(2 * n)) + np.kron(np.eye(2 * n), self.drift)
        self.waiting = self.rates.sum() * np.eye(4 * n * n) - drift_squared

    def rounds(self, factor=1000):
        """Return the rounds for the worst start."""
        one_round = self.jumps_squared @ np.linalg.inv(self.waiting)
        form, rounds, square = self.error, 0, 1
        while square > factor**-2:
            form = (form.ravel() @ one_round).reshape(form.shape)
            square = np.linalg.eigvalsh(self.both.T @ form @ self.both)[-1]
            rounds += 1
        return rounds

    def worst_error(self, steps):
        """Return the root of the expected squared error after so much time, from the worst start."""
        form = self.error.ravel() @ expm(steps * (self.jumps_squared - self.waiting))
        return np.linalg.eigvalsh(self.both.T @ form.reshape(self.error.shape) @ self.both)[-1] ** 0.5

    def mean_square(self, steps):
        """Return the relative squared error of random values."""
        moment = expm(steps * (self.jumps_squared - self.waiting)) @ (self.both @ self.both.T).ravel()
        return self.error.ravel() @ moment / (self.n - 1)

    def distance(self, memory, bias_gram=None):
        """Return the steady distance, by following the moments of all pairs of biases until they settle."""
        n = self.n
        mix_squared = expm(self.jumps_squared - self.waiting)
        mix = expm(self.drift + np.tensordot(self.rates, self.jumps - np.eye(2 * n), 1))
        descend = np.kron([[memory, 0], [memory - 1, 1]], np.eye(n))
        descend_squared = np.kron(descend, descend)
        pushes = np.kron(self.both, self.both)
        mean, by_bias, by_noise = 0 * self.both, 0 * pushes, np.zeros(4 * n * n)
        for _ in range(100):
            crossed = np.kron(descend @ mean, self.both) + np.kron(self.both, descend @ mean)
            by_bias = mix_squared @ (descend_squared @ by_bias + crossed + pushes)
            by_noise = mix_squared @ (descend_squared @ by_noise + pushes @ np.eye(n).ravel())
            mean = mix @ (descend @ mean + self.both)
        noise = (1 - memory**2) * self.error.ravel() @ by_noise / (n - 1)
        form = (1 - memory) ** 2 * (self.error.ravel() @ by_bias).reshape(n, n)
        if bias_gram is None:
            return noise**0.75 * np.linalg.eigvalsh(form)[-1] ** 0.25
        return np.sqrt(noise * np.vdot(form, bias_gram) / bias_gram.trace())
