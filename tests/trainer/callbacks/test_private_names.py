"""A name that a library lacks gives an error with the tested versions, and those versions are the same everywhere."""

from contextlib import ExitStack
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace

import pytest

from topokit.errors import TopokitError
from topokit_trainer.callbacks.private_names import TORCH, TRANSFORMERS, TRL, Library, divide_loss_by, set_temporarily

from support.commands.at_floors import floors_of_extra

ROOT = Path(__file__).parents[3]
pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(
        not all(map(find_spec, ["transformers", "lightning"])), reason="needs transformers and Lightning"
    ),
]


@pytest.fixture
def lightning_names():
    return import_module("topokit_trainer.callbacks.lightning_names")


@pytest.mark.parametrize(
    "use",
    [
        lambda owner: TRANSFORMERS.get(owner, "_renamed"),
        lambda owner: TRANSFORMERS.set(owner, _renamed=1),
        lambda owner: TRANSFORMERS.replace(ExitStack(), owner, "_renamed", 1),
        lambda owner: TRANSFORMERS.wrap(ExitStack(), SimpleNamespace(part=owner), "part._renamed", print),
    ],
    ids=["get", "set", "replace", "wrap"],
)
def test_a_missing_name_gives_the_tested_versions(use):
    owner = SimpleNamespace()
    with pytest.raises(TopokitError, match=rf"_renamed, which .* tested with transformers {TRANSFORMERS.oldest} to"):
        use(owner)
    assert not vars(owner)


def test_a_site_looks_for_the_counters_of_lightning_before_it_joins(lightning_names):
    with pytest.raises(TopokitError, match="epoch_progress, which lightning"):
        lightning_names.LightningCounters(SimpleNamespace(fit_loop=SimpleNamespace()))


def test_only_older_versions_may_lack_a_newer_private_name():
    assert not Library("lightning", "2.5", "99.0").has(object(), "_newer")
    with pytest.raises(TopokitError, match="_newer"):
        Library("lightning", "1.0", "2.0").has(object(), "_newer")


def test_patches_are_undone():
    owner = SimpleNamespace(method=abs)
    with ExitStack() as patches:
        TRANSFORMERS.wrap(patches, SimpleNamespace(part=owner), "part.method", lambda method, x: method(x) + 1)
        set_temporarily(patches, owner, "added", 5)
        assert owner.method(-owner.added) == 6
    assert vars(owner) == {"method": abs}


def test_the_messages_name_the_floors_and_the_pins(lightning_names):
    floors = floors_of_extra("train") | floors_of_extra("dev")
    for library in (TORCH, TRANSFORMERS, TRL, lightning_names.LIGHTNING):
        assert library.oldest == floors[library.name]
        assert f"\n{library.name}=={library.newest}." in (ROOT / "constraints.txt").read_text()


def test_an_old_trainer_keeps_its_own_divisor(monkeypatch):
    monkeypatch.setattr("topokit_trainer.callbacks.private_names.version", lambda _: TRANSFORMERS.oldest)
    trainer = SimpleNamespace(args=SimpleNamespace(gradient_accumulation_steps=4))
    with ExitStack() as patches:
        divide_loss_by(patches, trainer, 1)
        assert trainer.args.gradient_accumulation_steps == 4
