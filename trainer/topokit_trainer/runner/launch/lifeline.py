"""Makes the fork server exit with the launcher, and shields it from the launcher's signals. Imported first."""

import os

from topokit_trainer.runner.launch.forked import die_with_parent

die_with_parent()
os.setsid()  # tools such as `timeout` signal a whole process group, but only the launcher should notify the ranks
