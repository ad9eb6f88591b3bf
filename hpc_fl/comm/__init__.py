"""Transports, through which ranks exchange buffers: over MPI, Horovod, TLS, or between threads.

The interface is :class:`hpc_fl.comm.transport.Transport`, and :func:`hpc_fl.comm.runtime.start` creates one.
The package itself imports nothing, so that launchers start quickly.
"""

__all__: list[str] = []
