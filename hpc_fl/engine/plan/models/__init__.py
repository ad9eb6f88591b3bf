"""Decides a model's devices and precision, and counts the buffers that it needs."""
