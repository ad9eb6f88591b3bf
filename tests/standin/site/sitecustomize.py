"""Install the stand-in at start-up. `standin.environment()` puts this folder on PYTHONPATH."""

import runpy
import sys
from pathlib import Path

import standin

# This file hides the one that makes the processes of tests cheaper.
if str(_startup := Path(standin.__file__).parents[1] / "support" / "startup") in sys.path:
    runpy.run_path(str(_startup / "sitecustomize.py"))

standin.install()
