"""Moving bytes. `interface` is what averaging needs of a transport.

Between the ranks of a process group: `distributed`, and for single rounds `exchange` with `shared_memory`.
Between sites that come and go: `outbox` and `fetching`, with `encoding` for states.
"""
