"""Trial passes: the calls of a model that train nothing, and the records by which they are undone.

A pass belongs inside :func:`hpc_fl.models.state.undo.trial`.
"""
