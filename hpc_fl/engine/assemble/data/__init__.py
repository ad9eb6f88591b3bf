"""Builders of a run's parties and of the stores that hold their samples."""
