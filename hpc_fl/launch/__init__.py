"""Launching ranks with mpirun, and monitoring them from the launcher process.

The package has no public Python API: use ``hpc-fl train -n`` and ``hpc-fl run``.
"""

__all__: list[str] = []
