"""Markers that skip a test where the installed Python lacks a feature."""

import sys

import pytest

needs_tenseal = pytest.mark.skipif(sys.version_info >= (3, 15), reason="no TenSEAL for Python 3.15")
CKKS = pytest.param("ckks", marks=needs_tenseal)
