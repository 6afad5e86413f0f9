"""Users' scripts with mixers on GPUs, over gloo and NCCL.

Ranks take seconds to start on a real GPU, so the scripts of a class share one launch for each backend.
"""

import pytest

from support.cases.grids import fast_only
from support.devices import user_graphs, user_optimizers, user_rounds
from support.devices.gpus import REAL_GPUS
from support.devices.user_loops import RANKS, run_scripts
from support.processes.ranks import run_ranks

pytestmark = [pytest.mark.integration, pytest.mark.gpu, pytest.mark.dist, pytest.mark.timeout(600)]

BACKENDS = ["nccl", "gloo"]
STREAMS_AND_SCALERS = [
    user_rounds.overlap_with_queued_kernels,
    user_rounds.training_on_other_streams,
    user_rounds.fp16_overflow_on_one_rank,
    user_optimizers.hooks_with_a_scaler_and_fused_adamw,
    user_optimizers.nan_while_the_host_runs_ahead,
]
SCHEDULES_AND_MODELS = [
    user_rounds.directed_matrix,
    user_rounds.random_rounds_with_idle_ranks,
    user_rounds.complete_graph_equals_ddp,
    user_rounds.channels_last_with_batch_norm,
    user_rounds.last_layer_on_the_cpu,
    user_rounds.many_odd_tensors_and_their_memory,
    user_rounds.kernels_for_each_dtype_and_size,
    user_rounds.first_layers_on_the_cpu,
]
OPTIMIZERS_AND_HOOKS = [
    user_optimizers.accumulation_and_clipping,
    user_optimizers.drift_correction_with_foreach_and_fused_adamw,
    user_optimizers.teleportation_with_fused_adamw,
    user_optimizers.outer_steps_under_tf32_and_autocast,
    user_optimizers.offloading_with_queued_kernels,
    user_optimizers.hook_with_queued_kernels,
    user_optimizers.four_bit_hook_with_one_bad_value,
]
CHECKPOINTS = [
    user_optimizers.saved_average_is_the_mean,
    user_optimizers.resumed_drift_correction,
    user_optimizers.resumed_top_k,
    user_optimizers.resumed_during_an_outer_exchange,
    user_optimizers.resumed_teleportation,
]
GRAPHS = [
    user_graphs.graph_captured_after_the_first_rounds,
    user_graphs.compiled_model,
    user_graphs.compiled_model_with_cuda_graphs,
]


@pytest.fixture(scope="class")
def checks_of_ranks(request):
    """The checks of each rank, for all scripts of a class."""
    backend = request.param
    gpus = RANKS if backend == "nccl" else 1
    return run_ranks(run_scripts, RANKS, backend, request.cls.scripts, gpus=gpus, timeout=280)


def assert_all_hold(checks_of_ranks, script):
    misses = []
    for rank, checks in enumerate(checks_of_ranks):
        assert checks[script.__name__], "the script has checked nothing"
        misses += [f"rank {rank}: {check.claim}" for check in checks[script.__name__] if not check.holds]
    assert not misses, "\n".join(["these claims are false:", *misses])


@pytest.mark.parametrize("checks_of_ranks", fast_only(BACKENDS, "nccl"), indirect=True)
class TestStreamsAndScalers:
    scripts = STREAMS_AND_SCALERS

    @pytest.mark.parametrize("script", scripts)
    def test_script(self, checks_of_ranks, script):
        assert_all_hold(checks_of_ranks, script)


@pytest.mark.slow
@pytest.mark.parametrize("checks_of_ranks", BACKENDS, indirect=True)
class TestSchedulesAndModels:
    scripts = SCHEDULES_AND_MODELS

    @pytest.mark.parametrize("script", scripts)
    def test_script(self, checks_of_ranks, script):
        assert_all_hold(checks_of_ranks, script)


@pytest.mark.slow
@pytest.mark.parametrize("checks_of_ranks", BACKENDS, indirect=True)
class TestOptimizersAndHooks:
    scripts = OPTIMIZERS_AND_HOOKS

    @pytest.mark.parametrize("script", scripts)
    def test_script(self, checks_of_ranks, script):
        assert_all_hold(checks_of_ranks, script)


@pytest.mark.slow
@pytest.mark.parametrize("checks_of_ranks", BACKENDS, indirect=True)
class TestCheckpoints:
    scripts = CHECKPOINTS

    @pytest.mark.parametrize("script", scripts)
    def test_script(self, checks_of_ranks, script):
        assert_all_hold(checks_of_ranks, script)


@pytest.mark.slow
@pytest.mark.skipif(not REAL_GPUS, reason="needs a real GPU, for Inductor and CUDA graphs")
@pytest.mark.parametrize("checks_of_ranks", BACKENDS, indirect=True)
class TestGraphs:
    scripts = GRAPHS

    @pytest.mark.parametrize("script", scripts)
    def test_script(self, checks_of_ranks, script):
        assert_all_hold(checks_of_ranks, script)
