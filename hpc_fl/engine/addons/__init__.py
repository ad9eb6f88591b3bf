"""The only way from the engine to :mod:`hpc_fl.sites`, which a run without sites or tables never loads.

``data_hooks`` and ``run_hooks`` declare what the add-on provides, and ``loader`` imports it on first use.
"""
