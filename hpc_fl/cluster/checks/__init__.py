"""``hpc-fl doctor --cluster``: checks of a job's ranks, kernels, transports and links. See :mod:`.run`."""
