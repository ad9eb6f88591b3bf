"""What a call does to a model's state: the records that show it, and the first call, which may last.

A call that trains nothing belongs inside :func:`hpc_fl.models.state.undo.trial`, which undoes it.
"""
