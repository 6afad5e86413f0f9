"""CHOCO-SGD, SPARQ-SGD and SQuARM-SGD: what is counted, and when triggers fire."""

import numpy as np
import pytest
import torch

from support.cases.algorithms import case_of
from support.runner.workers import final_parameters


@pytest.mark.parametrize("name", ["choco-sgd, QSGD", "sparq-sgd"])
def test_bytes_are_those_of_packed_models_and_a_byte_of_each_trigger(name):
    trainer = case_of(name)
    final, counts = trainer.run().final, trainer.nodes.counts
    header, size = int(name == "sparq-sgd"), trainer.algorithm.replicas.codec.size
    sent = counts.messages * (size + header) + counts.silent * header
    assert (counts.bytes, counts.packed) == (sent, sent / 2)  # on a ring both neighbours hear the same
    assert (final["bytes_sent_per_node"], final["bytes_packed_per_node"]) == (round(sent / 4), round(sent / 8))


def test_public_estimates_are_mixed_without_messages():
    # All speak in the first ten rounds, and none later.
    trainer = case_of("sparq-sgd", trigger="step:0,1e12,10", lr=1e-3, perturb=1.0, steps=16, local_steps=1)
    W, mix, messages, changes = trainer.schedule.round(0).to_dense(), trainer.algorithm._mix_compressed, [], []

    def watched(nodes, number, threshold):
        before = final_parameters(trainer).copy()
        mix(nodes, number, threshold)
        messages.append(nodes.counts.messages)
        changes.append(final_parameters(trainer) - before)

    trainer.algorithm._mix_compressed = watched
    trainer.run()
    assert messages[:12] == [*range(8, 88, 8), 80, 80]
    hats = trainer.algorithm.replicas.own[0].numpy()
    assert np.abs(changes[10:] - 0.3 * (W @ hats - hats)).max() < 1e-12
    assert np.abs(changes[10]).max() > 1e-3


def test_an_unchanged_model_sends_no_update():
    for lr, said in ((0.0, (0, 40)), (0.1, (40, 0))):
        trainer = case_of("sparq-sgd", trigger="constant:0", lr=lr, perturb=0.0, steps=5, local_steps=1)
        trainer.run()
        assert (trainer.nodes.counts.messages, trainer.nodes.counts.silent) == said


def test_the_trigger_fires_for_a_diverged_model():
    trainer = case_of("sparq-sgd", trigger="constant:1", compressor="identity")
    trainer.nodes.parameters[0][2] = torch.nan
    trainer.algorithm._mix_compressed(trainer.nodes, 0, 1e9)
    assert (trainer.nodes.counts.messages, trainer.nodes.counts.silent) == (2, 6)
    assert np.isnan(final_parameters(trainer)).any(axis=1).tolist() == [False, True, True, True]
