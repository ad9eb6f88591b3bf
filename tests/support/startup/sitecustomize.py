"""Makes the Python processes that tests start cheaper. tests/conftest.py puts this folder on PYTHONPATH.

Importing torch creates half a million objects. By default, the garbage collector scans them many times during
the import and again at exit, which is a third of the processor time of a short process. Under the fixture
`forked`, a process does not import torch at all: see tests/support/fork_server.py.
"""

import atexit
import gc
import os
import sys

import own_warnings  # noqa: F401 - importing it installs its hooks

gc.set_threshold(200_000)
# Triton prints a report of leaks if the last collection does not reach its objects.
atexit.register(lambda: "triton" in sys.modules or gc.freeze())
os.fsync = lambda _: None  # A flush matters only after a power cut, and waits for all tests' files.

if (_address := os.environ.get("HPC_FL_FORK_SERVER")) and not hasattr(sys, "_is_fork"):
    import fork_client

    if fork_client.is_worth_forking(sys.orig_argv[1:]):
        fork_client.run_forked(_address)
