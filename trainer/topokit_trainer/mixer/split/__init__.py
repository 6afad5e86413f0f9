"""One batch, split among unequal machines by their speed, for fixed ranks and for elastic sites alike.

========================================  ==============================================================================
`phases`                                  start here: when a run changes its strategy
`status`, `plan`, `messages`              a round's measurements; its decisions; the line that explains them
`loading`, `reader`                       `SplitSource`: turns the script's DataLoader into this rank's local batches
`order`, `micro_batches`, `step`          the script's batches; their division into micro-batches; the weights of those
`backward`                                notices the end of a backward pass in a loop that does not report it
`share`, `speed`, `link`                  `BatchShare`: what a rank knows of the run; its throughput; the link probe
`sync`, `gradients`, `overlap`            `GradientSync`: a machine's part in each mean; the mean; its overlapped form
`conditions`                              says whether the result is that of one machine
========================================  ==============================================================================
"""
