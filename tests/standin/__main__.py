"""Run a command, and every Python process that it starts, on stand-in GPUs."""

import argparse
import os
import sys
from pathlib import Path

sys.path[0] = str(Path(__file__).resolve().parents[1])

from standin import UnavailableError, environment  # noqa: E402 - needs the path above

parser = argparse.ArgumentParser(prog="python tests/standin", description=__doc__)
parser.add_argument("--gpus", type=int, help="number of devices (default: 2)")
parser.add_argument("--capacity", type=int, help="bytes of memory per device and process (default: 8 GiB)")
parser.add_argument("--no-cupy", action="store_true", help="make `import cupy` fail")
parser.add_argument("program")
parser.add_argument("arguments", nargs=argparse.REMAINDER)
options = parser.parse_args()
try:
    variables = environment(gpus=options.gpus, capacity=options.capacity, cupy=not options.no_cupy)
    os.execvpe(options.program, [options.program, *options.arguments], os.environ | variables)
except (UnavailableError, OSError) as error:
    parser.error(str(error))
