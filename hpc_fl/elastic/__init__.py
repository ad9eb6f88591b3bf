"""Elastic runs, which continue from memory when workers are lost or join.

Membership, the commit of each round, its replicas and the recovery loop belong here. State on disk belongs in
:mod:`hpc_fl.checkpoint`. The package itself imports nothing, so that launchers start quickly.
"""
