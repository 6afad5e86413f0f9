"""Print the events of an elastic run."""

import sys

from tqdm import tqdm


def print_message(message: str) -> None:
    """Print a line on stderr. Progress bars, such as the Trainer's, are cleared first and redrawn below it."""
    tqdm.write(message, file=sys.stderr)
