"""The only way from the engine to a feature that a run may not use, and then never imports.

Each ``*_addon`` module lists what the engine uses of one feature. The engine writes ``gossip_addon.NAME``,
and only where it knows that the run has the feature. ``data_hooks`` and ``run_hooks`` declare what
:mod:`hpc_fl.sites` provides as protocols, because that package is above the engine.
``loader`` does the importing.
"""
