"""Names the trainer knows, with a line about each; importing this loads no PyTorch."""

from __future__ import annotations

import ast
import re
from dataclasses import dataclass, field, replace
from importlib.resources import files
from typing import Literal


@dataclass(frozen=True, kw_only=True)
class AlgorithmFacts:
    """What a user has to know to choose an algorithm."""

    home: str  # the file in `algorithms/` and its last class
    summary: str
    needs: str  # of a schedule
    options: list[str] = field(default_factory=list)  # settings of `TrainConfig` that it reads and not all others do
    kept: int = 0  # models that a node keeps besides its parameters, its gradient and the state of its optimizer
    kept_for: Literal["node", "neighbour"] = "node"  # whether that many are kept once, or for each neighbour
    memory: str  # the same in words, and what options change
    sent: int | None = None  # models in each message of a round; None without rounds, or where messages are packed
    traffic: str  # what a node sends, in words, and what options change
    source: str


def _declared() -> dict[str, AlgorithmFacts]:
    """Read the literal ``DECLARED`` of each file in ``algorithms/`` without running it, which would load PyTorch.

    The last class of the file is the algorithm. An entry that is ``like`` an earlier one gives only what differs.
    """
    found: dict[str, AlgorithmFacts] = {}
    for file in sorted((files("topokit_trainer") / "algorithms").iterdir(), key=lambda file: file.name):
        text = file.read_text(encoding="utf-8") if file.name.endswith(".py") else ""
        if literal := re.search(r"^DECLARED = (\{$.*?^\})$", text, re.MULTILINE | re.DOTALL):
            made_by = re.findall(r"^class (\w+)", text, re.MULTILINE)[-1]
            home = f"{file.name.removesuffix('.py')}:{made_by}"
            for name, facts in ast.literal_eval(literal[1]).items():
                like = facts.pop("like", None)
                found[name] = replace(found[like], **facts) if like else AlgorithmFacts(home=home, **facts)
    return dict(sorted(found.items(), key=lambda item: ("baseline" in item[1].summary, item[0])))


ALGORITHMS = _declared()


@dataclass(frozen=True, kw_only=True)
class CompressorFacts:
    """What a user has to know to choose a compressor."""

    summary: str
    written: str  # how it is asked for
    contraction: str  # omega in E ||x - C(x)||^2 <= (1 - omega) ||x||^2, of d numbers
    bits: str  # that d numbers take on the wire
    source: str = ""


COMPRESSORS: dict[str, CompressorFacts] = {
    "identity": CompressorFacts(
        summary="everything as it is", written="identity", contraction="1", bits="32 d (float32)"
    ),
    "bf16": CompressorFacts(summary="rounded to bfloat16", written="bf16", contraction="1 - 2^-16", bits="16 d"),
    "fp16": CompressorFacts(
        summary="rounded to half precision, scaled by a power of two so that nothing overflows",
        written="fp16",
        contraction="1 - 2^-22",
        bits="16 d + 32",
    ),
    "sign": CompressorFacts(
        summary="signs, times the mean absolute value",
        written="sign",
        contraction="at least 1/d; |x|_1^2 / (d |x|_2^2), 0.64 of normal numbers",
        bits="d + 32",
        source="Bernstein et al. 2018; Karimireddy et al. 2019",
    ),
    "qsgd": CompressorFacts(
        summary="rounded at random to s levels of the norm, in buckets, scaled down so that it contracts",
        written="qsgd:S (buckets of 1024) or qsgd:S,BUCKET",
        contraction="1 / (1 + min(b/s^2, sqrt(b)/s)), b numbers in a bucket",
        bits="d (1 + ceil(log2(s + 1))) + 32 d/b",
        source="Alistarh et al. 2017",
    ),
    "int": CompressorFacts(
        summary="rounded to signed integers of B bits, scaled by the largest absolute value of each bucket",
        written="int:B (buckets of 64) or int:B,BUCKET",
        contraction="1 / (1 + (b - 1)/(2^B - 2)^2), b numbers in a bucket",
        bits="d B + 32 d/b",
    ),
    "top-k": CompressorFacts(
        summary="the fraction of largest absolute value; +sign is SignTopK, +qsgd:S is QSGD-TopK",
        written="top-k:FRACTION, top-k:FRACTION+WRITING",
        contraction="k/d, times that of the writing; min(k/d, 1/k) with +sign",
        bits="at most k (2 + log2(d/k)) for places, and the values",
        source="Alistarh et al. 2018; Basu et al. 2019 (SignTopK, QSGD-TopK)",
    ),
    "rand-k": CompressorFacts(
        summary="a fraction drawn at random; receivers draw the same places, which are not sent",
        written="rand-k:FRACTION, rand-k:FRACTION+WRITING",
        contraction="k/d in expectation, times that of the writing",
        bits="the k values",
        source="Stich et al. 2018",
    ),
    "low-rank": CompressorFacts(
        summary="one power iteration from a random start: r columns and rows of each matrix; vectors whole",
        written="low-rank:R, low-rank:R+bf16, low-rank:R+fp16",
        contraction="r / min(a, b) in expectation, of a x b matrices",
        bits="32 r (a + b)",
        source="Vogels et al. 2019 (PowerSGD)",
    ),
}

DATASETS: dict[str, str] = {
    "digits": "scikit-learn's handwritten digits, 8 x 8, 1,797 images, embedded (1,437 for training)",
    "mnist": "files in MNIST format from --data-path; test files where there are any, else a fifth is held out",
    "text": "the characters of all .txt and .md files below --data-path; the last tenth of each is for testing",
}

MODELS: dict[str, str] = {
    "mlp": "two hidden layers of 128 units",
    "cnn": "two convolutions with GroupNorm, then a linear layer",
    "gpt": "a small GPT for text: three layers of width 64 with four heads, about 150,000 parameters",
}

OPTIMIZERS = ("sgd", "adam", "adamw", "muon")
