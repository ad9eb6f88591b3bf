"""A stand-in for the ``horovod`` package that forwards its PyTorch API to hpc_fl.horovod."""

__version__ = "0.28.1"  # the Horovod version whose API is implemented
