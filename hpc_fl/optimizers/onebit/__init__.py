"""Optimisers that send 1-bit compressed momentum: 1-bit Adam, 1-bit LAMB and 0/1 Adam.

Import them from :mod:`hpc_fl.optimizers`. ``moments`` is their base class, and ``adam``, ``lamb`` and
``zero_one_adam`` each give their update rule and their paper.
"""
