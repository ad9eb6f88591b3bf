"""Ranks as threads of one process, for tests and single-process runs."""
