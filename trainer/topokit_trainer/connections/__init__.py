"""Streams of bytes between sites that may only dial out. Nothing here needs PyTorch.

An `invitation` holds the secret of a run, from which `tls` derives the keys of every `connection`. A `listener` admits
connections. The lighthouse's port is a `gateway`, with which each rank has a `registration`, and through which its
`tunnel` leads to torchft. A rank's `endpoint` finds `routes` to its peers, if need be by `meetings` at a relay, and
keeps a `pool` of connections to each. `uploads` and `downloads` spread one stream over several, as `width` decides.
"""
