"""Elastic runs, which continue when workers are lost or join."""
