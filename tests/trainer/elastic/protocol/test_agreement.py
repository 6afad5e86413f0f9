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

from topokit.errors import InputError
from topokit_cli.main import main
from topokit_trainer.common.outer import OuterStep
from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.elastic.protocol import admission
from topokit_trainer.elastic.quorum.reports import SiteReport

from support.elastic.threads import EVERY, LR, Meeting, assert_replays, events, run_sites, seeded, two_layers, vector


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


def test_unsaved_buffers_may_be_missing_and_those_that_both_sites_have_are_copied():
    own = {"a": {"model": partial(adapted, unsaved=[("new", 1.0), ("table", 2.0)])}}
    sites = run_sites("ab", own, model=partial(adapted, unsaved=[("table", 3.0)]), outer="average", steps=EVERY)
    assert_array_equal(sites["a"].last, sites["b"].last)
    assert sites["b"].model.table.tolist() == [2.0] * 3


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
    with pytest.raises(InputError, match="the checkpoint's lora_alpha of 4 is 8, and this mixer's is 64"):
        ElasticMixer(adapted(alpha=64), "ring", state=[], site="a").load_state_dict(saved)


def test_a_site_of_the_previous_protocol_can_read_the_reports_and_is_refused(tmp_path):
    old = SiteReport(site="old", replica="old", head="old", protocol=3, settings={"model": "x"})
    sent = []

    def quorum(_, report):
        sent.append(json.loads(report.model_dump_json()))
        return [report, old] if report.live else [report]

    with mock.patch.object(Meeting, "quorum", quorum):
        run_sites("a", steps=EVERY, log=tmp_path)
    assert all(isinstance(value, str) for report in sent for value in report["settings"].values())
    assert "old was refused: its protocol version is 3, and must be 4" in events(tmp_path)[1]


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
