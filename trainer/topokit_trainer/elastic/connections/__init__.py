"""Byte streams between sites, including sites that can only make outgoing connections. PyTorch is not needed.

An `invitation` holds the secret of a run, from which the keys of every `connection` are derived. A `listener` admits
connections. The lighthouse's port is a `gateway`. Each rank keeps a `registration` with the gateway. By `delegation`,
the gateway holds a client of torchft for each site.

Each rank has an `endpoint`, which finds `routes` to the rank's peers, if necessary through `meetings` at a relay. The
endpoint keeps a `pool` of connections to each peer, and chooses their number. `uploads` and `downloads` spread one
stream over several connections. All deadlines use one `clock`.
"""
