"""Differential privacy, secure aggregation and homomorphic encryption."""

from hpc_fl.privacy.adaptive_clip import AdaptiveClip
from hpc_fl.privacy.clip import Clip

__all__ = ["AdaptiveClip", "Clip"]
