"""What only these benchmarks need of the virtual cluster, :mod:`hpc_fl.cluster.netlab`."""
