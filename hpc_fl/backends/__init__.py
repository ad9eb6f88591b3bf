"""The compression kernels, whatever runs them: NumPy, C++ on the CPU, CUDA."""

from hpc_fl.backends.backend import Backend
from hpc_fl.backends.choice import backend_of, cpu
from hpc_fl.backends.device import download, on_device, upload
from hpc_fl.backends.signature import Array

__all__ = ["Array", "Backend", "backend_of", "cpu", "download", "on_device", "upload"]
