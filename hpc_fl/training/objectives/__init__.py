"""Losses, and the objective that a local step minimises."""
