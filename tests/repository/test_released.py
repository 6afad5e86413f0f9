"""What the releases offered still works: names, arguments and options. `test_released_files.py` has more files."""

import json
import shutil
import sys
from dataclasses import replace
from importlib import import_module
from itertools import takewhile
from pathlib import Path
from zipfile import ZipFile

import numpy as np
import pytest
import torch

from topokit import InputError, Plan, Plans, Schedule, __version__, analyze, design, designer, plan
from topokit.compat.import_paths import MOVED
from topokit.network import Network
from topokit_cli.main import app
from topokit_trainer import TrainConfig, train
from topokit_trainer.callbacks.options import FIXED_RANK_OPTIONS
from topokit_trainer.gossip import OuterStep
from topokit_trainer.mixer.state_keys import unpacked

from support.gossip.workers import upgraded
from support.processes.ranks import run_ranks
from support.released.commits import LAST_RELEASE, ROOT, code_of
from support.released.members import lost_members
from support.released.surface import entry, options_of, public_names

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore:.* is deprecated; use:DeprecationWarning")]

RELEASED = Path(__file__).parents[1] / "data" / "released"
SURFACES = {
    file.stem.removeprefix("surface-"): json.loads(file.read_text()) for file in sorted(RELEASED.glob("surface-*.json"))
}
FILES = json.loads((RELEASED / "rounds.json").read_text())


# These default to None, since DiLoCo has other values; a test below holds SlowMo to the released ones.
BY_METHOD = {"outer_momentum=0.5": "outer_momentum=None", "outer_lr=1.0": "outer_lr=None"}
# The defaults of ElasticMixer depend on split_batch; a test below holds them to the released ones without it.
BY_SPLIT = {"every=30": "every=None", "outer='gossip-diloco'": "outer=None"}
# The time-out of TrainConfig is longer on GPUs; a test below holds it to the released one on CPUs.
BY_DEVICE = {"timeout=60.0": "timeout=None"}


def broken(before, now):
    """What someone who calls by the old signature would miss."""
    before = [BY_METHOD.get(word, word) for word in before if not word.startswith("_")]
    before = ["**" if word.startswith("**") else word for word in before]  # no caller writes its name
    now = ["**" if word.startswith("**") else word for word in now if not word.startswith("_")]
    if "split_batch=False" in now and "split_batch=False" not in before:
        before = [BY_SPLIT.get(word, word) for word in before]
    if "loader_workers=0" in now:
        before = [BY_DEVICE.get(word, word) for word in before]
    before = [word.replace("=Method(", "=PlanMethod(") for word in before]  # the same default; its class is not public
    split = [[word.partition("=") for word in words] for words in (before, now)]
    old, new = ({name: default for name, _, default in words} for words in split)
    places = {name: place for place, (name, _, _) in enumerate(split[1])}
    missing = [name for name in old if name not in new and name != "*"]
    changed = [name for name in old if name in new and old[name] and old[name] != new[name]]
    by_place = takewhile(lambda name: not name.startswith("*"), old)
    moved = [name for place, name in enumerate(by_place) if places.get(name, place) != place]
    needed = [name for name, sign, _ in split[1] if name not in old and not sign and not name.startswith("*")]
    return missing + changed + moved + needed


def test_a_removed_argument_is_found_beside_other_keywords():
    assert broken(["graph", "*", "seed=0", "**keywords"], ["graph", "*", "**options"]) == ["seed"]
    takes = entry(analyze)["takes"]
    assert broken(takes, [word for word in takes if word != "header=None"]) == ["header"]


# Their trainers take seconds to import, and their hooks depend on the version of the trainer.
CALLBACKS = [
    "topokit_trainer.callbacks.hugging_face",
    "topokit_trainer.callbacks.lightning",
    "topokit_trainer.gossip.hugging_face",
    "topokit_trainer.gossip.lightning",
]
# Two releases had different arguments in the same places. The later order holds; the earlier names work as keywords.
BY_KEYWORD = [("a561b70", "topokit.Plan"), ("a561b70", "topokit.Plans")]


def released_modules():
    for release, surface in SURFACES.items():
        for path in surface["modules"]:
            yield pytest.param(release, path, marks=[pytest.mark.slow] if path in CALLBACKS else [])


@pytest.mark.parametrize(("release", "path"), list(released_modules()))
def test_names_and_arguments(release, path):
    module = import_module(path)
    for name, before in SURFACES[release]["modules"][path].items():
        assert name in public_names(module), f"{path}.{name}"
        now = entry(getattr(module, name))
        arguments = before.get("takes", [])
        if (release, f"{path}.{name}") in BY_KEYWORD:
            arguments = ["*", *(word.partition("=")[0] for word in arguments)]
        if path in CALLBACKS:  # they accept the mixer's options as **options, and refuse other names
            arguments = [word for word in arguments if word.partition("=")[0] not in FIXED_RANK_OPTIONS]
        assert broken(arguments, now.get("takes", [])) == [], f"{path}.{name}"
        if path in CALLBACKS:
            continue
        for attribute, takes in before.get("has", {}).items():
            assert attribute in now["has"], f"{path}.{name}.{attribute}"
            # A cached property is stored without arguments, while a method has `self`. Callers read it like a field.
            is_still_attribute = takes == [] and name == "Report" and now["has"][attribute] == "field"
            if takes != "field" and not is_still_attribute:
                assert broken(takes, now["has"][attribute]) == [], f"{path}.{name}.{attribute}"


def test_returned_objects_keep_their_members(tmp_path):
    modules = SURFACES[LAST_RELEASE]["modules"]
    names = [f"{path}.{name}" for path in modules for name in modules[path]]
    assert lost_members(code_of(LAST_RELEASE, tmp_path), ROOT, names) == []


@pytest.mark.slow
def test_the_members_that_0_12_0_lost_are_found_and_are_back(tmp_path):
    old = code_of("bda09d5e", tmp_path)
    names = ["topokit.analyze", "topokit.design", "topokit_trainer.Trainer"]
    lost = lost_members(old, code_of("2c6eb0be", tmp_path), names)
    assert {"topokit.analyze.failures.pace", "topokit.design.names.spellings"} <= set(lost)
    assert lost_members(old, ROOT, names) == []


@pytest.mark.parametrize(
    ("old", "new"),
    [
        *((old, new) for old, new in MOVED.items() if old.startswith("topokit.")),
        ("topokit.optimal.weights", "topokit.weights.optimal.weights"),
    ],
)
def test_a_moved_module_warns_and_is_the_same_module(old, new, monkeypatch):
    for name in {old, "topokit.optimal"}:
        monkeypatch.delitem(sys.modules, name, raising=False)
    with pytest.warns(DeprecationWarning, match="is deprecated; use topokit") as caught:
        assert import_module(old) is import_module(new)
    assert len(caught) == 1


def test_superseded_names_and_keywords_warn_at_the_line_of_the_caller():
    with pytest.warns(DeprecationWarning, match="is deprecated") as caught:
        Plans(plans=(Plan(algorithm="dsgd", schedule=designer.as_schedule("ring", 4)),))
    assert [warning.filename for warning in caught] == [__file__] * 3


@pytest.mark.parametrize("release", SURFACES)
def test_options(release):
    now = options_of(app)
    for command, before in SURFACES[release]["commands"].items():
        assert {word: now[command].get(word) for word in before} == before, command


def test_plans_are_described_by_hand():
    common = {"schedule": design("ring", 4), "exchange_seconds": 0.4}
    gossip = Plan(algorithm="dsgd", options={"local_steps": 4}, step_seconds=0.2, steps=1.5, **common)
    exact = Plan(algorithm="allreduce", options={}, step_seconds=0.6, steps=1.0, optimizer="adamw", **common)
    assert gossip.command() == "topokit train ring-4.json --algorithm dsgd --local-steps 4"
    assert (gossip.steps, gossip.optimizer, exact.optimizer) == (1.5, "sgd", "adamw")
    plans = Plans(plans=(gossip, exact), compute_seconds=0.1)
    assert (plans.best, plans.all_reduce) == (gossip, exact)
    assert plans.speedup(gossip) == pytest.approx(0.6 / (0.2 * 1.5))
    assert plans.to_dict()["why"].endswith("with dsgd --local-steps 4 on ring-4")
    with pytest.raises(InputError, match="pass all arguments by keyword"):
        Plan("dsgd", {}, design("ring", 4), 0.2, 0.4, 1.5)


def test_predicted_plans_are_changed_by_hand():
    found = plan(3, network=Network.uniform(3, "1Gbit/s"), message_bytes=5e7, step_seconds=0.2)
    assert replace(found.best, steps=2 * found.best.steps).time == pytest.approx(2 * found.best.time)
    assert replace(found, plans=found.plans[1:]).best is found.plans[1]
    assert replace(found).plans == found.plans


def test_attributes_of_results():
    expectation = analyze(design("random-matching", 6)).expectation
    assert (expectation.interval, expectation.confidence, expectation.draws) == (None, None, None)
    assert designer.as_schedule("base-3", nodes=9).period == 2
    assert (OuterStep("diloco").rate, OuterStep("diloco").inertia) == (0.7, 0.9)
    with pytest.raises(InputError, match="does not support fragments"):
        OuterStep(fragments=2).require_whole()


@pytest.mark.parametrize("name", FILES)
def test_schedule_files(name, tmp_path):
    before, schedule = FILES[name], Schedule.load(RELEASED / "schedules" / name)
    assert schedule.has_hash(before["hash"])
    assert (schedule.nodes, schedule.kind) == (before["nodes"], before["kind"])
    for t, edges in before["rounds"].items():
        matrix = schedule.round(int(t))
        target, source, weight = zip(*edges, strict=True)
        assert (matrix.target.tolist(), matrix.source.tolist()) == (list(target), list(source))
        np.testing.assert_allclose(matrix.weight, weight, rtol=1e-15)
    schedule.save(tmp_path / name)
    assert Schedule.load(tmp_path / name).has_hash(before["hash"])


def test_a_certificate_is_checked_again():
    report = analyze(Schedule.load(RELEASED / "schedules" / "certificate.json"))
    assert report.optimality.sentence().startswith(
        "proved: no symmetric weights on these 12 edges have a SLEM below 0.6925"
    )


def test_a_links_file():
    network = Network.load(RELEASED / "links.csv")
    assert network.nodes == 2


@pytest.mark.dist
def test_a_mixer_goes_on_with_another_version():
    digest = "sha256:78cd6bc9c27eb8466b8dbdad388263cfaa24626479a4ca0aced616b3cde92a62"
    state = {"version": 1, "schedule": digest, "name": "one-peer-exponential-2", "steps": 5, "rounds": 5}
    state |= {"compressed": None, "outer": None}
    assert run_ranks(upgraded, 2, "one-peer-exponential", state) == [6, 6]


def test_an_interrupted_run_goes_on(tmp_path, monkeypatch):
    """The run was stopped after 15 of 20 steps; its last checkpoint is that of step 10."""
    monkeypatch.setattr("topokit.building.links.__version__", "99.0")
    shutil.copytree(RELEASED / "run", tmp_path / "run")
    x = torch.randn((60, 6), generator=torch.Generator().manual_seed(0), dtype=torch.float64).float()
    data = torch.utils.data.TensorDataset(x, (x[:, 0] > 0).long() + 2 * (x[:, 1] > 0).long())
    settings = {"steps": 20, "eval_every": 5, "checkpoint_every": 10, "batch_size": 5, "momentum": 0.9, "lr": 0.05}
    said = []
    with pytest.warns(RuntimeWarning, match="cannot check whether model changed"):  # the folder has no hash of it
        result = train(
            design("ring", 5),
            TrainConfig(**settings, out=str(tmp_path / "run")),
            data=(data, data),
            model=lambda: torch.nn.Linear(6, 4),
            report=said.append,
        )
    assert any("step 10" in line for line in said)
    finished = json.loads((RELEASED / "run-finished.json").read_text())
    for name in ("loss", "accuracy", "consensus_distance", "train_loss", "bytes_sent_per_node"):
        assert result.final[name] == pytest.approx(finished[name], rel=1e-4), name


def test_an_archive_written_with_an_old_numpy(tmp_path):
    """Before 2.2, NumPy stored the argument allow_pickle of topokit 0.1.0 as one more array."""
    with np.load(RELEASED / "schedules" / "binary.npz") as archive, ZipFile(tmp_path / "old.npz", "w") as old:
        for name, array in {**archive, "allow_pickle": np.array(False)}.items():
            with old.open(f"{name}.npy", "w") as file:
                np.save(file, array)
    assert Schedule.load(tmp_path / "old.npz").has_hash(FILES["binary.npz"]["hash"])


def test_the_version_is_the_same_everywhere():
    root = Path(__file__).parents[2]
    assert f'\nversion = "{__version__}"\n' in (root / "pyproject.toml").read_text()
    assert f"\nversion: {__version__}\n" in (root / "CITATION.cff").read_text()
    assert f"version = {{{__version__}}}" in (root / "docs" / "bibliography.md").read_text(encoding="utf-8")
    assert f"\n## {__version__}\n" in (root / "CHANGELOG.md").read_text(encoding="utf-8")


def test_a_run_on_cpus_has_the_released_timeout():
    from topokit_trainer import TrainConfig

    assert TrainConfig().timeout_on("cpu") == 60


def test_a_site_has_the_released_defaults():
    from torch import nn

    from topokit_trainer.elastic import ElasticMixer

    checkpoint = ElasticMixer(nn.Linear(1, 1), "ring", state=[]).state_dict()
    settings = unpacked(checkpoint, "history")["description"]["settings"]
    assert (settings["number of local steps"], settings["outer step"]) == (30, "gossip-diloco")
