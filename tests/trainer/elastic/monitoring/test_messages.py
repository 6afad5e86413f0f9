"""Messages of an elastic run beside a progress bar."""

import pytest
from tqdm.auto import tqdm

from topokit_trainer.common.logger import logger

pytestmark = pytest.mark.integration


def test_a_message_does_not_stick_to_a_progress_bar(capsys):
    with tqdm(total=60):
        logger.info("lima waits for 3 sites")
    assert "lima waits for 3 sites" in capsys.readouterr().err.splitlines()
