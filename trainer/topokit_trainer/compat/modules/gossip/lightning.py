"""A released import path."""

from topokit.compat import redirect

redirect(__name__, "topokit_trainer.callbacks.lightning")
