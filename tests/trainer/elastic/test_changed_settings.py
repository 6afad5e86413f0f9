"""Sites resume from their checkpoints with another number of local steps."""

import pytest

from topokit_trainer.gossip import OuterStep

from support.elastic.threads import EVERY, are_equal, run_sites

pytestmark = pytest.mark.integration

SAVED = EVERY + 3
STEPS = 16


@pytest.mark.parametrize("overlap", [0, pytest.param(1, marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    ("every", "exchanges"),
    [(6, [10, 16]), (2, [7, 9, 11, 13, 15])],  # with 2, the checkpoint's three local steps are already too many
)
def test_rounds_are_counted_from_the_last_round_of_the_checkpoint(every, exchanges, overlap):
    saved = {}

    def save(site):
        saved[site.name] = site.mixer.state_dict()

    def load(site):
        site.mixer.load_state_dict(saved[site.name])

    options = {"topology": "tree-packing", "outer": OuterStep("diloco", overlap=overlap), "min_sites": 2}
    run_sites("ab", steps=SAVED, after=save, **options)
    with pytest.warns(RuntimeWarning, match=f"local steps was {EVERY} and is {every}; the run resumes"):
        sites = run_sites("ab", steps=STEPS, every=every, before=load, **options)

    steps = range(SAVED + 1, STEPS + 1)
    rounds = [1 + sum(exchange <= step for exchange in exchanges) for step in steps]
    for site in sites.values():
        assert [site.results[step].number for step in steps] == rounds
    if not overlap:
        assert [step for step in steps if are_equal(sites.values(), step)] == [k for k in exchanges if k > SAVED]
