"""Decides which ranks take the lean path, which saves memory and changes no result.

On that path, the working model is also the outbox, and a reduction keeps one residual instead of two. The
start of step-ahead error feedback is computed twice instead of being stored. The further passes over the
model would be noticeable in the short rounds of a small model on a CPU, which has little memory to save.
"""

from typing import Final

import torch

from hpc_fl.config import Config
from hpc_fl.config import options as o
from hpc_fl.config.compatibility.settings import restricted_settings
from hpc_fl.config.modes import Mode
from hpc_fl.config.section import Custom
from hpc_fl.engine.plan.step_ahead import PLAIN_OPTIONS

_ALLOWED: Final = (
    PLAIN_OPTIONS
    | o.strategies(lambda spec: spec.family == "averaging")
    | o.DEADLINES
    | o.choices("exchange.transforms", "clip adaptive_clip")
)
"""The options under which nothing keeps an update, or uses the working model before the server step."""
_LEAST_ON_CPU: Final = 1 << 24
"""The elements of the smallest model that takes the path on a CPU. It saves 64 MiB or more."""


def is_alone_on_gpu(device: torch.device, hosted: int) -> bool:
    """Return whether a rank hosts one party on a GPU. Its optimiser's rollback copy is then on the host."""
    return device.type == "cuda" and hosted == 1


def is_lean(
    config: Config, device: torch.device, elements: int, hosted: int, ranks: int, *, own_hooks: bool
) -> bool:
    """Return whether a rank takes the lean path. ``own_hooks`` says that a callback sees local training."""
    return (
        hosted == 1
        and (device.type == "cuda" or elements >= _LEAST_ON_CPU)
        and config.parties <= ranks  # Otherwise, other ranks' parties may train here too.
        and config.mode in (Mode.SYNCHRONOUS, Mode.DEADLINE)
        and config.exchange.carrier != "allgather"
        and not (own_hooks or config.parallel.splits or isinstance(config.exchange.codec, Custom))
        and all(setting.option in _ALLOWED for setting in restricted_settings(config))
    )
