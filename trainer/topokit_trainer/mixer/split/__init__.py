"""One batch, split among unequal machines by their speed, for fixed ranks and for elastic sites alike.

===========================  ===========================================================================================
`loading`, `reader`          `SplitSource`: turns the script's DataLoader into this rank's part of each step
`order`, `passes`, `step`    the script's batches; their division into passes; the weights of those passes
`backward`                   notices the end of a backward pass in a loop that does not report it
`share`, `speed`             `Share`: what a rank knows of the run, and its timer; the fixed cost and the speed
`sync`, `gradients`      `GradientSync`: a machine's part in averaging gradients in every step; the mean itself
`overlap`                    the exact mean on fixed ranks, which begins during the backward pass
`plan`, `status`, `telling`  the plan of a round; the numbers from which it is made; the line that explains it
`conditions`                 checks whether the result is that of one machine, with `reductions` and `schedulers`
`link`                       the measurement of an exchange before the first step
===========================  ===========================================================================================

`topokit.network.strategies` chooses between gradients, compressed gradients, local steps and one machine.
"""
