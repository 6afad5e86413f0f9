"""Compute the exact mean along weighted spanning trees, with compressed messages and error feedback.

Each block of the model is split into shares, and each share is summed along its own tree. C is the compressor, g_i the
value of node i, and e_i the compression error that node i carries from one mean to the next. From the leaves up:

    s_i = g_i + e_i + the sum of C(s_j) over its children j;  node i sends C(s_i), and keeps e_i = s_i - C(s_i)

The root sends C(s / n) down, and keeps e = s - n C(s / n). All nodes decode these same bytes. The values that
compression drops stay in the errors, and are included in a later mean. With one star per node and equal shares, this
method is the all-to-all of DeepSpeed's 1-bit Adam. ``int:4`` has its own arithmetic, in `four_bit_mean`.

The values travel in pieces, so that all levels of a tree are busy at once. On fast links, more messages cost more CPU
time than they save on the links. Uncompressed values are then cut into fewer pieces, and a small block is not divided
at all, and uses only the tree with the largest share. This changes only the order of the additions.

If a child's message is lost, the child's subtree is left out of the sum. If the message from a node's parent is lost,
the node uses 0 as the mean of that share.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from itertools import accumulate, pairwise, zip_longest
from math import ceil, inf
from typing import NamedTuple

import torch
from torch import Tensor

from topokit.kinds.trees import Tree
from topokit.network.tree_cost import CPU_SECONDS_PER_PIECE, piece_count, pipeline_stage_lag
from topokit_trainer.common.averaging.four_bit_mean import FourBitMean, FourBitPlan, TileShare, divide_tiles
from topokit_trainer.common.averaging.interface import MIN_PIPELINE_LAG, Averaging, ExchangeBlock, Membership, Results
from topokit_trainer.common.averaging.tree_routes import (
    ReductionStage,
    StageGenerator,
    TreeRoute,
    advance_stages,
    is_all_to_all,
    plan_tree_route,
)
from topokit_trainer.common.batches import to_device
from topokit_trainer.common.compression import Codec, Compressor, make_compressor
from topokit_trainer.common.compression.codec import Piece, SeedKey
from topokit_trainer.common.compression.four_bits import kernels_for
from topokit_trainer.common.compression.four_bits.tile_layout import tiles_of
from topokit_trainer.common.compression.quantize import IntegerQuantizer
from topokit_trainer.common.parameters.layout import Fragment
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.specs import is_four_bits
from topokit_trainer.common.transport import Receive, Send, Transport
from topokit_trainer.common.transport.distributed import RankTransport

SAMPLE_VECTOR_LENGTH = 1 << 16  # the length of the vector whose compressed size gives the bytes per value
# The CPU time of one tree's share of a piece. On average, a node sends two messages for it, and receives two.
CPU_SECONDS_PER_SHARE = 4 * CPU_SECONDS_PER_PIECE


class TreeColumns(NamedTuple):
    """The columns of each stack that travel along one tree, and their codec."""

    route: TreeRoute
    columns: list[slice]
    codec: Codec


def compressed_bytes_per_value(compressor: str | None) -> float:
    """Return the bytes that a compressor sends per float32 value.

    For ``int:4``, this is an estimate: its tiles take 0.55 bytes in large matrices, and more in thin ones.

    Examples
    --------
    >>> compressed_bytes_per_value(None), compressed_bytes_per_value("int:4")
    (4.0, 0.5625)
    """
    make = make_compressor(compressor or "identity", "compressor")
    return make((SAMPLE_VECTOR_LENGTH,), torch.float32).size / SAMPLE_VECTOR_LENGTH


def connect_to_tree_neighbours(trees: Sequence[Tree], world: World) -> None:
    """Open all connections now. Otherwise an early receive would block until connected, and delay earlier sends."""
    if world.routes is None:
        return
    rank_of = world.split(len(trees[0].parents)).rank_of.tolist()
    edges = [(node, parent) for tree in trees for node, parent in enumerate(tree.parents) if parent >= 0]
    pairs = [{rank_of[node], rank_of[parent]} for node, parent in edges]
    for peer in sorted({rank for pair in pairs if world.rank in pair for rank in pair}):
        world.connect(peer)


class TreeMean(Averaging):
    """Computes the mean on all nodes by reducing and broadcasting each share of the values along its own tree.

    Parameters
    ----------
    seconds_per_byte : float
        The time that the links need for the mean of one byte, if it is known. It must be equal on all ranks.

    Attributes
    ----------
    results : dict or None
        Set this to a dict to record the messages that the roots broadcast, for `RecordedTreeMean`.
    """

    exact = True

    def __init__(
        self, members: Membership, trees: Sequence[Tree], compressor: str | None, seconds_per_byte: float = inf
    ) -> None:
        super().__init__(members)
        self.trees = tuple(trees)
        self.feedback = compressor is not None
        self.stages = 2 * max(tree.depth for tree in trees)
        self.results: Results | None = None
        self._cached_columns: dict[Hashable, list[TreeColumns]] = {}
        self._cached_plans: dict[Hashable, list[dict[int, FourBitPlan]]] = {}
        self._is_four_bits = is_four_bits(compressor)
        if self._is_four_bits:  # compile now, and not while peers wait for a message
            kernels_for(members.world.device, torch.float32)
        self._make_compressor = make_compressor(compressor or "identity", "compressor")
        self._routes = [plan_tree_route(tree, members.world.rank, members.world.size) for tree in trees]
        connect_to_tree_neighbours(trees, members.world)
        sample = self._make_compressor((SAMPLE_VECTOR_LENGTH,), torch.float32)
        self.unit = "tensors" if sample.needs_matrices else "numbers"
        self.hides_overflow = not isinstance(sample, IntegerQuantizer)  # which sends the largest value of each group
        # If the positions are drawn, the broadcast uses those of the reduction. With new positions, each value would
        # need twice as many exchanges to arrive.
        self._downward_draw = 0 if sample.draws_places else 1
        self._bytes_per_number = sample.size / SAMPLE_VECTOR_LENGTH
        self._is_pipelined = self.stages > 0 and not is_all_to_all(trees) and self.unit == "numbers"
        self.shares = len(trees) if self._is_pipelined else 1
        # What a compressor drops depends on the pieces, so its pieces must not depend on the links.
        self._seconds_per_number = inf if self.feedback else seconds_per_byte * self._bytes_per_number
        self._cpu_seconds_per_piece = CPU_SECONDS_PER_SHARE * len(trees)
        self._widest = max(range(len(trees)), key=lambda k: (trees[k].share, -trees[k].depth))

    def pieces(self, block: Fragment, fragment: Fragment) -> int:
        """Return the number of pipeline pieces of a block: the cost model's count for the fragment, scaled by size."""
        if not self._is_pipelined:
            return 1
        count = piece_count(fragment.size * self._bytes_per_number, len(self.trees), self.stages // 2)
        size = max(fragment.size, 1)
        affordable = size * self._seconds_per_number / self._cpu_seconds_per_piece
        return max(1, round(min(count, affordable) * block.size / size))

    def lag(self, blocks: int, pieces: int, overlap: int) -> int:
        """Return the pipeline's lag. It is kept small, so that the links of all stages are busy at the same time."""
        default_lag = super().lag(blocks, pieces, overlap)
        if not self._is_pipelined:
            return default_lag
        if overlap:  # a stage then waits only for messages that were sent at least one local step before
            return ceil(pieces / max(overlap + 1 - self.stages, 1))
        coupled = pipeline_stage_lag(pieces, len(self.trees), self.stages // 2)
        return min(default_lag, coupled or max(MIN_PIPELINE_LAG, pieces // self.stages))

    def receives(self, block: ExchangeBlock, piece: int) -> list[list[Receive]]:
        """Return, for each stage, the sender's rank and the size of every message received for a piece."""
        stages: list[list[Receive]] = [[] for _ in range(self.stages)]
        if self._is_four_bits:
            shares = [plan.receives for plan in self._four_bit_plans(block)[piece].values()]
        else:
            shares = [cut.route.receives(cut.codec.size) for cut in self._assign_columns_to_trees(block, piece)]
        for share in shares:
            for stage, receives in zip(stages, share, strict=False):
                stage += receives
        return stages

    def run(self, transport: Transport, block: ExchangeBlock, piece: int) -> Iterator[None]:
        """Average one piece by a reduction and a broadcast, along all trees concurrently."""
        if piece == 0:
            self._apply_weight_and_errors(block)
        # Fixed ranks wait for their sends in each stage. Sites keep their messages, which must therefore be copies.
        sends_views = not self.feedback and isinstance(transport, RankTransport)
        shares = self._make_shares(block, piece, sends_views=sends_views)
        self.members.count_bytes(2 * (self.members.living - 1) * sum(share.size for share in shares))
        generators = [share.stages() for share in shares]
        posts = [next(stages, None) for stages in generators]
        for _ in range(self.stages):
            sends: list[Send] = []
            receives: list[Receive] = []
            for share_sends, share_receives in filter(None, posts):
                sends += share_sends
                receives += share_receives
            wait = transport.start(sends, receives)
            yield
            arrived = iter(wait())
            for number, post in enumerate(posts):
                if post is not None:
                    _, share_receives = post
                    posts[number] = advance_stages(generators[number], [next(arrived) for _ in share_receives])
        if self.results is not None:
            self.results[block.number, piece] = [share.message for share in shares]

    def _apply_weight_and_errors(self, block: ExchangeBlock) -> None:
        """Multiply the values by this node's factor, and add the errors, unless the codec does that itself."""
        factor = self.own_factor
        for x, error in zip_longest(block.values, block.errors):
            if factor != 1:
                x.mul_(factor)
            if error is not None and not self._is_four_bits:
                x.add_(error)

    def _four_bit_plans(self, block: ExchangeBlock) -> list[dict[int, FourBitPlan]]:
        """Return, for each piece of a block, the plan of each stack that has tiles in it."""
        key = block.shape.matrices, block.pieces
        if key not in self._cached_plans:
            plans: list[dict[int, FourBitPlan]] = [{} for _ in range(block.pieces)]
            for stack, matrices in enumerate(block.shape.matrices):
                if not matrices:
                    continue
                for piece, parts in enumerate(divide_tiles(tiles_of(matrices), self.trees, block.pieces)):
                    shares = [TileShare(self._routes[k], tiles, bundle=k) for k, tiles in enumerate(parts)]
                    if any(map(len, parts)):
                        plans[piece][stack] = FourBitPlan(shares, self.members.world.device)
            self._cached_plans[key] = plans
        return self._cached_plans[key]

    def _make_shares(
        self, block: ExchangeBlock, piece: int, *, sends_views: bool = False
    ) -> Sequence[TreeShare | FourBitMean]:
        if self._is_four_bits:
            means = []
            for stack, plan in self._four_bit_plans(block)[piece].items():
                stack_errors = block.errors[stack] if block.errors else None
                means.append(FourBitMean(plan, block.values[stack], stack_errors, self.members.living))
            return means
        up_key = (block.turn, 0)
        down_key = (block.turn, self._downward_draw)
        shares = []
        share_class = TreeShare
        # A rank with one node is not enough: a peer with several may send it the messages of several children at once.
        has_one_node_per_rank = self.members.world.size == self.members.living
        if has_one_node_per_rank and len(block.values) == 1 and self.unit == "numbers":
            share_class = UncompressedShare if sends_views else SingleVectorShare
        for route, columns, codec in self._assign_columns_to_trees(block, piece):
            values = [x[:, part] for x, part in zip(block.values, columns, strict=True)]
            errors = [error[:, part] for error, part in zip(block.errors, columns, strict=False)]
            shares.append(share_class(route, values, errors, codec, (up_key, down_key), self.members.living))
        return shares

    def _assign_columns_to_trees(self, block: ExchangeBlock, piece: int) -> list[TreeColumns]:
        """Divide a piece's columns among the trees. With low-rank compression, each whole block uses one tree instead.

        The trees then take turns, from block to block and from exchange to exchange.
        """
        seed = block.number * block.pieces + piece
        widths = [columns.stop - columns.start for columns in block.shape.columns]
        if self.unit == "tensors":
            codec = Codec(block.shape.layout.pieces(block.dtypes), self._make_compressor, seed)
            route = self._routes[(block.turn + block.number) % len(self._routes)]
            return [TreeColumns(route, [slice(0, width) for width in widths], codec)]
        key = (tuple(widths), tuple(block.dtypes), seed, piece, block.pieces)
        if key not in self._cached_columns:
            self._cached_columns[key] = self._assign_columns_by_share(widths, block, piece, seed)
        return self._cached_columns[key]

    def _assign_columns_by_share(
        self, widths: Sequence[int], block: ExchangeBlock, piece: int, seed: int
    ) -> list[TreeColumns]:
        ranges = [_column_range_of_piece(width, piece, block.pieces) for width in widths]
        if self._is_faster_on_one_tree(sum(widths)):
            routes = [self._routes[self._widest]]
            by_stack = [[columns] for columns in ranges]
        else:
            routes = self._routes
            by_stack = [self._split_columns_by_share(columns) for columns in ranges]
        cuts = []
        for route, *columns in zip(routes, *by_stack, strict=True):
            sizes = [part.stop - part.start for part in columns]
            vectors = [Piece(k, slice(0, size), torch.Size([size]), block.dtypes[k]) for k, size in enumerate(sizes)]
            if any(sizes):
                cuts.append(TreeColumns(route, columns, Codec(vectors, self._make_compressor, seed)))
        return cuts

    def _is_faster_on_one_tree(self, numbers: int) -> bool:
        """Return whether one tree's links carry so many values in less time than the CPU needs to use all trees."""
        tree = self.trees[self._widest]
        seconds_per_stage = numbers * self._seconds_per_number / tree.share  # an upper bound
        return 2 * tree.depth * seconds_per_stage < self._cpu_seconds_per_piece

    def _split_columns_by_share(self, columns: slice) -> list[slice]:
        """Split a range of columns into one range per tree, in proportion to the trees' shares."""
        widths = (ceil(tree.share * (columns.stop - columns.start)) for tree in self.trees)
        bounds = (min(bound, columns.stop) for bound in accumulate(widths, initial=columns.start))
        return [slice(first, last) for first, last in pairwise(bounds)]


def _column_range_of_piece(width: int, piece: int, pieces: int) -> slice:
    return slice(width * piece // pieces, width * (piece + 1) // pieces)


class RecordedTreeMean(TreeMean):
    """Replays a tree mean from the messages recorded in `results`, without communicating.

    A site uses this class to catch up with an elastic run.
    """

    def run(self, transport: Transport, block: ExchangeBlock, piece: int) -> Iterator[None]:
        """Replace the values of one piece of a block by the means decoded from the roots' recorded messages."""
        assert self.results is not None
        for share, message in zip(self._make_shares(block, piece), self.results[block.number, piece], strict=True):
            if message is None:
                share.take_mean(None)
            else:
                share.take_mean(to_device(message, block.values[0].device))
        for _ in range(self.stages):
            yield


class TreeShare:
    """The part of a block's values that is averaged along one tree, in one piece of the pipeline.

    Attributes
    ----------
    message : Tensor or None
        The compressed mean that the root broadcasts, once it has arrived.
    """

    def __init__(
        self,
        route: TreeRoute,
        values: list[Tensor],
        errors: list[Tensor],
        codec: Codec,
        keys: tuple[SeedKey, SeedKey],
        nodes: int,
    ) -> None:
        self.codec = codec
        self.size = codec.size
        self.message: Tensor | None = None
        self._route = route
        self._values = values
        self._errors = errors
        self._up_key, self._down_key = keys
        self._nodes = nodes

    def stages(self) -> StageGenerator:
        """Reduce to the root, and then broadcast the mean.

        For each stage, this generator yields the sends and receives to start. The caller sends back the received data.
        """
        route = self._route
        receives = iter(route.receives(self.codec.size))
        for ascent in route.ascents:
            arrived = yield self._encode_for_parents(ascent), next(receives)
            for parents, data in zip(ascent.receives.values(), arrived, strict=True):
                if data is not None:
                    self._add_child_messages(parents, data.view(len(parents), -1))
        message = None
        if route.root is not None:
            message = self._encode_mean_at_root(route.root)
        for targets in route.forwards:
            arrived = yield [(peer, message) for peer in targets], next(receives)
            if arrived:
                (message,) = arrived
        self.take_mean(message)

    def _encode_for_parents(self, ascent: ReductionStage) -> list[Send]:
        """Compress the finished subtree sums, add them to local parents, and return the sends to remote parents."""
        if not ascent.count:
            return []
        keys = [self._up_key] * ascent.count
        device = self._values[0].device
        senders = _row_index(ascent.rows, device)
        sums = [x[senders] for x in self._values]
        packed = self.codec.encode(sums, keys)
        if self._errors or ascent.parents:
            decoded = self.codec.decode(packed, keys, sums)
            for error, total, decoded_rows in zip(self._errors, sums, decoded, strict=False):
                error[senders] = total.sub_(decoded_rows)
            if ascent.parents:
                inside = _row_index(ascent.inside, device)
                self._add_to_parents(ascent.parents, [decoded_rows[inside] for decoded_rows in decoded])
        return [(peer, packed[_row_index(rows, device)]) for peer, rows in ascent.sends.items()]

    def _add_child_messages(self, parents: list[int], packed: Tensor) -> None:
        keys = [self._up_key] * len(parents)
        if len(parents) == 1:
            self.codec.add_([x[parents[0] : parents[0] + 1] for x in self._values], None, packed, keys)
        else:
            self._add_to_parents(parents, self.codec.decode(packed, keys, self._values))

    def _add_to_parents(self, parents: list[int], children: Sequence[Tensor]) -> None:
        for x, rows in zip(self._values, children, strict=True):
            if len(set(parents)) == 1:  # faster, and deterministic on a GPU
                x[parents[0]] += rows.sum(0)
            else:
                x.index_add_(0, to_device(torch.tensor(parents, device="cpu"), x.device), rows)

    def _encode_mean_at_root(self, root: int) -> Tensor:
        for x, error in zip(self._values, self._errors, strict=False):
            error[root] = x[root]
        means = [x[root : root + 1].div_(self._nodes) for x in self._values]
        return self.codec.encode(means, [self._down_key])

    def take_mean(self, message: Tensor | None) -> None:
        """Replace the values of all local nodes by the decoded message."""
        self.message = message
        means = [x[:1].zero_() for x in self._values]
        if message is not None:
            self.codec.add_(means, None, message.view(1, -1), [self._down_key])
        for x, mean in zip(self._values, means, strict=True):
            if x.shape[0] > 1:
                x[1:] = mean
        if self._route.root is not None:
            for error, mean in zip(self._errors, means, strict=False):
                error[self._route.root].sub_(mean[0], alpha=self._nodes)


def _row_index(rows: slice | list[int], device: torch.device) -> slice | Tensor:
    """Return an index that selects `rows`. Indexing with the list itself would wait for a GPU."""
    if isinstance(rows, slice):
        return rows
    return to_device(torch.tensor(rows, dtype=torch.int64, device="cpu"), device)


class SingleVectorShare(TreeShare):
    """A `TreeShare` of one node's values of one dtype. It gives the same results with fewer calls and copies.

    Gradients are averaged in many small blocks in every step, so the cost of each call matters.
    """

    @property
    def _compressor(self) -> Compressor:
        return self.codec.segments[0].compressor

    def _random_seeds(self, key: SeedKey) -> list[int]:
        return self.codec.draws([key])[0]

    def _encode(self, x: Tensor, key: SeedKey) -> Tensor:
        return self._compressor.encode(x, self._random_seeds(key))

    def _encode_for_parents(self, ascent: ReductionStage) -> list[Send]:
        if not ascent.count:
            return []
        (parent,) = ascent.sends
        if self._errors:
            draws = self._random_seeds(self._up_key)
            return [(parent, self._compressor.encode_with_error(self._values[0], draws, self._errors[0]))]
        return [(parent, self._encode(self._values[0], self._up_key))]

    def _add_child_messages(self, parents: list[int], packed: Tensor) -> None:
        self._compressor.add_(self._values[0], None, packed, self._random_seeds(self._up_key))

    def _encode_mean_at_root(self, root: int) -> Tensor:
        for error in self._errors:
            error.copy_(self._values[0])
        return self._encode(self._values[0].div_(self._nodes), self._down_key)

    def take_mean(self, message: Tensor | None) -> None:
        """Replace the values by the decoded message."""
        self.message = message
        (mean,) = self._values
        if message is None:
            mean.zero_()
        else:
            self._compressor.decode_into(mean, message.view(1, -1), self._random_seeds(self._down_key))
        if self._errors and self._route.root is not None:
            self._errors[0].sub_(mean, alpha=self._nodes)


class UncompressedShare(SingleVectorShare):
    """A `SingleVectorShare` that sends its values without copying them."""

    def _encode(self, x: Tensor, key: SeedKey) -> Tensor:
        return x.view(torch.uint8)
