"""The trainer takes a function wherever it takes the name of a topology."""

import networkx as nx
from torch import nn

from topokit import design_graph
from topokit_trainer import GossipMixer, TrainConfig, sweep, train
from topokit_trainer.mixer.combinations import combine
from topokit_trainer.mixer.settings import Settings

CONFIG = TrainConfig(problem="quadratic", steps=2, lr=0.001)


def ring(nodes):
    """Return a path, so that the registered topology of this name would give other results."""
    return nx.path_graph(nodes)


def test_a_run_and_a_sweep_train_on_the_graph_of_a_function():
    expected = train(nx.path_graph(6), CONFIG).final["consensus_distance"]
    assert train(ring, CONFIG, nodes=6).final["consensus_distance"] == expected
    runs = sweep([ring, lambda n: nx.path_graph(n)], CONFIG, nodes=6)
    assert runs.table(["consensus_distance"])[1] == [["ring", expected], ["lambda", expected]]


def test_a_mixer_calls_the_function_with_its_number_of_ranks():
    assert combine(ring, Settings.of(None, None, None), 5).schedule == design_graph(nx.path_graph(5))
    assert GossipMixer(nn.Linear(2, 2), ring).size == 1


def test_a_sweep_reads_a_dictionary_of_neighbours_as_one_graph():
    expected = train(nx.path_graph(6), CONFIG).final["consensus_distance"]
    runs = sweep(nx.to_dict_of_lists(nx.path_graph(6)), CONFIG)
    assert runs.table(["consensus_distance"])[1] == [["schedule", expected]]
