"""Trial passes: the calls of a model before the first round that show how it behaves.

A pass belongs inside :func:`hpc_fl.models.state.undo.trial`, which undoes it.
"""
