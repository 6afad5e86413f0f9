"""Sites that disagree: what is compared, who is right, and who is told."""

import json
import re
import threading
from functools import partial
from unittest import mock

import pytest
import torch
from numpy.testing import assert_array_equal
from torch import nn
from torch.optim import lr_scheduler

from topokit.errors import InputError
from topokit_cli.main import main
from topokit_trainer.common.outer import OuterStep
from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.elastic.protocol import admission
from topokit_trainer.elastic.quorum.reports import PROTOCOL, SiteReport

from support.elastic.threads import EVERY, LR, Meeting, assert_replays, events, run_sites, seeded, two_layers, vector

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def _without_pauses(monkeypatch):
    monkeypatch.setattr(admission, "PAUSE", 0.01)
    monkeypatch.setattr(admission, "TIE_SECONDS", float("inf"))


def adapted(base=0, *, token=0, alpha=8, dtype=torch.float32, unsaved=()):
    """Return four frozen layers, of which `token` changes one row, and an adapter that is scaled as in peft."""
    model = seeded(nn.Sequential(*(nn.Linear(4, 4) for _ in range(5))), base).to(dtype)
    model[:4].requires_grad_(False)
    model[0].weight[0] += token
    model[4].lora_alpha = {"default": alpha}
    for name, value in unsaved:
        model.register_buffer(name, torch.full((3,), value), persistent=False)
    return model


def quantized(base=0, kind="nf4"):
    bitsandbytes = pytest.importorskip("bitsandbytes")
    layer = bitsandbytes.nn.Linear4bit(64, 64, bias=False, quant_type=kind)
    # Another base has the same codes, and other scales.
    weight = seeded(nn.Linear(64, 64)).weight.detach() * 2**base
    layer.weight = bitsandbytes.nn.Params4bit(weight, requires_grad=False, quant_type=kind, module=layer)
    return nn.Sequential(layer, adapted()).to("cpu")


def sgd(**options):
    return lambda model: torch.optim.SGD(model.parameters(), **{"lr": LR} | options)


def scheduled(gamma):
    """Return the options of a site whose scheduler is part of the state, and steps with the optimizer."""

    def before(site):
        site.scheduler = torch.optim.lr_scheduler.ExponentialLR(site.optimizer, gamma)
        site.optimizer.register_step_post_hook(lambda *_: site.scheduler.step())
        site.mixer = mixer_of(site, state=[site.optimizer, site.scheduler])

    return {"before": before}


def mixer_of(site, state):
    return ElasticMixer(site.model, "ring", state=state, every=EVERY, site=site.name, lighthouse="127.0.0.1:9")


def one_by_one(names):
    """Return a function for `before`, by which each of `names` starts when the sites before it have met twice."""

    def before(site):
        meeting = site.run.meeting
        late = list(names)
        sizes = []

        def quorum(report):
            reports = Meeting.quorum(meeting, report)
            if report.site == site.name:
                sizes.append(len(reports))
                if late and sizes.count(len(site.run.sites)) == 4:
                    site.run.start(late.pop(0))
            return reports

        meeting.quorum = quorum

    return before


MISTAKES = {
    "base": ({"model": partial(adapted, 1)}, r"fingerprint of 0.weight is .* 8 of 8 frozen .* another base model"),
    "alpha": ({"model": partial(adapted, alpha=64)}, "lora_alpha of 4 is 64, and must be 8, as on b and c"),
    "dtype": (
        {"model": partial(adapted, dtype=torch.bfloat16)},
        r"parameter 0.weight is frozen bfloat16 of shape \(4, 4\), and must be frozen float32 of shape \(4, 4\)",
    ),
    "rate": ({"optimizer": sgd(lr=10.0)}, "lr of the optimizer is 10, and must be 0.05, as on b and c"),
    "decay": ({"optimizer": sgd(weight_decay=0.1)}, "weight_decay of the optimizer is 0.1, and must be 0,"),
    "outer": ({"outer": OuterStep(lr=0.25)}, "outer lr is 0.25"),
}


@pytest.mark.parametrize(("wrong", "said"), MISTAKES.values(), ids=MISTAKES)
def test_the_majority_refuses_the_site_whose_name_sorts_first(tmp_path, wrong, said):
    sites = run_sites("abc", {"a": wrong}, failing="a", model=adapted, steps=EVERY, log=tmp_path)
    assert isinstance(sites["a"], InputError)
    assert re.match(f"a cannot join: its {said}", str(sites["a"]))
    assert any(re.search(f"a was refused: its {said}", event) for event in events(tmp_path))
    for name in "bc":
        assert_array_equal(vector(sites[name].model[:4].parameters()), vector(adapted()[:4].parameters()))
        assert sites[name].optimizer.param_groups[0]["lr"] == LR


@pytest.mark.parametrize("min_sites", [2, 3])
def test_a_wrong_site_that_waits_first_does_not_refuse_those_that_come_one_by_one(tmp_path, capfd, min_sites):
    own = {"a": {"optimizer": sgd(lr=10), "before": one_by_one("bc")}}
    if min_sites == 3:  # the third site comes when the others have been told
        own["b"] = {"before": lambda site: threading.Thread(target=after_a, args=(site,)).start()}

    def after_a(site):
        site.run.threads[0].join()
        site.run.start("d")

    sites = run_sites("a", own, failing="a", min_sites=min_sites, steps=EVERY, log=tmp_path)
    assert "its lr of the optimizer is 10, and must be 0.05, as on b and c" in str(sites["a"])
    assert len(sites["b"].mixer.sites) == min_sites
    printed = capfd.readouterr().err
    assert (
        "b waits for more sites to decide which is right: the lr of the optimizer is 0.05 on b, and 10 on a" in printed
    )
    assert "a was refused: its lr" in printed
    for log in tmp_path.glob("*.jsonl"):
        assert len([event for event in events(log) if re.search("a (was|had been) refused: its lr", event)]) == 1


def test_two_sites_that_disagree_both_stop_and_the_log_folder_says_why(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(admission, "TIE_SECONDS", 0.0)
    own = {"b": {"model": partial(adapted, alpha=64)}}
    sites = run_sites("ab", own, failing="ab", model=adapted, min_sites=2, log=tmp_path / "sites")
    said = "no side has a majority: the lora_alpha of 4 is 64 on b, and 8 on a"
    assert all(said in str(error) for error in sites.values())
    assert "b was refused" in capsys.readouterr().err
    assert main(["sites", str(tmp_path)])
    assert said in " ".join(capsys.readouterr().err.split())


def test_a_run_that_trains_is_right_against_more_joiners():
    wrong = {"optimizer": sgd(lr=10)}
    sites = run_sites("c", {"a": wrong, "b": wrong}, "ab", hook=lambda site: site.step == 1 and site.run.start("ab"))
    assert "must be 0.05, as on c" in str(sites["a"])
    assert_array_equal(sites["c"].last, run_sites("c")["c"].last)


def test_equal_values_agree_however_they_are_written():
    own = {"a": {"optimizer": sgd(lr=1, foreach=True), "outer": OuterStep("diloco", lr=1)}}
    sites = run_sites("ab", own, optimizer=sgd(lr=1.0), outer=OuterStep("diloco", lr=1.0), steps=EVERY)
    assert_array_equal(sites["a"].last, sites["b"].last)
    old, new = (ElasticMixer(two_layers(), "ring", state=[], site="a", outer=OuterStep(lr=lr)) for lr in (1, 1.0))
    new.load_state_dict(old.state_dict())


def test_a_new_tokens_row_is_copied_from_the_majority_with_one_line(tmp_path):
    options = {"own": {"a": {"model": partial(adapted, token=1)}}, "model": adapted}
    sites = run_sites("abc", log=tmp_path, **options)
    assert_array_equal(sites["a"].model[0].weight, adapted()[0].weight)
    told = [event for event in events(tmp_path) if "frozen" in event]
    assert told == ["round 0: a gets the frozen 0.weight of b, because its own differ"]
    assert_replays(tmp_path, sites, **options)


def test_sites_that_agree_send_no_descriptions(tmp_path):
    run_sites("ab", model=adapted, steps=EVERY, log=tmp_path)
    assert "0.weight" not in (tmp_path / "a.jsonl").read_text()


def test_unsaved_buffers_may_be_missing_and_founders_keep_their_own(tmp_path):
    own = {"a": {"model": partial(adapted, unsaved=[("new", 1.0), ("table", 2.0)])}}
    model = partial(adapted, unsaved=[("table", 3.0)])
    sites = run_sites("abc", own, model=model, outer="average", steps=EVERY, log=tmp_path)
    assert_array_equal(sites["a"].last, sites["b"].last)
    assert [site.model.table[0] for site in sites.values()] == [2, 3, 3]
    told = [event for event in events(tmp_path) if "table" in event]
    assert told == ["round 0: a has other values than b in the non-persistent table; constants are not copied"]


def test_a_joiner_gets_the_unsaved_buffers_that_training_has_changed_and_keeps_its_constants():
    def hook(site):
        if site.at("a", 1):
            site.model.mean.fill_(7)
            site.run.start("b")

    models = {name: partial(adapted, unsaved=[("mean", 0.0), ("table", x)]) for name, x in {"a": 2.0, "b": 3.0}.items()}
    joiner = run_sites("a", {name: {"model": model} for name, model in models.items()}, hook=hook)["b"]
    assert (joiner.model.mean[0], joiner.model.table[0]) == (7, 3)


def test_a_new_run_begins_with_the_weights_of_the_majority(tmp_path):
    own = {"a": {"model": partial(two_layers, seed=7)}}
    sites = run_sites("abc", own, steps=EVERY, log=tmp_path)
    assert_array_equal(sites["a"].last, run_sites("abc", steps=EVERY)["a"].last)
    told = [event for event in events(tmp_path) if "weights" in event]
    assert told == ["round 0: a gets the initial weights of b, because its own differ"]
    assert_replays(tmp_path, sites, own, steps=EVERY)


def test_sites_whose_weights_all_differ_begin_with_those_of_the_first():
    own = {name: {"model": partial(two_layers, seed=seed)} for seed, name in enumerate("abc")}
    assert_array_equal(run_sites("abc", own, steps=EVERY)["c"].last, run_sites("abc", steps=EVERY)["c"].last)


def test_a_run_whose_frozen_teacher_has_moved_resumes_and_still_refuses_another_base():
    saved = {}

    def move_teacher(site):
        for parameter in site.model[:4].parameters():
            parameter.add_(ord(site.name))

    def save(site):
        saved[site.name] = site.mixer.state_dict()

    run_sites("ab", model=adapted, hook=move_teacher, after=save, steps=EVERY)
    own = {name: {"before": lambda site: site.mixer.load_state_dict(saved[site.name])} for name in "ab"}
    own["d"] = {"model": partial(adapted, 1)}
    sites = run_sites("abcd", own, failing="d", model=adapted, steps=2 * EVERY)
    assert "another base model" in str(sites["d"])
    assert sites["c"].model[0].weight.min() > 100
    assert sites["c"].mixer.sites == sites["a"].mixer.sites


def decay(optimizer, steps):
    return lr_scheduler.CosineAnnealingLR(optimizer, steps)


def sequential(optimizer, steps, milestone=2):
    return lr_scheduler.SequentialLR(
        optimizer, [lr_scheduler.LinearLR(optimizer), decay(optimizer, steps)], [milestone]
    )


SCHEDULERS = {
    "T_max of the part 1 of the scheduler": sequential,
    "milestones of the scheduler": lambda optimizer, x: sequential(optimizer, 100, x),
    "T_max of the part 0 of the scheduler": lambda optimizer, x: lr_scheduler.ChainedScheduler([decay(optimizer, x)]),
    "list of phases of the scheduler": lambda optimizer, x: lr_scheduler.OneCycleLR(optimizer, 1, 99, pct_start=1 / x),
    "total_size of the scheduler": lambda optimizer, x: lr_scheduler.CyclicLR(optimizer, LR, 1, step_size_up=x),
}


@pytest.mark.parametrize("subject", SCHEDULERS)
def test_a_scheduler_that_differs_in_a_part_or_a_derived_value_is_refused(subject):
    def before(site):
        scheduler = SCHEDULERS[subject](site.optimizer, 10 if site.name == "a" else 20)
        site.mixer = mixer_of(site, state=[site.optimizer, scheduler])

    assert f"its {subject} is" in str(run_sites("abc", failing="a", before=before, steps=1)["a"])


def test_a_joiner_keeps_its_fused_optimizer():
    def scaled_step(site):
        scaler = torch.amp.GradScaler("cpu")
        scaler.scale(site.model(torch.ones(8)).sum()).backward()
        scaler.step(site.optimizer)

    own = {"b": {"optimizer": lambda model: torch.optim.AdamW(model.parameters(), fused=True), "after": scaled_step}}
    common = {"optimizer": lambda model: torch.optim.AdamW(model.parameters())}
    sites = run_sites("a", own, hook=lambda site: site.at("a", 1) and site.run.start("b"), **common)
    assert [site.optimizer.param_groups[0]["fused"] for site in sites.values()] == [None, True]


def test_a_new_site_joins_a_resumed_run_whose_script_warms_up():
    saved = {}

    def warm_up(site):
        site.optimizer.param_groups[0]["lr"] = LR * min(1, (site.step + 1) / 3)

    def resume(site):
        site.mixer.load_state_dict(saved)
        warm_up(site)

    options = {"before": warm_up, "hook": warm_up}
    run_sites("a", steps=EVERY, after=lambda site: saved.update(site.mixer.state_dict()), **options)
    sites = run_sites("abc", {"a": {"before": resume}, "c": {"optimizer": sgd(lr=10)}}, "c", **options)
    assert len(sites["b"].mixer.sites) == 2
    assert "lr of the optimizer is 10, and must be 0.05" in str(sites["c"])


def test_a_tie_does_not_end_a_site_that_waits_for_more_sites(monkeypatch):
    monkeypatch.setattr(admission, "TIE_SECONDS", 0.0)

    def after_a(site):
        site.run.threads[0].join()
        site.run.start("cd")

    own = {
        "a": {"optimizer": sgd(lr=10), "min_sites": 1},
        "b": {"before": lambda site: threading.Thread(target=after_a, args=(site,)).start()},
    }
    sites = run_sites("ab", own, failing="a", min_sites=3, steps=EVERY)
    assert "no side has a majority" in str(sites["a"])
    assert len(sites["b"].mixer.sites) == 3


def test_one_sites_small_min_sites_does_not_begin_the_run_with_its_weights():
    own = {"a": {"model": partial(two_layers, seed=7), "min_sites": 1, "before": one_by_one("c")}}
    sites = run_sites("ab", own, min_sites=3, steps=EVERY)
    assert_array_equal(sites["b"].last, run_sites("abc", steps=EVERY)["b"].last)


def test_a_site_whose_updates_are_always_far_longer_is_named_once(tmp_path):
    def scale_gradients(optimizer, *_):
        for parameter in optimizer.param_groups[0]["params"]:
            parameter.grad *= 30

    own = {"c": {"before": lambda site: site.optimizer.register_step_pre_hook(scale_gradients)}}
    said = "c has had updates more than 10 times as long as the others' for 3 rounds"
    with pytest.warns(RuntimeWarning, match=said) as warnings:
        run_sites("abc", own, optimizer=sgd(lr=1e-3), steps=6 * EVERY, log=tmp_path)
    assert len(warnings) == 1
    (told,) = (event for event in events(tmp_path) if "updates" in event)
    assert told.startswith(f"round 3: {said}")


@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step", "ignore:Seems like `optimizer.step")
@pytest.mark.parametrize("by", ["scheduler", "script"])
def test_a_new_site_joins_a_resumed_run_whose_learning_rate_has_changed(by):
    def halve(site):
        site.optimizer.param_groups[0]["lr"] /= 2

    options = scheduled(0.5) if by == "scheduler" else {"hook": halve}
    saved = {}
    run_sites("b", steps=EVERY, after=lambda site: saved.update(site.mixer.state_dict()), **options)

    def resume(site):
        options.get("before", id)(site)
        site.mixer.load_state_dict(saved)

    own = {"b": {"before": resume}}
    if by == "scheduler":
        own |= {"c": scheduled(0.9), "d": {"optimizer": sgd(lr=10)}}
    wrong = "".join(own)[1:]
    sites = run_sites(f"ab{wrong}", own, wrong, steps=2 * EVERY, **options)
    assert sites["a"].optimizer.param_groups[0]["lr"] == LR / 2 ** (2 * EVERY)
    if by == "scheduler":
        assert "gamma of the scheduler is 0.9, and must be 0.5" in str(sites["c"])
        assert "lr of the optimizer is 10, and must be 0.05" in str(sites["d"])


def test_a_checkpoint_is_refused_with_another_scaling_of_the_adapter():
    saved = ElasticMixer(adapted(), "ring", state=[], site="a").state_dict()
    with pytest.raises(InputError, match="the lora_alpha of 4 was 8 and is 64"):
        ElasticMixer(adapted(alpha=64), "ring", state=[], site="a").load_state_dict(saved)


def test_a_site_of_the_previous_protocol_can_read_the_reports_and_is_refused(tmp_path):
    old = SiteReport(site="old", replica="old", head="old", protocol=4, described="never sent")
    sent = []

    def quorum(_, report):
        sent.append(json.loads(report.model_dump_json()))
        return [report, old] if report.live else [report]

    with mock.patch.object(Meeting, "quorum", quorum):
        run_sites("a", steps=EVERY, log=tmp_path)
    assert all(isinstance(value, str) for report in sent for value in report["settings"].values())
    assert f"old was refused: its protocol version is 4, and must be {PROTOCOL}" in events(tmp_path)[1]
    assert "install the same version of topokit on all sites" in events(tmp_path)[1]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
@pytest.mark.parametrize(
    ("other", "said"),
    [({"base": 1}, "fingerprint of 0.weight is"), ({"kind": "fp4"}, r"parameter 0.weight is fp4 of shape \(64, 64\)")],
)
def test_four_bit_codes_are_never_copied(other, said):
    sites = run_sites("abc", {"a": {"model": partial(quantized, **other)}}, "a", model=quantized, steps=EVERY)
    assert re.match(f"a cannot join: its {said}", str(sites["a"]))
    saved = ElasticMixer(quantized(**other), "ring", state=[], site="a").state_dict()
    with pytest.raises(InputError, match=f"the checkpoint's {said}"):
        ElasticMixer(quantized(), "ring", state=[], site="a").load_state_dict(saved)
