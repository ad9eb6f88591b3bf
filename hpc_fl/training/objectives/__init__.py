"""Losses, and the probes that find out how a model takes a batch and what its own loss means."""
