"""Launching ranks with mpirun, or the workers of an elastic job, and monitoring them from the launcher.

The package has no public Python API: use ``hpc-fl train -n`` and ``hpc-fl run``.
"""

__all__: list[str] = []
