"""Transports, through which ranks exchange buffers: over MPI, torch.distributed, Horovod or threads.

The interface is :class:`hpc_fl.comm.transport.Transport`, and :func:`hpc_fl.comm.runtime.start` creates one.
Starting the ranks (``launch``), detecting stalls and auditing messages (``gate``) also belong here. The TLS
transport is in :mod:`hpc_fl.sites.tls`, and membership in :mod:`hpc_fl.elastic`.

The package itself imports nothing, so that launchers start quickly.
"""

__all__: list[str] = []
