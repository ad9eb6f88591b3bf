"""Tools for running on a cluster, none of which takes part in training.

Batch jobs (``slurm``), the checks of an installation (``doctor``), forecasts of a job's speed
(``prediction``) and a virtual cluster with slow links on one machine (``netlab``) belong here.
"""
