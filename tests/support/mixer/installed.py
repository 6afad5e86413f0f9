"""What the checks of a script install in a rank's process."""

import gc
import os
import threading

from torch import nn
from torch.optim import SGD
from torch.optim.optimizer import _global_optimizer_pre_hooks, register_optimizer_step_pre_hook

from topokit_trainer.gossip import GossipMixer
from topokit_trainer.mixer.checks import long_waits


def _threads():
    return [thread for thread in threading.enumerate() if thread.name == long_waits.THREAD]


def set_switch(value):
    os.environ["TOPOKIT_CHECKS"] = value


def with_and_after_a_mixer(options):
    """Return the numbers of global hooks, of threads, and of the model's hooks."""
    long_waits.PATIENCE = 0.6
    model = nn.Linear(2, 2)

    def installed():
        of_model = [*(model.bias._post_accumulate_grad_hooks or ()), *model._load_state_dict_post_hooks]
        return len(_global_optimizer_pre_hooks), len(_threads()), len(of_model)

    mixer = GossipMixer(model, "ring", **options)
    before = installed()
    if options:
        mixer.mix()
    del mixer
    gc.collect()
    for thread in _threads():
        thread.join(30)
    return before, installed()


def deleted_inside_a_hook():
    """The last mixer goes while PyTorch iterates over several hooks. Return how many of the script's hooks ran."""
    model = nn.Linear(2, 2)
    mixers = [GossipMixer(model, "ring")]
    calls = []

    def delete(*_):
        mixers.clear()
        calls.append(gc.collect())

    with register_optimizer_step_pre_hook(delete), register_optimizer_step_pre_hook(delete):
        SGD(model.parameters()).step()
    return len(calls)
