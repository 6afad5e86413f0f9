"""The rivals that use the exact mean on given links equal the algorithms that they stand for."""

import networkx as nx
import numpy as np
import pytest

from topokit import as_schedule, recommend
from topokit_trainer import train

pytestmark = pytest.mark.integration

NODES = 7
TREE = recommend(nx.path_graph(NODES), goal="exact-mean", max_degree=1).best.schedule
LOCAL_MEANS = f"local_means:LocalMeans,rounds_per_mean={TREE.period}"
SGD = {"lr": 0.05, "momentum": 0.9}
CORRECTED_ADAMW = {"lr": 0.003, "optimizer": "adamw", "correct_drift": True}


def final_metrics(schedule, **options):
    common = {"steps": 20, "batch_size": 8, "partition": "sorted", "lr_schedule": "cosine", "dtype": "float64"}
    return train(schedule, gradients="vmap", report=lambda note: None, **common, **options).final


def test_with_sgd_the_exact_mean_in_every_step_is_the_all_reduce():
    along_tree = final_metrics(TREE, rounds_per_step=TREE.period, **SGD)
    all_reduce = final_metrics(TREE, algorithm="allreduce", **SGD)
    assert along_tree["node_loss_mean"] == pytest.approx(all_reduce["node_loss_mean"], rel=1e-9)
    assert along_tree["bytes_sent_per_node"] == pytest.approx(all_reduce["bytes_sent_per_node"], abs=1)


@pytest.mark.parametrize("options", [SGD, SGD | {"correct_drift": True}, SGD | {"momentum_mixing": "quasi-global"}])
def test_local_means_equal_gossip_that_averages_whenever_the_rounds_suffice(options):
    assert TREE.period == 7  # so four rounds per step suffice after the steps 2, 4, 6 and 7
    mean = np.full((NODES, NODES), 1 / NODES)
    idle = np.eye(NODES)
    expected = final_metrics(as_schedule([idle, mean, idle, mean, idle, mean, mean]), scale_weights="no", **options)
    local_means = final_metrics(TREE, algorithm=LOCAL_MEANS, rounds_per_step=4, **options)
    assert local_means["node_loss_mean"] == pytest.approx(expected["node_loss_mean"], rel=1e-6)
    assert local_means["round"] == 77  # eleven whole means fit into 80 rounds


def test_with_enough_rounds_for_every_step_local_means_equal_the_corrected_exact_mean():
    # Each hop rounds Adam's second moment, so the reference must use the tree too.
    options = CORRECTED_ADAMW | {"rounds_per_step": TREE.period}
    local_means = final_metrics(TREE, algorithm=LOCAL_MEANS, **options)
    assert local_means["node_loss_mean"] == pytest.approx(final_metrics(TREE, **options)["node_loss_mean"], rel=1e-9)
