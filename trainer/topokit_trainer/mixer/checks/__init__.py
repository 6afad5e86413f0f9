"""The checks of a user's script. They only warn, and end with the last mixer.

==========================  ============================================================================================
`switch`                    ``TOPOKIT_CHECKS=0`` turns them off
`training`                  `Training`: which optimizers step, and what they train
`missed_rounds`, `unmixed`  training without rounds; trained tensors that are not mixed
`undone_rounds`             an optimizer that overwrites the weights
`equal_steps`               ranks that stay identical without gossip
`equal_rates`               learning rates that differ despite the drift correction
`shared_gpus`               ranks that share a GPU while others are idle
`long_waits`                ranks that make different calls
`reductions`, `schedulers`  losses and schedulers with which a split batch differs from one machine
==========================  ============================================================================================
"""
