"""Builders of a run's model, and of its split over devices."""
