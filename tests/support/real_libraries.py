"""Give a test's programs libraries that stay out of .venv: trl, bitsandbytes, torchao, timm and torchvision.

Their mere presence changes what transformers and PEFT do, so only a child process may see them. The fixture
`real_libraries` returns its variables:

    jobs.run([sys.executable, "program.py"], tmp_path, **real_libraries("trl", "bitsandbytes"))

Mark such a test `slow`, because the first one installs the library. A program that imports timm or
torchvision starts with `IMPORT_TORCHVISION`.
"""

import os
from functools import cache
from pathlib import Path

from support import fork_server

IMPORT_TORCHVISION = """\
import torch
if torch.version.cuda is None:
    operators = torch.library.Library("torchvision", "FRAGMENT")
    for name in ("nms", "qnms"):
        operators.define(f"{name}(Tensor dets, Tensor scores, float iou_threshold) -> Tensor")
import torchvision
"""
"""Beside a CPU build of torch, PyPI's torchvision cannot load its operators, and its import needs two."""


@cache
def _install(library):
    # conftest.py imports this file before it has pytest rewrite the asserts of jobs.py.
    from support import jobs

    return jobs.run(["bash", "scripts/install_apart.sh", library])


def install_apart(need, *libraries):
    """Install the pinned versions of `libraries`, and return the environment variables that expose them."""
    folders = []
    for library in libraries:
        code, output = _install(library)
        need(code == 0, f"{library}: {output}")
        (packages,) = Path(output.splitlines()[-1]).glob("lib/*/site-packages")
        folders.append(str(packages))
    return {
        "PYTHONPATH": os.pathsep.join(folders),
        fork_server.VARIABLE: "",  # The server has imported transformers and PEFT without the libraries.
        "HF_HUB_OFFLINE": "1",
        "HF_HUB_DISABLE_TELEMETRY": "1",
    }
