"""Full-batch training with the drift correction, in which the script calls ``load_state_dict``."""

from copy import deepcopy
from threading import current_thread
from unittest import mock

import torch
from torch import nn

from topokit_trainer.gossip import GossipMixer
from topokit_trainer.gossip.coordinator import Coordinator

from support.gossip.workers import rank, said


class Script:
    """Each method with a `step` is something that the script may do before its steps."""

    def __init__(self, overlap=False, correct_drift=True, scripted=False):
        torch.manual_seed(0)
        self.overlap = overlap
        self.model = nn.ModuleDict({name: nn.Linear(1, 1, bias=False) for name in ("online", "target")})
        if scripted:
            self.model.online = torch.jit.script(self.model.online)
        self.weight = self.model.online.weight
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.25)
        self.mixer = GossipMixer(self.model, "ring", optimizer=self.optimizer, correct_drift=correct_drift)
        self.first = deepcopy(self.model.state_dict())

    def train(self, action, steps):
        for step in range(steps):
            getattr(self, action)(step)
            if self.overlap:
                self.mixer.start()
            self.weight.grad = self.weight.detach() - rank()
            if self.overlap:
                self.mixer.finish()
            self.optimizer.step()
            if not self.overlap:
                self.mixer.mix()

    def nothing(self, step):
        pass

    def target(self, step):
        self.model.target.load_state_dict(self.model.online.state_dict())

    def own_optimizer(self, step):
        self.optimizer.load_state_dict(self.optimizer.state_dict())

    def own_model(self, step):
        self.model.load_state_dict(self.model.state_dict())

    def ema(self, step):
        own = deepcopy(self.model.state_dict())
        self.model.load_state_dict(self.first)
        self.model.load_state_dict(own)

    def ema_in_place(self, step):
        own = deepcopy(self.model.state_dict())
        self.weight.data.zero_()
        self.model.load_state_dict(own)

    def restored_in_place(self, step):
        own = self.weight.detach().clone()
        self.model.load_state_dict(self.first)
        self.weight.data.copy_(own)

    def ema_after_clamping(self, step):
        self.clamping(step)
        if rank() == 0:
            self.restored_in_place(step)

    def clamping(self, step):
        self.weight.data.clamp_(max=1)

    def average(self, step):
        self.model.load_state_dict(self.mixer.average_state_dict())

    def average_in_place(self, step):
        self.weight.data.copy_(self.mixer.average_state_dict()["online.weight"])

    def in_turns(self, step):
        if step % 2:
            self.own_model(step)
        else:
            self.own_optimizer(step)

    def rollback(self, step):
        self.model.online.load_state_dict({"weight": self.first["online.weight"]})
        self.own_optimizer(step)

    def rollback_once(self, step):
        if step == 8:
            self.rollback(step)

    def late(self, step):
        if step == 5 + (rank() == 3):
            self.rollback(step)

    def with_mixer(self, step):
        if step == 4:
            self.saved = deepcopy(self.mixer.state_dict())
        if step == 6:
            self.mixer.load_state_dict(self.saved)


def trained(action, overlap=False, steps=12, idle=(), correct_drift=True, scripted=False):
    """Return the warnings and the error, and the final weight."""
    script = Script(overlap, correct_drift, scripted)

    def train():
        with script.mixer.join():
            script.train(action, 2 if rank() in idle else steps)

    return said(train), script.weight.item()


def resumed_with_outer_steps(scripted):
    """Load the mixer and other weights in the middle of a run, and return the final weight."""
    torch.manual_seed(0)
    model = nn.Linear(1, 1, bias=False)
    if scripted:
        model = torch.jit.script(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.25)
    mixer = GossipMixer(model, "ring", outer="gossip-diloco", every=2)
    for step in range(8):
        if step == 2:
            mixer.load_state_dict(deepcopy(mixer.state_dict()))
        if step == 4:
            model.load_state_dict({"weight": torch.full((1, 1), 9.0)})
        model.weight.grad = model.weight.detach() - rank()
        optimizer.step()
        mixer.mix()
    return model.weight.item()


def publishes_after_a_rollback():
    """Return whether later steps write their counters to the store."""
    script = Script()
    script.train("rollback", 2)
    threads = []
    with mock.patch.object(Coordinator, "_publish_counters", side_effect=lambda: threads.append(current_thread())):
        script.train("nothing", 5)
    return current_thread() in threads
