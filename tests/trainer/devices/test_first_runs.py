"""A script uses all GPUs or is told why not, and leaves no process group behind."""

import pytest

from support.devices.first_runs import ROOT, example, exit_after, readme_loop
from support.devices.gpus import needs_two_devices
from support.processes.ranks import caught, run_ranks

pytestmark = [pytest.mark.dist, pytest.mark.integration]


@pytest.mark.gpu
@pytest.mark.parametrize("setup", ["init_process_group()", 'torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))'])
@needs_two_devices
def test_the_loop_of_the_readme_uses_both_gpus_without_a_warning(tmp_path, setup):
    assert run_ranks(caught, 2, readme_loop, tmp_path, setup, gpus=2) == [((k, "nccl", False), []) for k in range(2)]


@pytest.mark.gpu
@pytest.mark.parametrize(("gpus", "backend"), [(2, None), (2, "gloo"), (1, None)])
@needs_two_devices
def test_a_shared_gpu_is_reported_if_another_is_idle(tmp_path, gpus, backend):
    found = run_ranks(caught, 2, readme_loop, tmp_path, "", backend, gpus=gpus)
    assert [result for result, _ in found] == [(0, "gloo", backend is not None)] * 2
    told = [text for _, texts in found for text in texts]
    assert ["1 of 2 GPUs idle" in text and "set_device" in text for text in told] == [True] * (gpus - 1)


@pytest.mark.gpu
@pytest.mark.slow
@pytest.mark.parametrize("name", ["gossip.py", "squarm.py", "acid.py", "teleportation.py"])
@needs_two_devices
def test_the_examples_use_both_gpus(tmp_path, name):
    text = (ROOT / "docs" / "examples" / name).read_text().replace("every=5,", "every=5, consensus_step=0.5,")
    (tmp_path / name).write_text(text.replace("range(20)", "range(1)").replace("steps(900)", "steps(10)"))
    assert run_ranks(example, 2, tmp_path / name, gpus=2) == [0, 1]


@pytest.mark.parametrize("event", [None, "exception", "lost peer", "new group"])
def test_the_exit_destroys_only_the_group_of_the_mixer_and_never_hangs(event):
    assert run_ranks(exit_after, 2, event) == [event is not None] * 2
