"""The parts that a run imports only if it uses them, besides :mod:`hpc_fl.engine.features`.

Each ``*_addon`` module lists names that the engine uses as ``compression_addon.NAME``, and only where it
knows that the run needs them. ``data_hooks`` and ``run_hooks`` declare what :mod:`hpc_fl.sites` provides as
protocols, because that package is above the engine. ``loader`` does the importing.
"""
