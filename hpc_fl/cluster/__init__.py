"""Tools for a cluster: Slurm jobs, the installation's checks, a cost model and a virtual cluster."""
