"""Decides how a run's data are divided and placed, and refuses data that cannot work."""
