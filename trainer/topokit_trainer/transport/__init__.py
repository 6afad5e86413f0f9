"""Send bytes between ranks and between sites. `interface` defines the `Transport` protocol that averaging uses.

The ranks of a process group use `distributed`, or `exchange` and `shared_memory` for single rounds of gossip.
The sites of an elastic run use `outbox` and `fetching`, and serialize their training state with `encoding`.
"""
