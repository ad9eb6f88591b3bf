"""Decides how a run trains and communicates."""
