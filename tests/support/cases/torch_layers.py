"""Every layer of ``torch.nn``, with its inputs and with other values for each of its options."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import torch
from torch import nn
from torch.nn import functional

BATCH, CHANNELS, LENGTH, WORDS = 3, 4, 6, 5


class Layer(NamedTuple):
    """A layer's usual arguments, the changes to try one by one, and a function that draws one node's inputs."""

    arguments: dict
    changes: list[dict]
    inputs: Callable[[], tuple]


def each(**values):
    """Return one change for each value. A list holds several values."""
    lists = {name: value if isinstance(value, list) else [value] for name, value in values.items()}
    return [{name: value} for name, several in lists.items() for value in several]


def normal(*shape):
    return torch.randn(shape, dtype=torch.float64)


def images(dimensions):
    return lambda: (normal(BATCH, CHANNELS, *[LENGTH] * dimensions),)


def vectors(count=1):
    return lambda: tuple(normal(BATCH, CHANNELS) for _ in range(count))


def sequences(count=1):
    return lambda: tuple(normal(BATCH, BATCH, CHANNELS) for _ in range(count))


def tokens():
    return (torch.randint(WORDS, (BATCH, LENGTH)),)


def signs(*shape):
    return 2 * torch.randint(2, shape) - 1


def classified():
    return normal(LENGTH, CHANNELS), torch.cat([torch.tensor([0]), torch.randint(CHANNELS, (LENGTH - 1,))])


def probabilities(count=2):
    return lambda: tuple(0.1 + 0.7 * normal(BATCH, CHANNELS).sigmoid() for _ in range(count))


def pooled(dimensions):
    pool = getattr(functional, f"max_pool{dimensions}d")
    return lambda: pool(*images(dimensions)(), 2, return_indices=True)


def transcribed():
    return normal(LENGTH, BATCH, CHANNELS), torch.randint(1, 3, (BATCH, 2)), *torch.tensor([[6, 5, 6], [2, 1, 2]])


CLASS_WEIGHTS = torch.tensor([0.5, 1.0, 2.0, 3.0], dtype=torch.float64)
IN_PLACE = each(inplace=True)
REDUCTIONS = each(reduction=["sum", "none"])
LAYERS: dict[str, Layer] = {}


def add(names, inputs, changes=(), **arguments):
    for name in names.split():
        LAYERS[name] = Layer(arguments, list(changes), inputs)


def add_layers_of_dimension(d):
    x = images(d)
    convolution = each(stride=2, padding=1, dilation=2, groups=2, bias=False)
    padded = [{"padding": 1, "padding_mode": mode} for mode in ("reflect", "replicate", "circular")]
    sizes = {"out_channels": 2, "kernel_size": 3}
    add(f"Conv{d}d", x, convolution + padded + each(padding="same"), in_channels=CHANNELS, **sizes)
    transposed = [*convolution, {"stride": 2, "output_padding": 1}, {"padding_mode": "zeros"}]
    add(f"ConvTranspose{d}d", x, transposed, in_channels=CHANNELS, **sizes)

    norm = each(eps=0.1, momentum=[0.7, None], affine=[True, False], track_running_stats=[True, False], training=False)
    norm += [
        {"affine": True, "bias": False},
        {"affine": True, "track_running_stats": True},
        {"affine": True, "track_running_stats": True, "frozen": True},
        {"affine": True, "track_running_stats": True, "training": False},
    ]
    add(f"BatchNorm{d}d InstanceNorm{d}d", x, norm, num_features=CHANNELS)

    window = each(stride=1, padding=1, ceil_mode=True)
    add(f"MaxPool{d}d", x, window + each(dilation=[1], return_indices=True), kernel_size=4)
    LAYERS[f"MaxPool{d}d"].changes.append({"kernel_size": 2, "dilation": 2})
    add(f"AvgPool{d}d", x, [*window, {"padding": 1, "count_include_pad": False}], kernel_size=4)
    add(f"LPPool{d}d", x, each(stride=1, ceil_mode=True), norm_type=2, kernel_size=4)
    add(f"MaxUnpool{d}d", pooled(d), [{"stride": 3}, {"stride": 4, "padding": 1}], kernel_size=2)
    add(f"AdaptiveAvgPool{d}d", x, each(output_size=1), output_size=4)
    add(f"AdaptiveMaxPool{d}d", x, each(return_indices=True), output_size=4)
    add(f"CircularPad{d}d ReflectionPad{d}d ReplicationPad{d}d ZeroPad{d}d", x, padding=1)
    add(f"ConstantPad{d}d", x, padding=1, value=0.5)
    add(f"Dropout{d}d", x, IN_PLACE + each(p=[0.2, 1.0], training=False))
    if d > 1:
        LAYERS[f"AvgPool{d}d"].changes.append({"divisor_override": 3})
        fractions = [{"output_size": None, "output_ratio": 0.5}, {"return_indices": True}]
        add(f"FractionalMaxPool{d}d", x, fractions, kernel_size=2, output_size=3)


for dimension in (1, 2, 3):
    add_layers_of_dimension(dimension)

# Activations
add("Identity LogSigmoid Sigmoid Softsign Tanh Tanhshrink", vectors())
add("Hardsigmoid Hardswish Mish ReLU ReLU6 SELU SiLU", vectors(), IN_PLACE)
add("CELU ELU", vectors(), IN_PLACE + each(alpha=0.5))
add("GELU", vectors(), each(approximate="tanh"))
add("GLU", images(1), each(dim=1))
add("Hardshrink Softshrink", vectors(), each(lambd=0.2))
add("Hardtanh", vectors(), IN_PLACE + each(min_val=-0.3, max_val=0.3))
add("LeakyReLU", vectors(), IN_PLACE + each(negative_slope=0.3))
add("PReLU", images(2), each(num_parameters=CHANNELS, init=0.5))
add("RReLU", vectors(), IN_PLACE + each(lower=0.01, upper=0.9, training=False))
add("Softplus", vectors(), each(beta=2.0, threshold=0.5))
add("Threshold", vectors(), IN_PLACE, threshold=0.1, value=2.0)
add("LogSoftmax Softmax Softmin", vectors(), each(dim=0), dim=1)
add("Softmax2d", images(2))
add("Dropout AlphaDropout FeatureAlphaDropout", images(1), IN_PLACE + each(p=[0.0, 0.2], training=False))

# Linear layers and tables
add("Linear", vectors(), each(bias=False, frozen=True, inputs=images(1)), in_features=CHANNELS, out_features=2)
LAYERS["Linear"].changes[-1]["in_features"] = LENGTH
add("Bilinear", vectors(2), each(bias=False), in1_features=CHANNELS, in2_features=CHANNELS, out_features=2)
TABLE = each(padding_idx=[0, 2, -1], max_norm=0.5, scale_grad_by_freq=True, sparse=True, frozen=True)
TABLE += [{"max_norm": 0.5, "norm_type": 1.0}, {"padding_idx": 1, "scale_grad_by_freq": True}]
add("Embedding", tokens, TABLE, num_embeddings=WORDS, embedding_dim=2)
BAGS = [{"mode": mode, "padding_idx": row} for mode in ("sum", "max") for row in (None, 1)]
BAGS += [
    {"inputs": lambda: (tokens()[0].flatten(), torch.tensor([0, 4, 4, 9]))},
    {"inputs": lambda: (tokens()[0].flatten(), torch.tensor([0, 4, 18])), "include_last_offset": True},
    {"inputs": lambda: (*tokens(), None, normal(BATCH, LENGTH)), "mode": "sum", "padding_idx": 1},
]
add("EmbeddingBag", tokens, TABLE + BAGS, num_embeddings=WORDS, embedding_dim=2)

# Normalization
LAYERS["BatchNorm1d"].changes.extend([change | {"inputs": vectors()} for change in LAYERS["BatchNorm1d"].changes])
LAYERS["InstanceNorm1d"].changes.append({"inputs": lambda: (normal(CHANNELS, LENGTH),), "track_running_stats": True})
add("SyncBatchNorm", images(2), LAYERS["BatchNorm2d"].changes + each(process_group=None), num_features=CHANNELS)
GROUPS = each(eps=0.1, affine=False, bias=False, frozen=True, inputs=images(1))
add("GroupNorm", images(2), GROUPS, num_groups=2, num_channels=CHANNELS)
add("LayerNorm", images(1), each(eps=0.1, elementwise_affine=False, bias=False), normalized_shape=LENGTH)
add("RMSNorm", images(1), each(eps=0.1, elementwise_affine=False), normalized_shape=LENGTH)
add("LocalResponseNorm CrossMapLRN2d", images(2), each(alpha=0.5, beta=0.5, k=2.0), size=3)

# Shapes
add("Flatten", images(2), each(start_dim=0, end_dim=2))
add("Unflatten", images(1), dim=1, unflattened_size=(2, 2))
add("ChannelShuffle", images(2), groups=2)
add("PixelShuffle", images(2), upscale_factor=2)
add("PixelUnshuffle", images(2), downscale_factor=2)
add("Unfold", images(2), each(dilation=2, padding=1, stride=2), kernel_size=2)
FOLDS = [{"dilation": 2, "output_size": (4, 5)}, {"padding": 1, "output_size": (1, 2)}]
add("Fold", images(1), [*FOLDS, {"stride": 2, "output_size": (4, 6)}], output_size=(3, 4), kernel_size=2)
SIZE = [{"scale_factor": None, "size": 7}]
RESAMPLING = each(mode=["bilinear", "bicubic", "area", "nearest-exact"], recompute_scale_factor=True)
RESAMPLING += [{"mode": "bilinear", "align_corners": True}]
RESAMPLING += [{"mode": "linear", "inputs": images(1)}, {"mode": "trilinear", "inputs": images(3)}]
add("Upsample", images(2), SIZE + RESAMPLING, scale_factor=1.5)
add("UpsamplingBilinear2d UpsamplingNearest2d", images(2), SIZE, scale_factor=2)

# Sequences
RECURRENT = each(num_layers=2, bias=False, batch_first=True, bidirectional=True)
RECURRENT += [{"num_layers": 2, "dropout": 0.5}]
STATE = {"input_size": CHANNELS, "hidden_size": 3}
add("GRU", sequences(), RECURRENT, **STATE)
add("RNN", sequences(), RECURRENT + each(nonlinearity="relu"), **STATE)
add("LSTM", sequences(), RECURRENT + each(proj_size=2), **STATE)
add("GRUCell LSTMCell", vectors(), each(bias=False), **STATE)
add("RNNCell", vectors(), each(bias=False, nonlinearity="relu"), **STATE)


def padded_sequences(need_weights):
    is_padding = torch.rand(BATCH, BATCH) < 0.5
    is_padding[:, 0] = False
    return *sequences(3)(), is_padding, need_weights


ATTENTION = each(dropout=0.3, bias=False, add_bias_kv=True, add_zero_attn=True, batch_first=True)
ATTENTION += [{"kdim": 2, "vdim": 3, "inputs": lambda: (*sequences()(), normal(2, BATCH, 2), normal(2, BATCH, 3))}]
ATTENTION += [{"dropout": 0.3, "inputs": partial(padded_sequences, weights)} for weights in (False, True)]
add("MultiheadAttention", sequences(3), ATTENTION, embed_dim=CHANNELS, num_heads=2)
BLOCK = each(dropout=0.0, activation="gelu", layer_norm_eps=0.1, batch_first=False, norm_first=True, bias=False)
BLOCK += each(training=False)
WIDTHS = {"d_model": CHANNELS, "nhead": 2, "dim_feedforward": 5, "batch_first": True}
add("TransformerEncoderLayer", sequences(), BLOCK, **WIDTHS)
add("TransformerDecoderLayer", sequences(2), BLOCK, **WIDTHS)
with torch.random.fork_rng(devices=[]):
    ENCODER, DECODER = nn.TransformerEncoderLayer(**WIDTHS), nn.TransformerDecoderLayer(**WIDTHS)
LAST_NORM = each(norm=nn.LayerNorm(CHANNELS))
ENCODERS = LAST_NORM + each(enable_nested_tensor=False, mask_check=False)
add("TransformerEncoder", sequences(), ENCODERS, encoder_layer=ENCODER, num_layers=2)
add("TransformerDecoder", sequences(2), LAST_NORM, decoder_layer=DECODER, num_layers=2)
HALVES = each(custom_encoder=nn.TransformerEncoder(ENCODER, 1), custom_decoder=nn.TransformerDecoder(DECODER, 1))
add("Transformer", sequences(2), BLOCK + HALVES, num_encoder_layers=1, num_decoder_layers=1, **WIDTHS)

# Distances and losses
add("CosineSimilarity", vectors(2), each(dim=0, eps=2.0))
add("PairwiseDistance", vectors(2), each(p=1.0, eps=0.1, keepdim=True))
add("L1Loss MSELoss", vectors(2), REDUCTIONS)
add("SoftMarginLoss", lambda: (*vectors()(), signs(BATCH, CHANNELS)), REDUCTIONS)
add("HuberLoss", vectors(2), REDUCTIONS + each(delta=0.3))
add("SmoothL1Loss", vectors(2), REDUCTIONS + each(beta=0.3))
add("BCELoss MultiLabelSoftMarginLoss", probabilities(), REDUCTIONS + each(weight=CLASS_WEIGHTS))
add("BCEWithLogitsLoss", probabilities(), REDUCTIONS + each(weight=CLASS_WEIGHTS, pos_weight=CLASS_WEIGHTS))
add("KLDivLoss", probabilities(), REDUCTIONS + each(log_target=True), reduction="batchmean")
add("PoissonNLLLoss", probabilities(), REDUCTIONS + each(log_input=False, full=True, eps=0.1))
add("GaussianNLLLoss", probabilities(3), REDUCTIONS + each(full=True, eps=0.5))
WEIGHTED = each(weight=CLASS_WEIGHTS, ignore_index=1)
WEIGHTED += [{"weight": CLASS_WEIGHTS, "ignore_index": 1}]
WEIGHTED += [change | reduction for change in WEIGHTED for reduction in REDUCTIONS] + REDUCTIONS
WEIGHTED += [change | {"inputs": lambda: (*images(1)(), tokens()[0] % CHANNELS)} for change in WEIGHTED[:3]]
SMOOTHED = [change | {"label_smoothing": 0.2} for change in [{}, *WEIGHTED]]
add("NLLLoss", classified, WEIGHTED)
add("CrossEntropyLoss", classified, [*WEIGHTED, *SMOOTHED, {"inputs": probabilities(), "weight": CLASS_WEIGHTS}])
add("MultiMarginLoss", classified, REDUCTIONS + each(p=2, margin=0.3, weight=CLASS_WEIGHTS))
add("MultiLabelMarginLoss", lambda: (*vectors()(), torch.randint(-1, CHANNELS, (BATCH, CHANNELS))), REDUCTIONS)
MARGINS = REDUCTIONS + each(margin=0.3)
add("CosineEmbeddingLoss", lambda: (*vectors(2)(), signs(BATCH)), MARGINS)
add("HingeEmbeddingLoss", lambda: (*vectors()(), signs(BATCH, CHANNELS)), MARGINS)
add("MarginRankingLoss", lambda: (*vectors(2)(), signs(BATCH, CHANNELS)), MARGINS)
add("TripletMarginLoss", vectors(3), MARGINS + each(p=1.0, eps=0.1, swap=True))
add("TripletMarginWithDistanceLoss", vectors(3), MARGINS + each(distance_function=nn.CosineSimilarity(), swap=True))
add("CTCLoss", transcribed, REDUCTIONS + each(blank=3, zero_infinity=True))
CLUSTERS = {"in_features": CHANNELS, "n_classes": CHANNELS, "cutoffs": [2]}
add("AdaptiveLogSoftmaxWithLoss", classified, each(div_value=2.0, head_bias=True), **CLUSTERS)
FUSED = REDUCTIONS + each(weight=CLASS_WEIGHTS, ignore_index=1, label_smoothing=0.2, bias=True)
FUSED += [{"out_features": (2,), "inputs": lambda: (*vectors()(), torch.randint(CHANNELS, (BATCH, 2)))}]
if hasattr(nn, "LinearCrossEntropyOptions"):
    FUSED += each(options=nn.LinearCrossEntropyOptions())
add("LinearCrossEntropyLoss", classified, FUSED, in_features=CHANNELS, num_classes=CHANNELS)
