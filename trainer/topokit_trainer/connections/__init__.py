"""Byte streams between sites, including sites that can only make outgoing connections. PyTorch is not needed.

An `invitation` holds the secret of a run, from which `tls` derives the keys of every `connection`. A `listener` admits
connections. The lighthouse's port is a `gateway`. Each rank keeps a `registration` with the gateway, and reaches
torchft through a `tunnel`.

A rank's `endpoint` finds `routes` to its peers, if necessary through `meetings` at a relay, and keeps a `pool` of
connections to each peer. `uploads` and `downloads` spread one stream over several connections, and `width` chooses how
many.
"""
