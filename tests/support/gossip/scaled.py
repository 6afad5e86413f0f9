"""Loops whose weights have an eigenvalue near -1. Each rank minimizes the squared norm of its vector."""

from contextlib import redirect_stderr
from functools import cache
from io import StringIO

from torch.optim import SGD

from topokit import design
from topokit_trainer.gossip import GossipMixer

from support.gossip.workers import own_vector, rank, said

RANKS = 4
STEPS = 6
RATE = 0.2
BETA = 0.9


@cache
def path():
    """Its smallest eigenvalue is -cos(pi / 4)."""
    return design("path", RANKS, weights="laplacian")


def loop(way, scale_weights=True, rate=RATE):
    """Return the final vector, and what was logged. `way` is "blocking", "overlapped", "resumed" or "uneven"."""
    x = own_vector()
    optimizer = SGD([x], lr=rate, momentum=BETA)
    options = {"broadcast": False, "optimizer": optimizer, "momentum_mixing": "mixed", "scale_weights": scale_weights}

    def take_steps(mixer, count):
        for _ in range(count):
            x.grad = x.detach().clone()
            if way != "blocking":
                mixer.start()
                mixer.finish()
            optimizer.step()
            if way == "blocking":
                mixer.mix()

    with redirect_stderr(StringIO()) as log:
        mixer = GossipMixer([x], path(), **options)
        take_steps(mixer, 2)
        if way == "resumed":
            state = mixer.state_dict()
            mixer = GossipMixer([x], path(), **options)
            mixer.load_state_dict(state)
        with mixer.join():
            take_steps(mixer, 0 if way == "uneven" and rank() == 1 else STEPS - 2)
    return x.detach().numpy(), log.getvalue()


def diverging():
    return said(lambda: loop("blocking", rate=1e200))


def disagreeing():
    return said(lambda: loop("overlapped", scale_weights=rank() > 0))
