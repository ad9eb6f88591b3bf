"""Differential privacy, secure aggregation and homomorphic encryption.

Clipping, noise, DP-SGD, privacy accounting, masks and private set intersection belong here. The rules that a
site sets for a run are in :mod:`hpc_fl.sites.policy`.
"""

from typing import TYPE_CHECKING

from hpc_fl.core.lazy import lazy_exports

if TYPE_CHECKING:
    from hpc_fl.privacy.adaptive_clip import AdaptiveClip
    from hpc_fl.privacy.clip import Clip

__all__ = ["AdaptiveClip", "Clip"]

__getattr__, __dir__ = lazy_exports(__name__)
