"""An exchange of a large model on a CPU leaves no freed memory in the process."""

import platform

import pytest

from topokit_trainer.gossip import OuterStep

from support.gossip.outer_memory import freed_bytes_after_exchanges
from support.processes.ranks import run_ranks

pytestmark = [pytest.mark.integration, pytest.mark.dist]


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="the test sets options of glibc's allocator")
@pytest.mark.parametrize("overlap", [0, 1])
def test_the_memory_of_the_blocks_is_returned(overlap):
    for freed in run_ranks(freed_bytes_after_exchanges, 2, OuterStep("diloco", overlap=overlap)):
        assert freed < 2 << 20  # half a block
