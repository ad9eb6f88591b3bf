"""Point from torch's errors about two devices to the manual's list of what a split cannot do."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from hpc_fl.errors import HpcFlError, ModelError

_DEVICE: Final = re.compile(r"\b(?:cuda:\d+|cpu)\b")
_MISMATCH: Final = re.compile(r"same (?:device|GPU)|different (?:device|GPU)s")


@contextmanager
def explained_device_errors() -> Iterator[None]:
    """Raise ModelError for an error of the block that is about tensors of two GPUs."""
    try:
        yield
    except Exception as error:
        # TorchScript puts its traceback before the cause.
        cause = next(filter(_is_about_two_gpus, str(error).splitlines()), "").strip(" .!")
        if isinstance(error, HpcFlError) or not cause:
            raise
        raise ModelError(
            f"the model is split over several devices, and an operation got tensors of two of them: {cause}. "
            'See "Limits" in docs/cluster/split.md for the code that a split cannot run. Move the '
            "operands to one device with .to(), or keep their layers in one stage with parallel.cuts."
        ) from error


def _is_about_two_gpus(message: str) -> bool:
    """Return whether a message names two GPUs, or a mismatch without the CPU, which fails unsplit too."""
    devices = set(_DEVICE.findall(message))
    if len(devices - {"cpu"}) > 1:
        return True
    return "cpu" not in devices and _MISMATCH.search(message) is not None
