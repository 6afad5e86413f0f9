"""The fork server's first import. It makes the server exit with the launcher, and ignore the launcher's signals."""

import os

from topokit_trainer.launch.forked import die_with_parent

die_with_parent()
os.setsid()  # tools such as `timeout` signal a whole process group, but only the launcher should notify the ranks
