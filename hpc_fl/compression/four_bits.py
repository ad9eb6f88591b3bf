"""The name ``fourbit``, which is short for ``qsgd`` with 4 bits and a deterministic rounding.

It is only a spelling. Configurations, saved states and payloads hold the codec that it stands for, so a run
resumes under either. This module imports neither NumPy nor torch, so that checking a configuration is fast.
"""

from collections.abc import Mapping
from typing import Any, Final

FOUR_BITS: Final = "fourbit"


def spelled_out(*, per_step: bool = False) -> dict[str, Any]:
    """Return the ``name`` and the options of the codec that ``fourbit`` stands for.

    The gradients of a ``per_step`` interface get adaptive rounding. Nearest rounding never sends a gradient
    that is far smaller than its neighbours, which Adam would train.
    """
    return {"name": "qsgd", "width": 4, "rounding": "adaptive" if per_step else "nearest"}


def is_four_bits(codec: object, *, per_step: bool = False) -> bool:
    """Return whether ``fourbit`` stands for a codec, a configuration's section, or a mapping of keys."""
    expected = spelled_out(per_step=per_step)
    if isinstance(codec, Mapping):
        return all(codec.get(key) == value for key, value in expected.items())
    return all(getattr(codec, key, None) == value for key, value in expected.items())


def short_name(codec: Any) -> str:
    """Return the name by which headers and messages call a codec, or a configuration's section."""
    return FOUR_BITS if is_four_bits(codec) else str(codec.name)
