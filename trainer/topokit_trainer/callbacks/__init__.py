"""Callbacks that make the trainers of other libraries gossip, on fixed ranks or as a site of an elastic run.

=============================  =========================================================================================
`hugging_face`, `lightning`    each library's `GossipCallback`
`private_names`                all private names of these libraries that the callbacks use
`driver`                       the interface through which a callback drives a mixer
`fixed_ranks`, `elastic_site`  its two implementations
`options`                      the callbacks' options, which select the implementation
`shared_loader`                the DataLoader through which a trainer gets its share of the batches
`trainer_data`                 using that DataLoader in Hugging Face's Trainer
`checkpoint_transfer`          sending the ranks' states to and from a checkpoint on rank 0
=============================  =========================================================================================
"""
