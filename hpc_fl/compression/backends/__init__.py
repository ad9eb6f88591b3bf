"""The compression kernels and their backends: NumPy (reference), C++ on the CPU, and CUDA."""

from hpc_fl.compression.backends.backend import Backend
from hpc_fl.compression.backends.choice import backend_of, cpu
from hpc_fl.compression.backends.device import download, on_device, upload
from hpc_fl.compression.backends.signature import Array

__all__ = ["Array", "Backend", "backend_of", "cpu", "download", "on_device", "upload"]
