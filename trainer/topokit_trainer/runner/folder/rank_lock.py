"""Lock a run's folder for all its ranks. `lock` has the lock itself, and needs no PyTorch."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from torch.distributed import Store  # type: ignore[attr-defined]

from topokit.errors import InputError
from topokit_trainer.common.ranks.world import ALL_RANKS_ERROR_MARK, World, using_store
from topokit_trainer.runner.folder.lock import locking_folder
from topokit_trainer.runner.folder.stored_run import FolderInUseError

REFUSAL_KEY = "folder in use"  # in the store: rank 0's error, or nothing


@contextmanager
def locking_folder_for_ranks(out: Path | None, world: World) -> Iterator[None]:
    """Let rank 0 lock the folder, and raise its error on all ranks. All ranks must enter the block."""
    own_folder = out if world.process == 0 else None
    with ExitStack() as lock:
        if world.backend is not None or world.store is None:
            with world.raising_on_all_ranks():
                lock.enter_context(locking_folder(own_folder))
        else:  # ranks on a real clock have no process group
            refusal = ""
            try:
                lock.enter_context(locking_folder(own_folder))
            except InputError as error:
                # If rank 0 has been restarted, another rank of its own run holds the lock.
                if not (isinstance(error, FolderInUseError) and _has_begun(world.store)):
                    refusal = str(error)
            _raise_refusal_of_rank_0(refusal, world)
        yield


def _has_begun(store: Store) -> bool:
    """Return whether rank 0 of this run has locked the folder before."""
    with using_store("joining the run"):
        return store.check([REFUSAL_KEY]) and not store.get(REFUSAL_KEY)


def _raise_refusal_of_rank_0(refusal: str, world: World) -> None:
    assert world.store is not None
    with using_store("waiting for rank 0"):
        if world.process == 0:
            world.store.set(REFUSAL_KEY, refusal)
        refusal = world.store.get(REFUSAL_KEY).decode()
    if refusal:
        error = InputError(refusal)
        setattr(error, ALL_RANKS_ERROR_MARK, True)
        raise error
