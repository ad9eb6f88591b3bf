"""Markers that skip a test where the installed Python or torch lacks a feature."""

import sys

import pytest
import torch

needs_muon = pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="Muon came with torch 2.9")
needs_tenseal = pytest.mark.skipif(sys.version_info >= (3, 15), reason="no TenSEAL for Python 3.15")
CKKS = pytest.param("ckks", marks=needs_tenseal)
