"""What is sent to whom.

`engine` takes single rounds of a schedule, and `compressed` those of CHOCO-SGD, on `replicas` and `channels`.
Outer steps stream blocks through a `pipeline`, with one of the kinds of `interface`: `gossip`, `period`, `all_reduce`,
`trees` or `gather`.
"""
