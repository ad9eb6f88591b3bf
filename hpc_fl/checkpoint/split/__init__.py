"""Checkpoints of models that are split over ranks or devices, which any other split can resume."""
