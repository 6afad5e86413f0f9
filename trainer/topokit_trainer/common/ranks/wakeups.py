"""Let ranks sleep in the key-value store until another rank wakes them.

A sleeping rank must still notice signals and lost ranks. Short calls of ``store.wait`` would allow that, but PyTorch
logs each one that expires. Polling would delay the rank and load the store. So a thread makes one long call.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from threading import Event, Thread

from torch.distributed import PrefixStore, Store, TCPStore  # type: ignore[attr-defined]

LONGEST_WAIT = timedelta(days=24)  # PyTorch passes the milliseconds to the system as a 32-bit integer


class Wakeups:
    """Named notifications among the ranks that share a store. Each one ends one wait."""

    def __init__(self, store: Store) -> None:
        # A second connection needs the same prefix, but a `PrefixStore` does not tell its own.
        prefix = store.compare_set("prefix of wake-ups", "", f"topokit {uuid.uuid4().hex}").decode()
        while isinstance(store, PrefixStore):
            store = store.underlying_store
        self._store = PrefixStore(prefix, store)
        if isinstance(store, TCPStore):  # a wait blocks all other calls on its connection
            timeout = store.timeout  # type: ignore[attr-defined]
            store = TCPStore(store.host, store.port, wait_for_workers=False, timeout=timeout)
        self._store_for_waits = PrefixStore(prefix, store)

    def notify(self, name: str) -> None:
        """End the present or the next wait for `name`."""
        self._store.set(name, "")

    def wait(self, name: str, check: Callable[[], None], interval: float) -> None:
        """Wait for a notification. Every `interval` seconds, call `check`, which may raise an error to end the wait."""
        errors: list[RuntimeError] = []
        has_ended = Event()  # after an interrupted `Thread.join`, the next one may not wait

        def wait_in_store() -> None:
            try:
                self._store_for_waits.wait([name], LONGEST_WAIT)
                self._store_for_waits.delete_key(name)
            except RuntimeError as error:
                errors.append(error)
            has_ended.set()

        Thread(target=wait_in_store, name="topokit wait", daemon=True).start()
        try:
            while not has_ended.wait(interval):
                check()
        except BaseException:
            # End the thread now. If it returned from PyTorch while Python exits, it would abort the process.
            with suppress(RuntimeError):
                self.notify(name)
            has_ended.wait(interval)
            raise
        if errors:
            raise errors[0]
