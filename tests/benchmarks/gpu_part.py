"""The process of one part of `bench_gpu`, which starts it with the part's function and the options as JSON."""

import json
import pkgutil
import signal
import sys
from argparse import Namespace

if __name__ == "__main__":
    # At the time limit, this signal prints where the part was. A shell's background jobs would ignore it.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    function = pkgutil.resolve_name(sys.argv[1])
    options = Namespace(**json.loads(sys.argv[2]))
    is_right = function(options)
    sys.exit(0 if is_right else 1)
