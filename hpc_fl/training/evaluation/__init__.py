"""Evaluation of models over the ranks, with built-in and users' metrics."""
