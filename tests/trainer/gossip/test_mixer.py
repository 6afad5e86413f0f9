"""Gossip in one's own training loop, against W X."""

import sys

import numpy as np
import pytest
import torch
from torch import nn
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

from topokit import design
from topokit.errors import InputError
from topokit_trainer.gossip import GossipMixer, OuterStep, gossip

from support.cases.grids import with_optional
from support.devices.waits import fewer_steps, late_peer
from support.gossip.uneven_loops import ends_early
from support.gossip.workers import (
    ROUNDS,
    Case,
    Launches,
    Model,
    beside_other_groups,
    by_hooks,
    first_rounds,
    gossip_again,
    held_up,
    interrupted,
    mistaken,
    run_all,
    start_of,
    train,
    unlike_numbers_of_mixers,
    warnings_of_outer_step,
    watched,
    while_others_compute,
)
from support.processes.ranks import KILL, mortal_ranks, run_ranks

DEVICES = ["cpu", pytest.param("cuda", marks=[pytest.mark.gpu, pytest.mark.slow])]
PLAIN = {"every": 1, "outer": OuterStep(lr=1.0, momentum=0.0, offload=True)}  # these steps are gossip

CASES = {
    "one peer": Case(),
    "several peers": Case("ring"),
    "drawn": Case("od-equidyn"),
    "drawn, some idle": Case("matcha"),
    "messages": Case(model="messages"),
    "start and finish": Case(how="start"),
    "outer steps": Case(options=PLAIN),
    "all-reduce": Case("complete", options=PLAIN | {"outer": OuterStep("diloco", lr=1.0, momentum=0.0)}),
    "compressed": Case("one-peer-hypercube", options={"compressor": "identity", "consensus_step": 1.0}),
    "half of it in bfloat16": Case(model="half of it in bfloat16"),
    "unfrozen": Case(model="unfrozen"),
    "unfrozen, start": Case(how="start", model="unfrozen"),
    "unfrozen parameters": Case(model="unfrozen parameters"),
    "FSDP2": Case(model="FSDP2"),
}
OPTIONAL = ("outer steps", "all-reduce", "unfrozen", "unfrozen, start", "unfrozen parameters", "FSDP2")
BUFFERS = {name for name, _ in Model().named_buffers()}


@pytest.fixture(scope="module", params=DEVICES)
def trained(request):
    """What each rank has before and after each round, by case."""
    size = 4
    given = {name: c._replace(topology=design(c.topology, size)) for name, c in CASES.items() if not c.model}
    calls = {name: (train, case, request.param) for name, case in (CASES | given).items()}
    return Launches(size, calls, OPTIONAL, gpus=size if request.param == "cuda" else 0)


def stacked(states):
    """Give tensors by name, with a row for each rank."""
    return {name: np.stack([state[name] for state in states]) for name in states[0]}


@pytest.mark.dist
@pytest.mark.parametrize("name", with_optional(CASES, OPTIONAL))
def test_a_round_is_the_product_with_its_matrix(trained, name):
    case, found = CASES[name], trained[name]
    if case.model == "FSDP2":  # the ranks of a site have one model
        found = found[:: len(found) // max(2, len(found) // 2)]
    schedule = design(case.topology, len(found))
    for step in range(ROUNDS):
        before, after = (stacked([rank["rounds"][step][when] for rank in found]) for when in (0, 1))
        for tensor, X in before.items():
            expected = X if tensor in BUFFERS else np.einsum("ij,j...->i...", schedule.round(step).to_dense(), X)
            np.testing.assert_allclose(after[tensor], expected, rtol=0, atol=rounding(case, tensor), err_msg=tensor)
        assert step == 0 or not np.array_equal(*before["norm.weight"][:2])


@pytest.mark.dist
@pytest.mark.parametrize("name", with_optional(CASES, OPTIONAL))
def test_the_averaged_model_is_the_mean(trained, name):
    case, own = CASES[name], stacked([rank["own"] for rank in trained[name]])
    left_out = BUFFERS if case.model in ("unfrozen parameters", "FSDP2") else {"norm.num_batches_tracked"}
    for rank in trained[name]:
        for tensor in own.keys() - left_out:
            mean = own[tensor].mean(axis=0)
            np.testing.assert_allclose(rank["mean"][tensor], mean, rtol=0, atol=rounding(case, tensor), err_msg=tensor)


def rounding(case, tensor):
    return 1e-2 if "bfloat16" in case.model and "last" in tensor else 1e-14


@pytest.mark.dist
def test_a_step_sends_the_model_once(trained):
    size = 8 * sum(p.numel() for p in Model().parameters())
    for name in ("one peer", "start and finish", "messages"):
        for rank in trained[name]:
            for sent in rank["sent"]:
                assert size <= sent < size + 64 * 6  # each parameter begins on a cache line


@pytest.mark.slow
@pytest.mark.dist
def test_a_compiled_model_is_mixed_as_well():
    trained = {"one peer": run_ranks(train, 2, Case(model="compiled"), timeout=100)}
    test_a_round_is_the_product_with_its_matrix(trained, "one peer")


CAN_DIVERGE = {
    ("gasloc", "directed-ring"): True,
    ("noloco", "directed-ring"): True,
    ("gasloc", "one-peer-exponential"): False,
    ("noloco", "ring"): False,
    ("noloco", "one-peer-exponential"): False,
    ("gossip-diloco", "directed-ring"): False,
}


@pytest.fixture(scope="module")
def done():
    """The results of four ranks."""
    calls = {("hooks", overlap): (by_hooks, overlap) for overlap in (False, True)}
    calls |= {("stopped", step): (interrupted, step) for step in (3, 7)}
    calls |= {"watched": (watched,), "numbers": (unlike_numbers_of_mixers,), "held up": (held_up,)}
    calls |= {case: (warnings_of_outer_step, *case) for case in CAN_DIVERGE}
    return Launches(4, calls, optional=[*CAN_DIVERGE, ("stopped", 3), ("stopped", 7)])


@pytest.mark.integration
@pytest.mark.dist
@pytest.mark.parametrize("case", CAN_DIVERGE, ids=" on ".join)
def test_an_outer_momentum_that_can_be_unstable_gets_a_warning(done, case):
    for warnings in done[case]:
        assert len(warnings) == CAN_DIVERGE[case]
        assert all("outer='gossip-diloco'" in warning for warning in warnings)


@pytest.mark.dist
@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.integration
def test_optimizer_hooks_match_explicit_calls(done, overlap):
    for by_calls, hooked in done["hooks", overlap]:
        np.testing.assert_array_equal(hooked, by_calls)


@pytest.mark.parametrize("overlap", [False, True])
def test_a_step_with_zero_gradients_counts_at_a_learning_rate_of_zero(overlap):
    """Other ranks may have gradients in the first step of a warm-up, and would wait for this one."""
    model = nn.Linear(2, 1)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.0)
    with gossip(model, optimizer, "ring", overlap=overlap) as mixer:
        get_optimizer_state_dict(model, optimizer)
        with mixer.paused():
            optimizer.step()
        assert mixer.rounds == 0
        (0 * model(torch.ones(2))).backward()
        optimizer.step()
        assert mixer.rounds == 1


@pytest.mark.integration
@pytest.mark.dist
def test_a_run_that_was_stopped_in_a_period_ends_with_the_same_bits(done):
    for stopped, straight in zip(done["stopped", 3], done["stopped", 7], strict=True):
        for name, expected in straight.items():
            np.testing.assert_array_equal(stopped[name], expected)


@pytest.mark.integration
@pytest.mark.dist
def test_mixers_of_some_ranks_do_not_disturb_those_of_all(done):
    expected = np.mean([start_of(rank) for rank in range(4)], axis=0)
    np.testing.assert_allclose(done["numbers"], [expected] * 4, rtol=0, atol=1e-15)


@pytest.mark.integration
@pytest.mark.dist
def test_a_late_rank_delays_only_its_peers(done):
    assert done["held up"] == (2,) * 4


@pytest.mark.dist
def test_the_watchdog_ends_with_the_mixer(done):
    assert set(done["watched"]) == {(True, False)}


@pytest.mark.dist
def test_restarted_ranks_ignore_the_state_of_the_last_attempt():
    with mortal_ranks(gossip_again, 2, timeout=40) as group:
        group.word("waits")
        group.store.set("again", "")
        for rank in range(2):
            group.signal(rank, KILL)
        for rank in range(2):
            group.start(rank)
        expected = (start_of(0) + start_of(1)) / 2
        np.testing.assert_allclose(group.results(0, 1), [expected] * 2, rtol=0, atol=1e-15)


# Who waits for whom


@pytest.mark.dist
def test_messages_travel_while_a_rank_computes():
    """Each in turn does not call `finish` before the other has: a message that waited for that would never come."""
    found = run_all(2, {shared: (while_others_compute, shared) for shared in (True, False)}, timeout=30)
    assert found == {True: (2, 2), False: (2, 2)}


@pytest.mark.dist
def test_a_rank_that_ends_early_is_named():
    (told,) = run_ranks(ends_early, 2, timeout=30)[0]
    assert told.startswith("in round 6 of gossip, rank 0 waited for rank 1, which has ended")


@pytest.mark.dist
@pytest.mark.gpu
def test_gpu_waits_are_timed_and_name_an_ended_peer():
    assert run_ranks(late_peer, 2, gpus=2, timeout=60)[0] >= 0.5
    told = run_ranks(fewer_steps, 2, gpus=2, timeout=60)[0]
    assert told.startswith("in round 7 of gossip, rank 0 waited for rank 1, which has ended")


@pytest.mark.dist
@pytest.mark.parametrize("device", DEVICES)
def test_messages_complete_before_other_groups_use_nccl(device):
    for told, under_way in run_ranks(beside_other_groups, 2, device, gpus=2 if device == "cuda" else 0):
        assert told == []
        assert not under_way


# Mistakes

MISTAKES = {
    "width": "the mixed parameter 1.weight is float32 of shape (33, 8) on rank 1, and float32 of shape (32, 8) on rank",
    "type": "the mixed parameter 0.weight is float64 of shape (8, 8) on rank 1, and float32 of shape (8, 8) on rank 0",
    "frozen": "the mixed parameter 0.weight is absent on rank 1, and float32 of shape (8, 8) on rank 0 and rank 2",
    "extra": "the mixed parameter 2.weight is float32 of shape (10, 10) on rank 1, and absent on rank 0 and rank 2",
    "order": "the mixed parameter 1.weight is float32 of shape (32, 8) with strides (1, 32) on rank 1, and float32 of",
    "every": "the number of local steps is 2 on rank 1, and 1 on rank 0 and rank 2",
    "scaling": "the lora_alpha of 1 is 64 on rank 1, and 8 on rank 0 and rank 2",
    "scales": "the fingerprint of 0.weight is",
    "schedule": "rank 1 has the schedule ring-3",
    "version": "rank 1 has topokit 9.9, rank 0 has 1.0",
    "sharded over all": "the model is sharded over the ranks that gossip",
    "another GPU": "the model is on cuda:1, and this process works on cuda:0",
    "a new layer": "the model's parameters were replaced after the mixer was created",
    "mix the average": "inside averaged() the model is the mean of all models",
    "no finish": "the optimizer has stepped while a round was in progress; call finish()",
    "loaded too early": "the model that was loaded was replaced by that of rank 0 when the mixer was created",
    "average on one rank": "rank 1 has ended, and rank 0 waits for it: averaged(), average_state_dict() and",
}


@pytest.mark.dist
def test_misuse_raises_an_explanatory_error():
    for how, told in run_all(3, {how: (mistaken, how) for how in MISTAKES}).items():
        assert told[how == "loaded too early"].startswith(MISTAKES[how])  # rank 0 has lost nothing by that


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        ((torch.optim.SGD([nn.Parameter(torch.ones(2))]), "ring"), r"first argument must be the model, .* got SGD"),
        ((list(nn.Linear(2, 2).named_parameters()), "ring"), "got tuple"),
        ((nn.Linear(2, 2), "fast.npz"), "fast.npz"),
        ((nn.Linear(2, 2), "no-communication"), "use no mixer"),
    ],
)
def test_invalid_arguments_are_refused(arguments, told):
    with pytest.raises(InputError, match=told):
        GossipMixer(*arguments)


@pytest.mark.dist
def test_a_schedule_may_be_a_name_with_parameters_or_a_matrix():
    mean = np.full((3, 3), 1 / 3)
    np.testing.assert_array_equal(run_ranks(first_rounds, 3, "ring-lattice:degree=2", mean.round(4)), [[mean] * 2] * 3)


def test_a_state_dict_of_another_object_is_refused():
    model = nn.Linear(2, 2)
    with pytest.raises(InputError, match=r"does not come from GossipMixer.state_dict\(\)"):
        GossipMixer(model, "ring").load_state_dict(model.state_dict())


def test_a_single_rank_leaves_the_model_unchanged():
    model = Model()
    before = {name: (value.data_ptr(), value.clone()) for name, value in model.state_dict().items()}
    mixer = GossipMixer(model, "one-peer-exponential", every=2)
    for _ in range(4):
        mixer.start()
        mixer.finish()
        mixer.mix()
    assert mixer.rounds == 4
    for name, value in mixer.average_state_dict().items():
        pointer, old = before[name]
        assert model.state_dict()[name].data_ptr() == pointer
        assert torch.equal(value, old)


def test_the_averaged_model_is_saved_even_without_safetensors(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "safetensors", None)
    model = nn.Linear(3, 2)
    with pytest.warns(RuntimeWarning, match=r"model\.safetensors needs safetensors: pip install safetensors"):
        GossipMixer(model, "ring").save_average(tmp_path / "model.safetensors")
    (file,) = tmp_path.iterdir()
    assert torch.equal(torch.load(file)["weight"], model.weight)
