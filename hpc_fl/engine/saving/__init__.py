"""Saves and restores a run's tensors during the rounds, and writes its model after the last one."""
