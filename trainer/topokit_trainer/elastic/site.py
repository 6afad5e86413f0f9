"""The ranks of a site, acting as one: with FSDP each talks to the same rank of a peer, otherwise rank 0 for all."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from io import BytesIO
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.utils._pytree import tree_map, tree_map_only

from topokit_trainer.elastic.transport import Outbox, fetch

T = TypeVar("T")
SHARD = "topokit shard"


class Site:
    """The ranks of the default process group, or one process alone. All of them call each method together."""

    outbox: Outbox

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self.rank, self.size = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
        self._group = dist.new_group(backend="gloo", timeout=timedelta(days=1)) if self.size > 1 else None
        self._layouts = {_layout(p): p for p in parameters if isinstance(p, DTensor)}
        self.shards = self.size if self._layouts else 1

    def gather(self, value: T) -> list[T]:
        """Return the values of all ranks."""
        values = [value] * self.size
        if self.size > 1:
            dist.all_gather_object(values, value, self._group)
        return values

    def first(self, value: T) -> T:
        """Return the value of rank 0."""
        values = [value]
        if self.size > 1:
            dist.broadcast_object_list(values, 0, self._group)
        return values[0]

    def publish(self, what: str, value: Any) -> None:
        """Offer a copy of a value to other sites."""
        if self.rank < self.shards:
            self.outbox.publish(what, self.dumps(value))

    def fetch(
        self, what: str, peers: Mapping[str, Sequence[tuple[str, int]]], timeout: float
    ) -> Callable[[], dict[str, Any]]:
        """Begin to fetch from some sites; return a function that waits for the values that reach all ranks."""
        pool, own = ThreadPoolExecutor(len(peers) or 1), peers if self.rank < self.shards else {}
        coming = {
            p: pool.submit(fetch, ranks[self.rank], self.outbox.digest, what, timeout) for p, ranks in own.items()
        }
        pool.shutdown(wait=False)

        def wait() -> dict[str, Any]:
            got = {peer: data for peer, future in coming.items() if (data := future.result())}
            got = self.first(got) if self.shards == 1 else got
            whole = set.intersection(*self.gather(set(got)))
            return {peer: self.loads(data) for peer, data in got.items() if peer in whole}

        return wait

    def dumps(self, value: Any) -> bytes:
        """Serialize a value; of distributed tensors, this rank's shards."""
        torch.save(tree_map_only(DTensor, lambda x: {SHARD: (_layout(x), x.to_local())}, value), file := BytesIO())
        return file.getvalue()

    def loads(self, data: bytes) -> Any:
        """Read tensors and plain data, never code; shards take their place on this site's mesh."""

        def is_shard(x: Any) -> bool:
            return isinstance(x, dict) and SHARD in x

        def placed(layout: str, shard: Tensor) -> Tensor:
            like = self._layouts[layout]
            return DTensor.from_local(shard, like.device_mesh, like.placements, shape=like.shape, stride=like.stride())

        value = torch.load(BytesIO(data), map_location="cpu", weights_only=True)
        return tree_map(lambda x: placed(*x[SHARD]) if is_shard(x) else x, value, is_leaf=is_shard)


def _layout(tensor: DTensor) -> str:
    return f"{tuple(tensor.shape)} {tensor.device_mesh.shape} {tensor.placements}"
