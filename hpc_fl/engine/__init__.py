"""The federated training engine behind :func:`hpc_fl.train`.

``session`` opens a run, ``assemble`` builds its objects from the configuration, and ``federation`` loops over
the ``rounds`` and calls the ``callbacks``. The run folder, its records and its HTML report also belong here.
"""
