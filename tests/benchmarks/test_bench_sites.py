"""The story of docs/tutorials/sites.md, with a small random GPT-2."""

from importlib.util import find_spec

import bench_sites
import pytest

from support.callbacks.example_script import save_model
from support.cases.words import VOCABULARY, chain_of_words
from support.processes.hosts import namespaces_allowed

pytestmark = pytest.mark.integration


@pytest.mark.slow
@pytest.mark.namespaces
@pytest.mark.timeout(900)
@pytest.mark.skipif(not (find_spec("peft") and find_spec("torchft")), reason="needs peft and torchft")
@pytest.mark.parametrize("options", ["--every 15", ""], ids=["15 local steps", "defaults"])
def test_the_whole_story(tmp_path, options):
    if not namespaces_allowed():
        pytest.skip("needs root, ip and tc")
    words = [f"w{number}" for number in range(VOCABULARY)]
    save_model(tmp_path / "model", words, positions=32, width=256, layers=2)
    text = " ".join(words[number] for number in chain_of_words(30_000))
    found = bench_sites.story(tmp_path, text, str(tmp_path / "model"), steps=200, seconds=800, options=options)
    assert "lima joined with the state of" in (tmp_path / "watch.out").read_text()
    assert "together with bonn, oslo" in (tmp_path / "lima again.out").read_text()
    assert not bench_sites.failures(found), found
