"""Builders of a run's model, its split over devices, and the plan of its memory."""
