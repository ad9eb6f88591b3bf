"""A virtual cluster on one machine, with rate-limited links. See :class:`hpc_fl.cluster.netlab.lab.NetLab`."""

__all__: list[str] = []
