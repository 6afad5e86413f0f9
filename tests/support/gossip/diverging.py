"""What ranks do in the tests of steps that are known to diverge."""

import warnings

from torch import nn
from torch.optim import SGD

from topokit_trainer.gossip import GossipMixer

from support.processes.ranks import error_of


def _mixer_of(schedule, **options):
    model = nn.Linear(2, 2)
    return GossipMixer(model, schedule, optimizer=SGD(model.parameters(), 0.1, momentum=0.5), **options)


def first_step(schedule, options, saved_with=None, overlaps=False):
    """Return the error of a mixer's first step, and whether it has sent anything. `saved_with` describes a state."""

    def step():
        if overlaps:
            mixer.start()
            mixer.finish()
        else:
            mixer.mix()

    with warnings.catch_warnings(action="ignore"):
        mixer = _mixer_of(schedule, **options)
        if saved_with is not None:
            saved = _mixer_of(schedule, **saved_with)
            saved.skip_to(2)
            mixer.load_state_dict(saved.state_dict())
        before = mixer.bytes_sent
        return error_of(step), mixer.bytes_sent > before
