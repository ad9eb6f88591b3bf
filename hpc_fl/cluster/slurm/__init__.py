"""Slurm batch jobs: rendering and submitting job scripts, sweeps, and job status.

``job.sh`` is the body of every job, and the templates in ``slurm/`` source it too. The package has no public
Python API: use ``hpc-fl submit``, ``status``, ``logs`` and ``cancel``.
"""

__all__: list[str] = []
