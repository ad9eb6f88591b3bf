"""Predicts round times on larger clusters, from a machine file, a cost model and a simulation.

The interface is ``hpc-fl probe`` and ``hpc-fl predict``. The package exports no Python API.
"""

__all__: list[str] = []
