"""Steps to a target loss: what more machines save, and what their disagreement costs.

All constants that predict steps are in this file, each with its source.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf, log2, sqrt
from typing import NamedTuple

from topokit.network.strategies import LOCAL_STEPS
from topokit.planner.methods import ALL_REDUCE, AUTO, GRADIENTS, ISOTROPIC, POWER_SGD_STEPS, TRAINED, PlanMethod

MOST_STEPS = 4.0  # a prediction above this multiple of an all-reduce's steps is not trusted
NOISE_SCALE = 100.0  # batches; the default where it has not been measured


class Effect(NamedTuple):
    """A fitted model of the extra steps that disagreement between the nodes causes.

    The steps are 1 + a N^p + b z^r D^q times those of an all-reduce.

    N and D are the disagreement from noise and from heterogeneous data (`topokit.convergence.disagreement`), and z is
    the heterogeneity of the data.
    """

    a: float
    p: float
    b: float = 0.0
    r: float = 0.0
    q: float = 0.0

    def __call__(self, noise: float, pull: float = 0.0, heterogeneity: float = 0.0) -> float:
        """Return the steps to a target, as a multiple of the steps of an all-reduce."""
        own = self.b * heterogeneity**self.r * pull**self.q if heterogeneity else 0.0
        return float(1 + self.a * noise**self.p + own)


class Scaling(NamedTuple):
    """Fitted constants for the extra steps that disagreement causes in a short run; see `Task.formulas`.

    The fit assumes that each plan uses its best learning rate.
    """

    delay: float
    power: float


# Fitted by `make reproduce NAME=plans`, whose test compares these values with its results. `ADAM_STEPS` adds to them.
GOSSIP = Effect(0.03, 0.823, 2.23, 3.59, 0.384)
EXACT = Effect(0.03, 0.823, 1.04, 2.47, 0.369)
SCALING = Scaling(12.3, 0.744)
# `topokit measure` finds the ratio of the gradients' noise to their signal at averaged weights. Multiplied by this
# fitted factor, that ratio is the noise scale B of `Task.share`.
CALIBRATION = 0.143

# With AdamW, each replica normalizes its own gradients, which are noisier than their mean. Each doubling of the
# replicas therefore costs this fraction of extra steps, however often they average. It is fitted to the GPT of
# `make bench NAME=time-to-loss` on 8 nodes, with gossip and with 4 and 15 local steps. It does not apply to a split
# batch, because the limits for that below were already measured with AdamW.
ADAM_STEPS = 0.055

FITTED_LENGTH = 300  # the steps of one machine in a typical run of these fits

# With `SPLIT_STEPS` local steps, isotropy saves this many steps of one machine. With twice the local steps, it saves
# half as many. `make reproduce NAME=plans` fits this to runs of `auto`. A run that is shorter than `FITTED_LENGTH`
# saves the same fraction of its steps as a run of that length.
ISOTROPY_STEPS = 52.6
# Sparse steps reach a loss about this many rounds later than `auto`, because most of each outer gradient waits in the
# error buffer. This is a rough estimate, not a fit, from the GPT's runs on 2, 4 and 8 nodes in outer-results.jsonl.
SPARSE_LAG = 12

# In long runs, `auto` and sparse steps are assumed to need the steps of tuned DiLoCo. Two published runs bound what
# many local steps cost. The loss is assumed to fall as steps^-0.05, which turns a higher loss into more steps.
# OpenDiLoCo (Jaghouar et al. 2024), 4 workers: a loss 1.0 % higher with 125 local steps, and 2.4 % with 500.
PUBLISHED = Effect(0.0135, 0.728)
# github.com/Neumann-Labs/ft-diloco, 2 workers, untuned: 6.3 % with 100 local steps, and 9.4 % with 500.
PESSIMISTIC = Effect(0.548, 0.459)
LOSS_RANGE = "with 500 local steps, published runs lose 2.4 % to 9.4 % in loss"
RISK = 1.15  # assumed: a factor on the steps of `PUBLISHED` for more local steps than the fitted runs have

# Assumed limits; `make reproduce NAME=outer` has the runs to compare them with.
FEWEST_ROUNDS = 4  # of any run with local steps
FEWEST_SPARSE_ROUNDS = 40  # a sparse step sends 3 % of the entries, and falls behind in a run with fewer rounds
MOST_OUTER_NODES = 32  # the momentum of `auto` grows with the nodes; beyond this number, its plans are extrapolated

# A split batch with local steps is assumed to need the steps of one machine, up to this many local steps and this many
# effective sites: 1 / sum(w^2) for the shares w. The limit lies between those of the two tasks of
# `make reproduce NAME=unequal`. Further sites are assumed to save no time: the steps grow in proportion.
SPLIT_STEPS = LOCAL_STEPS
MOST_SPLIT_SITES = 4.0


def fewest_steps(method: PlanMethod) -> int:
    """Return the minimum number of steps for this method. A run that needs fewer is lengthened to this number."""
    if method.local_steps == 1:
        return 0
    rounds = FEWEST_SPARSE_ROUNDS if method.exchange == "sparse" else FEWEST_ROUNDS
    return rounds * method.local_steps


class Task(NamedTuple):
    """The properties of the training task that determine its number of steps. See `topokit.plan` for the attributes."""

    optimizer: str = "sgd"
    heterogeneity: float = 0.0
    noise_scale: float = NOISE_SCALE
    iterations: float | None = None
    scaling: Scaling = SCALING
    known_factor: float | None = None  # replaces the prediction of `factor`
    outer_effect: Effect = PUBLISHED
    isotropy_steps: float = ISOTROPY_STEPS
    risk: float = RISK

    def share(self, machines: int) -> float:
        """Return the steps that `machines` machines need with an all-reduce, as a fraction of the steps of one machine.

        The formula is that of McCandlish et al. (2018).
        """
        return (1 + self.noise_scale / machines) / (1 + self.noise_scale)

    def factor(self, method: PlanMethod, machines: int, noise: float, pull: float, team: int = 1) -> float:
        """Return the steps that a method needs, as a multiple of those of the same machines with an all-reduce.

        `noise` and `pull` are the replicas' disagreement from gradient noise and from heterogeneous data. Each replica
        has `team` machines.
        """
        if self.known_factor is not None:
            return self.known_factor
        if method.exchange == "tokens":  # a quarter of the machines computes
            return max(method.extra, self.share(machines // 4) / self.share(machines))
        if method.has_buckets:
            return method.extra
        replicas = machines // team
        long_run = self._long_run(method, noise) * self._from_optimizer(method, replicas)
        from_noise = max(long_run, self._from_noise(method, machines, noise))
        if method.algorithm in ISOTROPIC:
            # However short the run is, k machines are not predicted to be more than k times as fast as one.
            linear = 1 / (machines * self.share(machines))
            from_noise = max(linear, from_noise / self._isotropy(method.local_steps))
        if method.algorithm == AUTO:
            # Its momentum lengthens the outer step by the square root of the replicas. The local learning rate can be
            # lower by that factor, and the disagreement from the data falls with the square of that rate.
            pull /= replicas
        return (from_noise + self._from_data(method, pull) + self._lag(method, machines)) * self._risk(method)

    def split_factor(self, method: PlanMethod, shares: Sequence[float], noise: float, pull: float) -> float:
        """Return the steps of a split batch, as a multiple of one machine's. The other arguments are as in `factor`.

        Only local steps cost steps: with heterogeneous data, above `SPLIT_STEPS`, and above `MOST_SPLIT_SITES` sites.
        """
        if self.known_factor is not None:
            return self.known_factor
        if method.algorithm == GRADIENTS:
            return 1.0
        longer_rounds = self._longer_rounds(method, len(shares), noise)
        many_sites = max(1.0, 1 / (MOST_SPLIT_SITES * sum(share**2 for share in shares)))
        return (longer_rounds + self._from_data(method, pull)) * many_sites * self._risk(method)

    def _longer_rounds(self, method: PlanMethod, sites: int, noise: float) -> float:
        """Return the factor on the steps of a split batch for more local steps than `SPLIT_STEPS`."""
        if method.local_steps <= SPLIT_STEPS:
            return 1.0
        # The same task, in units of one site's share of the batch.
        iterations = None if self.iterations is None else self.iterations * sites
        shared = self._replace(noise_scale=self.noise_scale * sites, iterations=iterations)
        free = noise * ((SPLIT_STEPS - 1) / (method.local_steps - 1))
        factor = shared._from_noise(method, sites, noise) / shared._from_noise(method, sites, free)
        return factor * shared._isotropy(SPLIT_STEPS) / shared._isotropy(method.local_steps)

    def _risk(self, method: PlanMethod) -> float:
        return self.risk if method.extrapolated else 1.0

    def _isotropy(self, local_steps: int) -> float:
        """Return the factor by which isotropy shortens a run; 1 in an endless run."""
        return 1 + self.isotropy_steps * SPLIT_STEPS / local_steps / max(self.iterations or inf, FITTED_LENGTH)

    def _from_noise(self, method: PlanMethod, machines: int, noise: float) -> float:
        length = self.iterations or inf
        if method.exchange == "pairs":
            # In short runs, 32 nodes on a ring need three times the steps of an all-reduce, and no long run shows less.
            length = min(length, FITTED_LENGTH)
        return max(self._long_run(method, noise), self._short_run(machines, noise, length))

    def _long_run(self, method: PlanMethod, noise: float) -> float:
        effect = EXACT if method.is_exact else GOSSIP
        return self.outer_effect(noise) if method.has_outer_momentum else effect(noise)

    def _from_optimizer(self, method: PlanMethod, replicas: int) -> float:
        has_local_moments = self.optimizer == "adamw" and method.algorithm != ALL_REDUCE.algorithm
        return 1 + ADAM_STEPS * log2(replicas) if has_local_moments else 1.0

    def _from_data(self, method: PlanMethod, pull: float) -> float:
        effect = EXACT if method.is_exact else GOSSIP
        return effect(0.0, pull, self.heterogeneity) - 1

    def _lag(self, method: PlanMethod, machines: int) -> float:
        """Return the steps by which sparse outer steps lag behind, as a fraction of the steps of an all-reduce."""
        if method.exchange != "sparse" or self.iterations is None:
            return 0.0
        return SPARSE_LAG * method.local_steps / (self.iterations * self.share(machines))

    def _short_run(self, machines: int, noise: float, length: float) -> float:
        """Return the factor on the steps of a run of `length` steps. It tends to 1 as the run gets longer.

        Disagreement cancels a fraction of the steps that more machines would save.
        """
        lost = float((self.scaling.delay * noise / (length * sqrt(self.noise_scale))) ** self.scaling.power)
        return 1 + (1 / self.share(machines) - 1) * lost / (1 + lost)

    def formulas(self) -> list[str]:
        """Describe how steps are predicted."""
        delay, power = self.scaling
        lines = [
            "steps of k machines with an all-reduce, over the steps of one: s = (1 + B/k)/(1 + B)",
            f"  with the gradient noise scale B = {self.noise_scale:g}",
            "steps of other plans: s (1 + a N^p + b z^r D^q), with the disagreement N from noise, the disagreement D",
            "  from heterogeneous data, and the heterogeneity z",
            f"  a, p, b, r, q = {', '.join(map(str, GOSSIP))} for gossip",
            f"  a, p, b, r, q = {', '.join(map(str, EXACT))} for exact averages",
            f"  a, p = {PUBLISHED.a}, {PUBLISHED.p} for auto and sparse steps",
            "  auto on R replicas divides D by R",
        ]
        if self.optimizer == "adamw":
            lines.append(f"  with AdamW on R replicas, 1 + a N^p is multiplied by 1 + {ADAM_STEPS} log2(R)")
        if self.iterations is not None:
            lines.append(
                f"  in a run of T = {self.iterations:g} steps, a N^p is replaced by this term if it is larger:"
            )
            lines.append(f"  (1/s - 1) u/(1 + u), with u = ({delay:g} N/(T sqrt(B)))^{power}")
            gain = f"{self.isotropy_steps * SPLIT_STEPS:.0f}/(H max(T, {FITTED_LENGTH}))"
            lines.append(f"  isotropy divides the steps by 1 + {gain}, but not below T/k")
            lines.append(f"  sparse steps need {SPARSE_LAG} more rounds, and at least {FEWEST_SPARSE_ROUNDS}")
        return [
            *lines,
            f"  H above {TRAINED} multiplies the steps by {self.risk}",
            f"  async-gossip has the disagreement of a ring, and is priced as a run of at most {FITTED_LENGTH} steps",
            f"a split batch needs the steps of one machine up to H = {SPLIT_STEPS}; a larger H costs as in auto",
            f"  with H > 1, and shares w with 1/sum(w^2) above {MOST_SPLIT_SITES:g}, the steps grow in proportion",
            "int:4, int8 and fp16 cost no steps, and an overlap counts twice in H",
            "PowerSGD multiplies the steps by " + ", ".join(f"{by} at rank {r}" for r, by in POWER_SGD_STEPS.items()),
            f"a run of fewer than {FEWEST_ROUNDS} rounds is lengthened to {FEWEST_ROUNDS}",
        ]
